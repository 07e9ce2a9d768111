"""The resources of this process: its cores, the limits of its container, BLAS threads and the memory allocator."""

import ctypes
import math
import os
import sys
import threading
from collections import Counter
from collections.abc import Hashable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import lru_cache
from pathlib import Path
from typing import Any, NamedTuple

GROUP, LIMITS = Path("/proc/self/cgroup"), Path("/sys/fs/cgroup")
M_TRIM_THRESHOLD, M_MMAP_THRESHOLD, M_MMAP_MAX = -1, -3, -4  # of glibc's malloc.h
LARGE_MODEL = 8 << 20
LARGEST_THRESHOLD = (32 << 20) - 1
"""By default, glibc keeps arrays of up to this many bytes in its heap."""
THREADS = ("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS")
"""What `decentral launch` sets to 1, before NumPy loads its BLAS."""


def own_cores() -> set[int]:
    """The cores that this process may run on."""
    return os.sched_getaffinity(0) if hasattr(os, "sched_getaffinity") else set(range(os.cpu_count() or 1))


def count() -> int:
    """How many cores' worth of time this process may use."""
    return max(1, int(min(quota(), len(own_cores()))))


def groups(controller: str) -> Iterator[tuple[bool, Path]]:
    """Yield (is cgroup v1, folder) for each control group that may limit this process, such as that of a container."""
    try:
        lines = GROUP.read_text().splitlines()
    except OSError:
        return
    for line in lines:
        _, controllers, path = line.split(":", 2)
        if controllers and controller not in controllers.split(","):
            continue
        root = LIMITS / controller if controllers else LIMITS
        for group in (root / path.strip("/"), *(root / path.strip("/")).parents):
            yield bool(controllers), group


def quota() -> float:
    """Cores' worth of time that the control groups of this process may use; inf without a limit."""
    return _tightest()[0]


def _tightest() -> tuple[float, int]:
    """Return the smallest CPU quota, and the inode of its control group, which identifies the group even inside containers."""
    least = math.inf, 0
    for is_v1, group in groups("cpu"):
        try:
            if is_v1:
                limit, period = ((group / f"cpu.cfs_{name}_us").read_text().strip() for name in ("quota", "period"))
            else:
                limit, period = (group / "cpu.max").read_text().split()
            inode = group.stat().st_ino
        except OSError, ValueError:
            continue  # no group, or the root
        if limit.isdecimal() and int(period) > 0:
            least = min(least, (int(limit) / int(period), inode))
    return least


class Seat(NamedTuple):
    """Where a process runs.

    Attributes:
        cores: The cores that it may run on.
        quota: The CPU time, in cores, that it shares with the other processes of its control group.
        group: The inode of that control group.
    """

    host: str
    cores: tuple[int, ...]
    quota: float = math.inf
    group: int = 0


def seat() -> Seat:
    """Where this process runs."""
    return Seat(os.uname().nodename, tuple(sorted(own_cores())), *_tightest())


def shares(seats: Sequence[Seat]) -> list[float]:
    """The cores' worth of time of each process, if all are busy. A core or a quota is split evenly among those that may use it."""
    bindings = Counter((one.host, one.cores) for one in seats)
    users: Counter[tuple[str, int]] = Counter()
    for (name, cores), many in bindings.items():
        users.update({(name, core): many for core in cores})
    of_cores = {(name, cores): sum(1 / users[name, core] for core in cores) for name, cores in bindings}
    members = Counter((one.host, one.group) for one in seats)
    return [round(min(of_cores[one.host, one.cores], one.quota / members[one.host, one.group]), 9) for one in seats]


def crowding(seats: Sequence[Seat]) -> tuple[int, int]:
    """Return how many processes of one machine have less than a core each, and how many cores they share; else (0, 0)."""
    short = [share for share in shares(seats) if share < 1]
    cores = max(1, int(sum(short) + 1e-6))
    return (len(short), cores) if len(short) > cores else (0, 0)


