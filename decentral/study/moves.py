"""The directions in which a tuning moves the values of its best trial. `compass.propose` chooses among them."""

from collections.abc import Collection

from decentral.autotune.compass import Directions, Move, both_ways

STEP_SIZE = "algorithm.step_size"
DUAL_STEP = "algorithm.dual_step"
REFERENCE_STEP = "algorithm.reference_step"
LOCAL_STEPS = "algorithm.local_steps"
BATCH = "algorithm.estimator.batch"

NEAR, FAR = 1.5, 4.0
"""The first factor for a given number of rounds, if the search of "auto" has a prediction and if it has none."""
LENGTHS = [0.5**stage for stage in range(8)]
"""The power of the factors in each stage."""


def of_step_sizes(keys: Collection[str], factor: float) -> Directions:
    """Return the directions for a given number of rounds: each key alone."""
    return [both_ways([{key: factor} for key in keys], length) for length in LENGTHS]


def of_complete_runs(keys: Collection[str], is_work_free: bool) -> Directions:
    """Return the directions for rounds = "auto", those that usually gain most first.

    Args:
        keys: Those that may move.
        is_work_free: Whether the goal does not count the samples of a round. Then only more samples are tried.
    """
    others = [key for key in keys if key not in (STEP_SIZE, REFERENCE_STEP, LOCAL_STEPS, BATCH)]
    moves: list[Move]
    if (
        is_work_free
    ):  # A large batch removes the noise. The step sizes then begin near their limits, so they move little.
        moves = [{BATCH: 4.0}, *({key: 1.2} for key in others)]
        moves += both_ways([{STEP_SIZE: 1.2}, _local_steps(1.25)])
        moves += [*({key: 1 / 1.2} for key in others), _finer_round(2.0)]
    else:
        same_noise = {BATCH: 0.5, STEP_SIZE: 0.5}
        moves = both_ways([{BATCH: 0.5}, same_noise, _finer_round(0.5), {STEP_SIZE: 1.4}, _local_steps(1 / 1.5)])
        moves += both_ways({key: 1.4} for key in others)
    seldom_useful = both_ways([{REFERENCE_STEP: 1.5}])
    stages = [_scaled(moves, keys, LENGTHS[0])]
    return stages + [_scaled(moves + seldom_useful, keys, length) for length in LENGTHS[1:]]


def _local_steps(factor: float) -> Move:
    """The stability of LT-ADMM depends on the product of the local steps and the dual step, so that is kept."""
    return {LOCAL_STEPS: factor, DUAL_STEP: 1 / factor}


def _finer_round(factor: float) -> Move:
    """Divide a round of the same length into more local steps."""
    return {**_local_steps(factor), STEP_SIZE: 1 / factor}


def _scaled(moves: list[Move], keys: Collection[str], length: float) -> list[Move]:
    """Return the moves whose first key may move, with their factors raised to the power `length`."""
    return [{key: factor**length for key, factor in move.items()} for move in moves if next(iter(move)) in keys]
