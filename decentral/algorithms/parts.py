"""The division of a model into parts, of which a method sends one at a time.

A part is a range of consecutive parameters. It consists of whole blocks, and the parts differ by at most one block.
"""

from typing import Any

from decentral import algorithms
from decentral.algorithms.base import compressor_of
from decentral.errors import ConfigError
from decentral.kernels.primal_dual import BLOCK


def has_parts_key(method: Any) -> bool:
    """Whether the field ``parts`` of a method divides the model. In others, such as Scafflix, it has its own meaning."""
    return getattr(method, "divides_model", False) is True


def methods_with_parts() -> list[str]:
    """Return the names of the built-in methods that can send the model in parts."""
    return sorted(name for name in algorithms.NAMES if has_parts_key(algorithms.load(name)))


def parts_of(method: Any) -> int:
    """Return the number of parts in which a method sends the model."""
    if has_parts_key(method):
        return getattr(method, "parts", 1)
    return 1


def most_parts(d: int) -> int:
    """Return the largest number of parts of a model with d parameters."""
    return -(-d // BLOCK)


def check_parts(parts: int, d: int | None = None) -> None:
    """Raise ConfigError unless a model can have this many parts. `d` is its size, if that is known yet."""
    if parts < 1:
        raise ConfigError(f"algorithm.parts = {parts}: give an integer, at least 1")
    if d is not None and parts > most_parts(d):
        raise ConfigError(
            f"algorithm.parts = {parts}: give at most {most_parts(d)}, because the model has {d:,} parameters "
            f"and a part consists of blocks of {BLOCK}"
        )


def columns_of_part(d: int, parts: int, turn: int) -> slice:
    """Return the columns of the part that is sent in a turn. The turns 0, 1, 2, … cycle through the parts."""
    blocks = most_parts(d)
    part = turn % parts
    first_block = blocks * part // parts
    end_block = blocks * (part + 1) // parts
    return slice(BLOCK * first_block, min(BLOCK * end_block, d))


def part_sizes(d: int, parts: int) -> list[int]:
    """Return the number of parameters in each part."""
    ranges = [columns_of_part(d, parts, turn) for turn in range(parts)]
    return [columns.stop - columns.start for columns in ranges]


def mean_part_bytes(method: Any, d: int, dtype: Any) -> float:
    """Return the mean size of a compressed part of a model with d parameters."""
    sizes = part_sizes(d, parts_of(method))
    return sum(compressor_of(method).nbytes(size, dtype) for size in sizes) / len(sizes)


def check_compressed_parts(method: Any, d: int) -> None:
    """Raise ConfigError unless a model with d parameters has the method's parts, and its compressor accepts each."""
    parts = parts_of(method)
    if parts == 1:
        return
    check_parts(parts, d)
    compressor = compressor_of(method)
    if getattr(compressor, "layers", ()):
        raise ConfigError(f"algorithm.parts = {parts} cuts through algorithm.compressor.layers: leave out one of them")
    for size in sorted(set(part_sizes(d, parts))):
        try:
            compressor.nbytes(size, "float32")
        except ConfigError as error:
            raise ConfigError(f"algorithm.parts = {parts} leaves a part of {size:,} parameters: {error}") from None
