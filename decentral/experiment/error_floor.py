"""Whether a run has an error floor, and why. Its record, its judge and its advice all ask `floor_reason`."""

from decentral.algorithms import floors
from decentral.algorithms.base import compressor_of
from decentral.algorithms.checks import is_asynchronous
from decentral.experiment.schema import Experiment
from decentral.interventions.links import Delay, Noise
from decentral.kinds import kind_of
from decentral.loop import Setup
from decentral.problems.consensus import Consensus


def floor_reason(setup: Setup) -> str | None:
    """Return why the error of this run stops falling above the optimum, or None if it does not.

    The set-up does not tell which of several causes is the largest, so all of them are listed.
    """
    method, estimator = setup.method, setup.oracle.estimator
    causes = []
    if not isinstance(setup.problem, Consensus):  # It has no gradients that could differ.
        causes = floors.of_method(method, estimator, setup.graph.n_agents)
    kinds = set(map(type, setup.interventions))
    applies = {
        floors.SNAPSHOT_FLOOR: _has_random_full_gradients(setup) and floors.MINIBATCH_FLOOR not in causes,
        floors.COMPRESSION_FLOOR: not compressor_of(method).relative and not method.scales_messages,
        floors.NOISE_FLOOR: Noise in kinds,
        floors.DELAY_FLOOR: has_bias_of_delay(setup),
        floors.INTERVENTION_FLOOR: bool(kinds - {Noise, Delay} or setup.attackers),
    }
    return floors.in_words([*causes, *filter(applies.get, applies)])


def floor_of_method(e: Experiment) -> str | None:
    """Return the part of `floor_reason` that the method and its estimator cause. It rules out rounds = "auto".

    With only other causes, such a run ends at its target or on its floor, whichever comes first.
    """
    method, estimator = e.method()
    return floors.in_words(floors.of_method(method, estimator, e.graph.agents or 1 << 32))


def floor_follows_step(setup: Setup) -> bool:
    """Whether a shorter step may lower the floor, so that a search must weigh it against the speed."""
    return bool(setup.method.floor) or setup.oracle.estimator.name == "sgd"


def has_bias_of_delay(setup: Setup) -> bool:
    """Whether late messages move the fixed point. Its distance depends on the step sizes, which a search must still find."""
    return any(isinstance(one, Delay) for one in setup.interventions) and not is_asynchronous(setup.method)


def _has_random_full_gradients(setup: Setup) -> bool:
    """Whether even a gradient over all samples is random, as with dropout or with sampled snapshots."""
    has_sampled_snapshots = bool(getattr(setup.oracle.estimator, "snapshot_samples", None))
    return has_sampled_snapshots or (bool(setup.oracle.mode) and not kind_of(setup.problem).is_task)
