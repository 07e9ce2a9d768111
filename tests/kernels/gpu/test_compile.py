"""The CUDA kernels compile with CuPy's options, without a device: no warnings, no local memory, no subnormal flushed.

`pytest -s` shows what the assembler says of each. Three architectures get a part of the kernels each;
with DECENTRAL_TEST_ARCHS="70 75 80 86 89 90", each of these gets all, at every width.
"""

import ctypes
import os
import re
import shutil
import subprocess
from ctypes.util import find_library
from importlib.util import find_spec
from pathlib import Path

import pytest

from decentral.kernels import cuda_source, gpu
from decentral.kernels.gpu import quantizers
from tests.support.operations import kernel_names

OPTIONS = (*gpu.OPTIONS, "-ftz=true")
"""With what `_compile_with_cache_cuda` in cupy/cuda/compiler.py appends. CuPy adds a standard only where none is given."""
ARCHS = os.environ.get("DECENTRAL_TEST_ARCHS", "").split()


def nvrtc():
    """The run-time compiler, from its wheel or the system; or None."""
    for package in ("nvidia.cuda_nvrtc", "nvidia.cu13"):
        try:
            folders = getattr(find_spec(package), "submodule_search_locations", None) or ()
        except ModuleNotFoundError:
            continue
        for path in (path for folder in folders for path in Path(folder).glob("lib/libnvrtc.so.*")):
            return ctypes.CDLL(str(path))
    name = find_library("nvrtc")
    return ctypes.CDLL(name) if name else None


def compile_with_nvrtc(library, text, options):
    """The log and the PTX; None for an architecture that this version lacks."""
    program = ctypes.c_void_p()
    assert library.nvrtcCreateProgram(ctypes.byref(program), text.encode(), b"decentral.cu", 0, None, None) == 0
    options = [option.encode() for option in (*options, "--device-as-default-execution-space")]  # as CuPy does
    status = library.nvrtcCompileProgram(program, len(options), (ctypes.c_char_p * len(options))(*options))

    def read(what):
        size = ctypes.c_size_t()
        getattr(library, f"nvrtcGet{what}Size")(program, ctypes.byref(size))
        getattr(library, f"nvrtcGet{what}")(program, found := ctypes.create_string_buffer(size.value + 1))
        return found.value.decode()

    log, ptx = read("ProgramLog"), read("PTX")
    library.nvrtcDestroyProgram(ctypes.byref(program))
    if "invalid value for --gpu-architecture" in log:
        return None
    assert status == 0, log
    return log, ptx


def compile_with_nvcc(nvcc, text, options, folder):
    """The same, by way of files."""
    (folder / "kernels.cu").write_text(text, encoding="ascii")
    stage = "-ptx" if "-G" in options else "-cubin"
    run = subprocess.run([nvcc, *options, stage, "-keep", "kernels.cu"], cwd=folder, capture_output=True, text=True)
    if "Unsupported gpu architecture" in run.stderr:
        return None
    assert run.returncode == 0, run.stderr
    return run.stdout + run.stderr, (folder / "kernels.ptx").read_text(encoding="utf-8")


@pytest.fixture
def compiled(tmp_path):
    library, nvcc = nvrtc(), shutil.which("nvcc")
    if library is None and nvcc is None:
        pytest.skip("neither NVRTC (pip install nvidia-cuda-nvrtc-cu12) nor nvcc")

    def compile_text(text, *options):
        if library:
            return compile_with_nvrtc(library, text, options)
        return compile_with_nvcc(nvcc, text, options, tmp_path)

    compile_text.compiler = getattr(library, "_name", nvcc)
    return compile_text


def figures(log):
    """(entry, registers, bytes of stack) of every kernel in an assembler's log. The stack has spills and indexed arrays."""
    entry = r"Compiling entry function '(\w+)'.*?(\d+) bytes stack frame.*?Used (\d+) registers"
    return [(name, int(registers), int(stack)) for name, stack, registers in re.findall(entry, log, re.DOTALL)]


def without_plain_encoders(names):
    """The encoders of differences hold more."""
    return [name for name in names if not re.match(r"quantize_encode<\w+, \d+, false", name)]


def part_of(every, real, first):
    """Every other template of a type, and all of primal-dual, pairs and eden; of the encoders, the one that holds most."""
    templates = [
        n for n in every if real in n and ("quantize_encode" not in n or n.endswith(f" {quantizers.TWO_NORM}>"))
    ]
    return [n for i, n in enumerate(templates) if i % 2 == first or n.startswith(("primal_dual", "pairs", "eden"))]


