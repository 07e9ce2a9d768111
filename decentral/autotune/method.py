"""The type of a method within this package."""

from dataclasses import Field
from typing import Any, ClassVar, Protocol, Self, cast

from decentral.algorithms.base import Algorithm
from decentral.algorithms.facts import Facts
from decentral.compressors import Compressor
from decentral.loop import Setup


class Method(Algorithm, Protocol):
    """An `Algorithm` with the fields that a search may read. A method has only some of them, and `is_auto` tests for one."""

    __dataclass_fields__: ClassVar[dict[str, Field[Any]]]
    step_size: float
    dual_step: float
    reference_step: float
    relaxation: float
    local_steps: int
    compressor: Compressor

    def tuned(self, facts: Facts) -> Self: ...


def method_of(setup: Setup) -> Method:
    return cast(Method, setup.method)