def keep_freed_memory() -> bool:
    """Make glibc keep freed memory for reuse in this whole process, and return whether that worked.

    Otherwise every large temporary array of a round is mapped, zeroed and unmapped again.
    """
    try:
        mallopt = ctypes.CDLL(None).mallopt
    except AttributeError, OSError, TypeError:  # another C library
        return False
    return bool(mallopt(M_MMAP_MAX, 0) and mallopt(M_TRIM_THRESHOLD, -1))


def release_freed_memory() -> None:
    """Return the freed pages of glibc's heap to the system, once."""
    with suppress(AttributeError, OSError, TypeError):  # another C library
        ctypes.CDLL(None).malloc_trim(0)


def map_large_arrays(model_bytes: int) -> None:
    """Make glibc return arrays of a large model's size to the system when they are freed, and keep smaller ones for reuse.

    In the heap, the temporaries of a large model would leave holes that add up to several copies of it.
    """
    release_freed_memory()  # of the set-up
    if model_bytes < LARGE_MODEL:
        return
    with suppress(AttributeError, OSError, TypeError):  # another C library
        libc = ctypes.CDLL(None)
        libc.mallopt(M_MMAP_MAX, 1 << 16)
        libc.mallopt(M_MMAP_THRESHOLD, min(model_bytes, LARGEST_THRESHOLD))
        libc.mallopt(M_TRIM_THRESHOLD, 2 * LARGEST_THRESHOLD)


_process_state = threading.RLock()


def one_thread_at_a_time() -> threading.RLock:
    """Return the lock of what all threads share: the global generators, and the thread limits of BLAS and PyTorch."""
    return _process_state


def _renew_lock() -> None:
    """A fork lacks the thread that may hold the lock."""
    global _process_state
    _process_state = threading.RLock()


os.register_at_fork(after_in_child=_renew_lock)


@contextmanager
def allowing_children() -> Iterator[None]:
    """Let this process start others even if it is a daemon, as the workers of a `multiprocessing.Pool` are."""
    library = sys.modules.get("multiprocessing")
    if library is None or not library.current_process().daemon:
        yield
        return
    library.current_process().daemon = False
    try:
        yield
    finally:
        library.current_process().daemon = True


@contextmanager
def single_threaded() -> Iterator[None]:
    """Limit BLAS to one thread, so that results do not depend on the number of ranks and cores are not oversubscribed."""
    if all(os.environ.get(name) == "1" for name in THREADS):
        yield
        return
    with _blas_libraries(len(sys.modules)).limit(limits=1):  # It restores only these libraries.
        yield


@lru_cache(maxsize=1)
def _blas_libraries(modules: int) -> Any:
    """Find the loaded BLAS libraries. That takes milliseconds, so it is repeated only if the number of `modules` changes."""
    from threadpoolctl import ThreadpoolController  # the import takes 6 ms

    return ThreadpoolController().select(user_api="blas")


@contextmanager
def torch_threads(count: int | None = None) -> Iterator[None]:
    """Restore the number of PyTorch's threads afterwards, and set it meanwhile if it is given. This imports nothing."""
    torch = sys.modules.get("torch")
    before = 0
    if torch is not None:
        before = torch.get_num_threads()
        torch.set_num_threads(count or before)
    try:
        yield
    finally:
        if torch := sys.modules.get("torch"):
            torch.set_num_threads(before or _first_torch_threads())


def set_torch_threads(count: int) -> None:
    """Set the number of PyTorch's threads. An enclosing `torch_threads` restores it, even if it began before the import."""
    _first_torch_threads()
    sys.modules["torch"].set_num_threads(count)


@lru_cache(maxsize=1)
def _first_torch_threads() -> int:
    return int(sys.modules["torch"].get_num_threads())


def ranks_by[K: Hashable](values: Iterable[K]) -> dict[K, list[int]]:
    """Group the ranks by a value of each, such as the name of its host, in the order of first appearance."""
    groups: dict[K, list[int]] = {}
    for rank, value in enumerate(values):
        groups.setdefault(value, []).append(rank)
    return groups
