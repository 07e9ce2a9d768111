"""How a configured run treats each class of problems: its keys, data, digests, metrics and export."""

from pkgutil import resolve_name
from typing import Any

from decentral.kinds.base import ProblemKind
from decentral.kinds.neural import NeuralKind
from decentral.problems.neural import NeuralProblem

_KINDS = {"torch": "decentral.networks.array_kind:ArrayKind", "task": "decentral.networks.task_kind:TaskKind"}


def kind_of(problem: Any) -> ProblemKind:
    """Return how a problem, or a class of problems, behaves in a configured run."""
    problem_class = problem
    if not isinstance(problem, type):
        problem_class = type(problem)
    if issubclass(problem_class, NeuralProblem) and problem_class.name in _KINDS:
        return resolve_name(_KINDS[problem_class.name])(problem_class)  # type: ignore[no-any-return]
    if getattr(problem, "x0", None) == "model":
        return NeuralKind(problem_class)
    return ProblemKind(problem_class)
