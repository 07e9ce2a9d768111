"""Anderson acceleration of any method whose state allows it, for the key `extrapolate`.

The rounds form *blocks*. Let s_j be the state at the end of block j, and r_j the change of all agents' models in that block.
After each block, the state is replaced by the combination of the last `MEMORY` states whose changes cancel best:

    w = argmin ‖Σ_j w_j r_j‖² + λ Σ_j w_j² ‖r_j‖²   subject to   Σ_j w_j = 1              (1)
    s ← Σ_j w_j s_j                                                                       (2)

All agents have the same weights. So references stay equal to their copies, dual variables still sum to zero, and no vector
is sent. (1) needs only the inner products of the newest change with the others, as one mean over all agents.

(1) assumes exact and linear rounds. Two safeguards cover the other cases, and need no further messages:

- Noise, or a gradient that grows along the path, makes (1) prefer old states, and the run stalls. So each state has a
  *position* t_j: a block adds 1 to it, and (2) combines the positions like the states. If Σ_j w_j t_j would undo most
  of the newest block, the state stays as it is.
- Where the loss is nearly linear, as far from the optimum, a long jump of (2) overshoots, and the next block runs
  back. Then the state returns to where it was before the jump, and the history is cleared.

Walker, Ni. Anderson acceleration for fixed-point iterations. SIAM J. Numer. Anal. 2011.
"""

import copy
import math
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import numpy as np

from decentral import algorithms
from decentral.algorithms.base import PLAIN
from decentral.algorithms.checks import declared
from decentral.errors import ConfigError
from decentral.kernels import namespace
from decentral.neighborhood import Neighborhood
from decentral.neighborhood.traffic import HEADER
from decentral.state import Agents, Array, added_later, rows

MEMORY = 10
RIDGE = 1e-4
"""λ of (1)."""
LARGEST_RETREAT = 0.5
"""(2) may lower the position by this many blocks, as it does to cancel an oscillation."""
LONG_JUMP, OVERSHOOT = 2.0, 0.5
"""A jump over more blocks is withdrawn if the next change reverses more than this share of the previous one."""
PASSES = 4
"""A block passes over the data this often. In a shorter one the noise of the samples dominates, and (2) amplifies it."""
SHORTEST_BLOCK, USUAL_BLOCK, LONGEST_BLOCK = 3, 5, 10
"""Rounds of a block. An open batch is chosen for the usual number."""
SUM_BYTES = HEADER + 8 * MEMORY
"""What an agent sends to the mean after a block, and what it gets back."""


@dataclass
class Block:
    """The method's state s_j at the end of a block, and the change r_j of the models."""

    end: Any
    change: Agents

    @cached_property
    def arrays(self) -> list[Array]:
        """The arrays of `end`. Once the rounds have begun, they are only written in place."""
        return [array for _, _, array in rows(self.end)]


@dataclass
class History:
    """The last blocks, the newest last. One that has not happened yet has no change, and gets no weight.

    Attributes:
        start: The models at the start of the current block.
        products: Each agent's copy of the inner products of the changes, shape (n, MEMORY, MEMORY).
        positions: Each agent's copy of the t_j, counted from the start of the current block, shape (n, MEMORY).
    """

    blocks: list[Block]
    start: Agents
    products: Agents
    positions: Agents | None = added_later()


def block_length(samples: int, local_steps: int, batch: int) -> int:
    """Return the rounds of a block, if the largest agent has this many samples."""
    return max(SHORTEST_BLOCK, math.ceil(PASSES * samples / (local_steps * min(batch, samples))))


def least_samples(block: int, samples: int) -> int:
    """Return the fewest samples of a round with which `block_length` is at most `block`."""
    return math.ceil(PASSES * samples / block)


def sums_after(done: int, block: int) -> bool:
    """Whether the agents send their inner products after so many rounds. They drift apart in the first block, so it is left out."""
    return block > 0 and done % block == 0 and done > block


def why_not(method: Any) -> str:
    """Return why the state of a method cannot be extrapolated, or ""."""
    if declared(method, "affine_state") is True:
        return ""
    able = ", ".join(f'"{name}"' for name in algorithms.NAMES if declared(algorithms.load(name), "affine_state"))
    return f"{method.label} does not declare affine_state, as {able} do"


def refusal(reason: str) -> ConfigError:
    return ConfigError(f"extrapolate = true does not apply: {reason}. Change that, or leave out extrapolate")


def empty_history(state: Any) -> History:
    blocks = [Block(copy.deepcopy(state), np.zeros_like(state.x)) for _ in range(MEMORY)]
    products = namespace(state.x).zeros((len(state.x), MEMORY, MEMORY), np.float64)
    return History(blocks, state.x.copy(), products, _consecutive(state.x))


