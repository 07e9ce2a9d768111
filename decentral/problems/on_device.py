"""The copy of a built-in problem on a device, as the metrics and the reference solver use it."""

from functools import partial
from typing import Any

from decentral.problems.sides import on_side_of
from decentral.state import Array

PASSES = ("evaluate", "loss_sums", "_own_losses", "error_rate", "judge", "hessian")
"""The methods of a problem that read its samples at given points."""


class OnDevice:
    """A problem on a device that takes points on either side, and returns each result on the side of the points."""

    def __init__(self, problem: Any):
        self.problem = problem

    def __getattr__(self, name: str) -> Any:
        attribute = getattr(self.problem, name)
        return partial(self._call, attribute) if name in PASSES else attribute

    def _call(self, method: Any, points: Array, *samples: Array) -> Any:
        there = self.problem.ptr
        result = method(on_side_of(points, there), *(on_side_of(array, there) for array in samples))
        if isinstance(result, tuple):
            return tuple(on_side_of(array, points) for array in result)
        return on_side_of(result, points)

    def some(self, who: Array) -> OnDevice:
        return OnDevice(self.problem.some(who))

    def merged(self) -> list[OnDevice]:
        return [OnDevice(part) for part in self.problem.merged()]


def evaluated(problem: Any, moved: Any) -> Any:
    """Return what evaluates a problem, given the result of its `to_device`.

    A user's class is evaluated on the host, because only its gradients must accept the arrays of a device.
    """
    is_ours = type(problem).__module__.startswith("decentral.")
    if is_ours and problem.arrays and getattr(moved, "device", None) is not None:
        return OnDevice(moved)
    return problem
