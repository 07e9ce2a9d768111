"""Properties that a method should have wherever it starts. A convex problem that starts at zero shows none of them."""

from collections.abc import Callable, Mapping
from dataclasses import fields, replace
from typing import Any

import numpy as np

from decentral.algorithms.base import compressor_of, local_steps_of
from decentral.autotune.resolve import resolve
from decentral.autotune.searches import Searches
from decentral.compressors import Quantize
from decentral.errors import ConfigError, unknown
from decentral.estimators import Full, Memory, Oracle
from decentral.experiment.from_python import configure
from decentral.experiment.named_run import NamedRun
from decentral.loop import Setup, rounds
from decentral.neighborhood.ranks import Ranks
from decentral.preparation.prepare import build
from decentral.state import Agents, Array
from decentral.testing.algorithm import Case, method_from
from decentral.testing.components import ContractError, broken

ROUNDS = 12
PARAMETERS = 24
ROUNDING = 1e-9
"""The largest difference between two iterates, with entries of about 1 in float64, that is attributed to rounding."""
NETWORK_STEPS = 500


def check_properties(algorithm: Any, *, exceptions: Mapping[str, str] | None = None, **parameters: Any) -> None:
    """Check that a method treats all starting points and all agents alike, and that it trains a neural network.

    These are the properties, by name:

    - ``"rest"``: With zero gradients, agents that start at one point stay there.
    - ``"shift"``: Shifting the losses and the starting points by one vector shifts all iterates by that vector.
    - ``"renumbering"``: Renumbering the agents renumbers the iterates, with a compressor that draws no random numbers.
    - ``"network"``: The method trains a network of four layers. This needs PyTorch, and the data set "digits".

    For the first three, ``weight_decay`` is 0, and a 4-bit quantizer replaces a compressor that is the identity.

    Args:
        algorithm: A class, an instance, a registered name, "package.module:Class" or "file.py:Class".
        exceptions: The properties to skip, each with its reason, such as ``{"shift": "it prunes the model"}``.
            The default is the method's attribute ``lacking_properties``.
        **parameters: Fields of the method, as for `check_algorithm`.

    Raises:
        ContractError: Lists every property that does not hold.
    """
    method = method_from(algorithm, parameters)
    if exceptions is None:
        exceptions = method.lacking_properties
    for name in exceptions:
        if name not in PROPERTIES:
            raise ConfigError(unknown("property", name, PROPERTIES))
    found = []
    for name, check in PROPERTIES.items():
        if name not in exceptions:
            found += [f"{name}: {message}" for message in broken([check], method)]
    if found:
        raise ContractError(str(method.name), found)


class _ZeroOracle(Oracle):
    """The gradients of constant losses."""

    def __call__(self, memory: Memory | None, x: Agents, k: int, t: int = 0) -> Agents:
        return np.zeros_like(x)


class _ShiftedOracle(Oracle):
    """The gradients of the losses f_i(x − shift)."""

    shift: Array

    def __call__(self, memory: Memory | None, x: Agents, k: int, t: int = 0) -> Agents:
        return super().__call__(memory, x - self.shift, k, t)


def _with_fields(method: Any, **values: Any) -> Any:
    """Return the method with those of the values for which it has a field."""
    names = {field.name for field in fields(method)}
    return replace(method, **{name: value for name, value in values.items() if name in names})


def _small_run(method: Any, case: Case) -> Setup:
    """Prepare a run with compression, which exposes wrong references, and without weight decay, which pulls to zero."""
    method = _with_fields(method, weight_decay=0.0)
    if compressor_of(method).name == "identity":
        method = _with_fields(method, compressor=Quantize(bits=4))
    return replace(case.setup(method, case.alone()), facts=case.facts())


def _iterates(setup: Setup) -> Array:
    """Return the models of all rounds, shape (rounds, agents, parameters)."""
    return np.array([state.x.copy() for _, state in rounds(setup, ROUNDS)])


def _rest(method: Any) -> list[str]:
    """Zero gradients must move nothing."""
    case = Case(method, d=PARAMETERS)
    case.x0[:] = case.x0[0]
    setup = _small_run(method, case)
    setup = setup.amended(oracle=_ZeroOracle(setup.problem, Full(), setup.hood.agents))
    moved = np.abs(_iterates(setup) - setup.start).max()
    if moved <= ROUNDING:
        return []
    return [
        f"zero gradients move a common start by {moved:.2g}: let init return a fixed point of the rounds, "
        "with references from hood.starting_points(x)"
    ]


def _shift(method: Any) -> list[str]:
    """Shifting the losses and the start must shift the iterates."""
    setup = _small_run(method, Case(method, d=PARAMETERS))
    oracle = _ShiftedOracle(setup.problem, Full(), setup.hood.agents, setup.oracle.seed)
    oracle.shift = np.linspace(-2.0, 3.0, PARAMETERS)
    shifted = replace(setup, oracle=oracle, start=setup.start + oracle.shift)
    error = np.abs(_iterates(shifted) - oracle.shift - _iterates(setup)).max()
    if error <= ROUNDING:
        return []
    return [f"the iterates of a shifted problem are off by {error:.2g}: the method depends on where the origin is"]


def _renumbering(method: Any) -> list[str]:
    """Renumbering the agents must renumber the iterates."""
    method = _with_fields(method, compressor=Quantize(bits=4, rounding="nearest"))
    order = [3, 0, 5, 1, 4, 2]
    original = _iterates(_small_run(method, Case(method, d=PARAMETERS)))
    renumbered = _iterates(_small_run(method, Case(method, d=PARAMETERS, order=order)))
    error = np.abs(original[:, order] - renumbered).max()
    if error <= ROUNDING:
        return []
    return [f"the iterates change by {error:.2g} if the agents are numbered differently"]


def _network(method: Any) -> list[str]:
    """The method must train a small deep network."""
    setup = _network_run(method)
    *_, (count, state) = rounds(setup, NETWORK_STEPS // local_steps_of(setup.method))
    models = np.array([setup.start[0], state.x.mean(axis=0)])
    before, after = setup.problem.evaluate(models)[0] / setup.problem.n
    if after <= before / 2:
        return []
    return [f"the loss went from {before:.3g} to {after:.3g} in {count} rounds, and should have halved"]


def _network_run(method: Any) -> Setup:
    """Prepare a run on an irregular graph with unequal data, in which "auto" is resolved as in `decentral.run`."""
    experiment = configure(
        rounds=NETWORK_STEPS,
        dtype="float32",
        graph="path:3",
        problem={"name": "torch", "model": "mlp", "params": {"hidden": [32, 32, 32]}},
        data={"name": "digits", "split": {"name": "dirichlet", "alpha": 1.0}, "public": 100},
        algorithm={"name": "d-psgd", "step_size": 1.0, "estimator": {"name": "sgd", "batch": 16}},
    )
    ranks = Ranks()
    setup = build(experiment, ranks)
    assert setup.facts is not None
    # An experiment can name a method, but cannot hold an instance.
    searches = Searches(
        experiment, NamedRun(experiment), replace(setup, method=method, facts=None), setup.facts, ranks, cache={}
    )
    return resolve(searches, checkpoint=None, formulas=False, restart=0)


PROPERTIES: dict[str, Callable[[Any], list[str]]] = {
    "rest": _rest,
    "shift": _shift,
    "renumbering": _renumbering,
    "network": _network,
}