def _consecutive(x: Agents) -> Agents:
    """Return the positions of blocks between which nothing was extrapolated."""
    positions: Agents = namespace(x).asarray(np.tile(np.arange(1.0 - MEMORY, 1.0), (len(x), 1)))
    return positions


def after_round(state: Any, done: int, block: int, hood: Neighborhood) -> None:
    """Apply (1) and (2) to a state with the field `extrapolation`, if a block ends after `done` rounds. COLLECTIVE."""
    history: History = state.extrapolation
    if sums_after(done, block):
        hood.settle()
        _remember(state, history)
        _add_products(history, done - 1, hood)
        _extrapolate(state, history, hood)
    if done % block == 0:
        history.start[...] = state.x


def _extrapolate(state: Any, history: History, hood: Neighborhood) -> None:
    """Apply (2) with its safeguards, once the history has the newest block."""
    if history.positions is None:  # An old checkpoint lacks them.
        history.positions = _consecutive(state.x)
    products = hood.take(history.products[0])
    positions = np.append(hood.take(history.positions[0, 1:]), 1.0)
    has_jumped = positions[-2] < -LONG_JUMP
    if has_jumped and products[-1, -2] < -OVERSHOOT * products[-2, -2]:
        _withdraw(state, history)
        return
    weights = weights_of(products)
    jump = math.fsum(weights * (positions - 1))
    if jump >= -LARGEST_RETREAT:
        _combine(state, history.blocks, weights)
        positions -= jump
    history.positions[...] = hood.give(positions - 1)


def _withdraw(state: Any, history: History) -> None:
    """Return to the state before the last extrapolation, and forget all blocks."""
    for array, old in _arrays_beside(state, history.blocks[-2]):
        array[...] = old
    for block in history.blocks:
        block.change[...] = 0
    history.products[...] = 0
    history.positions = _consecutive(state.x)


def _arrays_beside(state: Any, block: Block) -> list[tuple[Array, Array]]:
    """Pair each array of the method's state with the same one of an earlier state. The history comes last, and has no partner."""
    return [(array, old) for old, (_, _, array) in zip(block.arrays, rows(state), strict=False)]


def _remember(state: Any, history: History) -> None:
    """Overwrite the oldest block, and make it the newest."""
    block = history.blocks.pop(0)
    history.blocks.append(block)
    for array, old in _arrays_beside(state, block):
        old[...] = array
    np.subtract(state.x, history.start, out=block.change)


def _add_products(history: History, k: int, hood: Neighborhood) -> None:
    """Each agent sums its own row, and the mean adds them in order. So the bits do not depend on the ranks. COLLECTIVE."""
    newest = history.blocks[-1].change.astype(np.float64)
    own = np.concatenate([(newest * block.change).sum(axis=1, keepdims=True) for block in history.blocks], axis=1)
    mean = hood.mean(hood.to_neighbors(PLAIN, own, k))
    hood.vectors -= 1  # Its bytes count, but it is no vector.
    products = history.products
    products[:, :-1, :-1] = products[:, 1:, 1:].copy()
    products[:, -1, :] = mean
    products[:, :, -1] = mean


def weights_of(products: Array) -> Array:
    """Solve (1) for the inner products of the changes. If the newest change is zero, only its state has a weight."""
    weights = np.zeros(len(products))
    lengths = np.sqrt(products.diagonal())
    if not lengths[-1] > 0 or not np.isfinite(products).all():
        weights[-1] = 1.0
        return weights
    used = np.flatnonzero(lengths)
    lengths = lengths[used]
    cosines = products[used][:, used] / lengths / lengths[:, None]
    inverse_lengths = lengths[-1] / lengths
    weights[used] = _solve(cosines + RIDGE * np.eye(len(used)), inverse_lengths) * inverse_lengths
    return weights / math.fsum(weights)


def _solve(matrix: Array, right: Array) -> Array:
    """Solve a positive definite system by elimination. LAPACK's bits depend on the processor, and all ranks need the same."""
    system = np.column_stack([matrix, right])
    for i in range(len(system)):
        pivot_row = system[i] / system[i, i]
        system -= system[:, i, None] * pivot_row
        system[i] = pivot_row
    return system[:, -1]


def _combine(state: Any, blocks: list[Block], weights: Array) -> None:
    """Compute (2) from the differences to the newest state, which are small. Two fields may be one array."""
    terms = [(weight, block.arrays) for weight, block in zip(weights[:-1].tolist(), blocks, strict=False) if weight]
    for place, (array, newest) in enumerate(_arrays_beside(state, blocks[-1])):
        step = np.zeros_like(newest)
        for weight, arrays in terms:
            step += weight * (arrays[place] - newest)
        np.add(newest, step, out=array)
