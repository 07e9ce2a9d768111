"""A row of the table of kernels."""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import wraps
from typing import Any

import numpy as np

from decentral.errors import NonFiniteError, TransportError
from decentral.kernels.devices import Flags
from decentral.kernels.gpu import Array
from decentral.random import Key

type Parameters = tuple[Any, ...]
type Calls = Iterator[tuple[Any, ...]]

REALS = "fd"
BOTH = (False, True)


def no_parameters(*arguments: Any) -> Parameters:
    return ()


def _type_of_first(first: Array, *rest: Any) -> Parameters:
    return (first.dtype.char,)


def _both_types(widths: tuple[int, ...]) -> list[Parameters]:
    return [(real,) for real in REALS]


@dataclass(frozen=True, kw_only=True)
class Operation:
    """An inner loop with all its versions. They take the same arguments, and write their results into arrays among these.

    Attributes:
        numpy: The definition, in array operations. On CuPy arrays it replaces a CUDA kernel that fails its check. It may
            wait for the device, and its temporaries may be many times as large as its input.
        c: The extension in `kernels` that has a C function of this name, if there is one. That function takes no flags.
        cuda: The function of `kernels.gpu` that launches the kernels. It gives the operation its name.
        sample: Takes a generator and parameters, and yields the arguments of some small calls as NumPy arrays.
        parameters: Reduces the arguments of a call to the parameters of a sample that launches the same kernels.
        cases: Takes widths of codes, and returns the parameters that launch every kernel for these.
        is_exact: Whether all versions agree to the bit. Otherwise they add in another order, and agree up to rounding.
        flags: If set, `numpy` and `cuda` have a last argument in which they flag invalid rows. The `Device` provides it.
    """

    numpy: Callable[..., Any]
    c: str | None = None
    cuda: Callable[..., Any]
    sample: Callable[..., Calls]
    parameters: Callable[..., Parameters] = _type_of_first
    cases: Callable[[tuple[int, ...]], Iterable[Parameters]] = _both_types
    is_exact: bool = True
    flags: Flags | None = None

    @property
    def name(self) -> str:
        return self.cuda.__name__

    def calls(self, parameters: Parameters) -> list[tuple[Any, ...]]:
        """Return the arguments of each call that checks a case, as new NumPy arrays."""
        return list(self.sample(np.random.default_rng(0), *parameters))


def flagging(function: Callable[..., None]) -> Callable[..., None]:
    """Add a last argument `bad` (rows,), in which the errors of the function are flagged."""

    @wraps(function)
    def with_flags(*arguments: Any) -> None:
        *rest, bad = arguments
        try:
            if len(bad):
                with np.errstate(all="ignore"):
                    function(*rest)
        except NonFiniteError as error:
            for row in error.rows:
                bad[row] = 1
        except TransportError:
            bad[...] = 1

    return with_flags


def key_of(seed: int, round: int, tag: int, ids: Array) -> Key:
    """The inverse of `Key.constants`."""
    return Key(seed, tag >> 24, round, ids, tag & 0xFFFFFF)