@pytest.mark.parametrize("arch", ARCHS or ["70", "80", "90"])
def test_kernels_compile_and_use_no_local_memory(compiled, arch, pytestconfig):
    names = without_plain_encoders(kernel_names((4,)))
    if ARCHS:
        names = list(kernel_names())
    elif arch == "80":  # the widths at which the assembler is closest to a spill
        names = [n for n in kernel_names((1, 2, 3)) if n.startswith(("eden_decode<float", "absolute_encode"))]
        names += ["eden_encode<float, 2>", "quantize_decode<double, 7, false>", "quantize_decode<double, 10, false>"]
        names += [n for n in kernel_names(()) if n.startswith("pairs")]  # Their constants must be used.
    else:
        plain = [n for n in names if "<" not in n]
        names = [*plain, *part_of(names, "float", 0)] if arch == "70" else part_of(names, "double", 1)
        names = [n for n in names if "quantize_encode<double" not in n]  # the slowest to compile
    text, options = cuda_source.program(names), (*OPTIONS, "--ptxas-options=-v")
    inputs = repr((text, options, compiled.compiler))  # compiled again where one of these has changed
    before, log = pytestconfig.cache.get(f"cuda/sm_{arch}", ("", ""))
    if before != inputs:
        # CUDA 13 starts at sm_75
        log, _ = compiled(text, *options, f"-arch=sm_{arch}") or compiled(text, *options, "-arch=sm_75")
        pytestconfig.cache.set(f"cuda/sm_{arch}", (inputs, log))
    assert not re.search("warning(?!.*are deprecated)", log), log  # CUDA 12.9 says so of sm_70
    found = figures(log)
    assert sorted(name for name, _, _ in found) == sorted(map(cuda_source.symbol, names)), log
    for name, registers, stack in sorted(found):
        print(f"sm_{arch} {name:50} {registers:3} registers, {stack} bytes of stack")
    assert [name for name, _, stack in found if stack] == []


def test_no_kernel_flushes_subnormals(compiled):
    _, ptx = compiled(
        cuda_source.program(without_plain_encoders(kernel_names((4,)))), *OPTIONS, "-arch=compute_75", "-G"
    )
    assert "add.rn.f32" in ptx and not re.findall(r"\S+\.ftz\S*", ptx)


def test_inline_ptx_is_what_the_emulator_runs(compiled):
    """Each instruction is the one that the compiler makes of the intrinsic beside it, unless it is told to flush."""
    functions = re.findall(r"INLINE (\w+) (\w+)\(([^)]*)\) \{[^}]*UNFLUSHED", cuda_source.source())
    text = cuda_source.program([])
    for kind, name, parameters in functions:
        arguments = re.sub(r"(float|double) ", "", parameters)
        text += f'extern "C" __global__ void of_{name}({kind} *y, {parameters}) {{ *y = {name}({arguments}); }}\n'

    def instructions(*options):
        """Of each function: its arithmetic, with the numbers of the parameters that it takes."""
        found = []
        for entry in compiled(text, *options, "-arch=sm_75")[1].split(".entry ")[1:]:
            loaded = dict(re.findall(r"ld\.param\.\w+\s+(%\w+), \[\w+_(\d)\]", entry))
            lines = re.findall(r"\b((?:add|sub|mul|div|fma|sqrt|cvt|setp)\S*\.f(?:32|64))\s+[^,]+, ([^;]+);", entry)
            found.append([(name, [loaded[r] for r in operands.split(", ")]) for name, operands in lines])
        return found

    expected = instructions(*gpu.OPTIONS, "-DDECENTRAL_INTRINSICS")
    assert len(functions) == len(expected) > 10 and all(len(lines) == 1 for lines in expected)
    assert instructions(*OPTIONS) == expected != instructions(*OPTIONS, "-DDECENTRAL_INTRINSICS")


def test_a_program_has_one_kernel_with_a_c_name():
    """So that CuPy needs no `name_expressions`, with which it does not use its disk cache up to version 14.0."""
    text = cuda_source.program(["eden_decode<float, 2>"])
    kernels = re.findall(r'^(extern "C" |template .*)?(?:KERNEL|__global__ void .*\n) *(\w+)', text, re.MULTILINE)
    assert kernels == [('extern "C" ', "decentral_eden_decode_float_2")] and text.isascii()
