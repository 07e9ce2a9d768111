"""Whether an MPI library accepts CUDA device memory, by the extensions that libraries had before MPI 4.1."""

import ctypes
import os
from typing import Any

MPIX_GPU_SUPPORT_CUDA = 0


def supports_cuda(mpi: Any) -> bool:
    """Ask the library of `mpi`, the module `mpi4py.MPI`, which must be initialized. False if it has no such function.

    Open MPI 5.0 has no `mpi_memory_alloc_kinds`. It has `MPIX_Query_cuda_support`, as do MPICH and MVAPICH.
    """
    if "CRAY MPICH" in mpi.Get_library_version() and os.environ.get("MPICH_GPU_SUPPORT_ENABLED") != "1":
        return False  # Without this variable, it treats every pointer as host memory.
    library = ctypes.CDLL(mpi.__file__)  # a lookup also searches the libraries that it is linked to
    if hasattr(library, "MPIX_Query_cuda_support"):
        return bool(library.MPIX_Query_cuda_support() == 1)
    if hasattr(library, "MPIX_GPU_query_support"):  # some derivatives of MPICH have only this one
        supported = ctypes.c_int()
        return not library.MPIX_GPU_query_support(MPIX_GPU_SUPPORT_CUDA, ctypes.byref(supported)) and bool(supported)
    return False
