"""This module implements the communication of `algorithms/pairs.py`, in which a rank has one partner per exchange.

The partners first swap their quantization steps (units) and dual step sizes (gains). Then a coroutine for each bucket
of parameters sends 4-bit codes. If checksums show that four bits were too few, up to two *repairs* send more bits.
Several buckets are in flight at once, so that encoding, sending and averaging overlap.

The parameters must not change outside the optimizer's step. An exchange that happens there updates only the dual
variables, and keeps the differences until the next step.

`Siblings` take turns in exchanging a bucket, and hand its differences to each other.

On a GPU, messages arrive in pageable memory, and CuPy copies each through pinned memory. The CPU compares the partners'
units and gains while the GPU waits.
"""

from collections import ChainMap, deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch

from decentral import random
from decentral.errors import DivergedError
from decentral.kernels import pairs as passes
from decentral.kernels.primal_dual import BLOCK
from decentral.logs import byte_text
from decentral.networks.tensors import tensor_of
from decentral.state import Array
from decentral.torch import gpus, tensors
from decentral.torch.loop.engines.base import Engine
from decentral.torch.loop.model.parameters import Exchanged, check_sizes, distinct
from decentral.torch.loop.model.shadow import Shadow
from decentral.torch.loop.optimizer.correction import Correction
from decentral.torch.loop.optimizer.dual import STOCK_RULES
from decentral.torch.loop.optimizer.muon import MuonRule
from decentral.torch.loop.pairs import buckets, gains
from decentral.torch.loop.pairs.buckets import Bucket, Differences
from decentral.torch.loop.ranks.link import Link, Steps
from decentral.torch.loop.ranks.team import Team

WINDOW = 4
"""At most this many buckets of parameters are processed concurrently in an exchange."""
OPENING = "opening"
NOTHING = np.zeros(0, np.uint8)
"""A rank sends this empty message to decline an exchange, or a request for more bits."""


@dataclass
class Agreement:
    """The quantization steps, dither and dual step sizes that two partners use in one exchange."""

    link: Link
    slot: int
    dither: Array
    units: list[Array]
    gains: gains.Gains
    number: int


class PairsEngine(Engine):
    """The `Engine` of the method "pairs", which exchanges quantized parameters with one partner at a time.

    Attributes:
        round: The number of the next exchange, which determines the partner.
    """

    def __init__(
        self, team: Team, parameters: dict[str, Exchanged], correction: Correction, saved: dict[str, Any] | None = None
    ):
        method: Any = team.connect(parameters).method
        self.method = method
        self.delay = bool(method.delay)
        self.team = team
        self.correction = correction
        self.partners = team.partners()
        self.round = 0
        self._parameters = distinct(parameters)
        correction.track(self._parameters, len(team.names), (*STOCK_RULES, MuonRule()))
        self._segments = buckets.divide(self._parameters if len(team.names) > 1 else [], self.partners.pairing.slots)
        self.buckets = [bucket for segment in self._segments for bucket in segment.buckets]
        self._held: dict[int, Differences] = {}  # These deferred updates are indexed by bucket.
        self._held_slot = self._lag = 0
        self._under_way: tuple[Link, Steps[None]] | None = None
        self._running = False
        self._trusted: Callable[[], bool] | None = None  # Outside a step, it tells whether the weights are intact.
        self._to_hand_on: tuple[Agreement, dict[int, Differences]] | None = None
        if saved:
            self._load(saved)

    def nbytes(self) -> int:
        """Return the bytes of memory for the dual variables, the quantizer's state and the messages in flight."""
        messages = sorted(bucket.blocks * buckets.BYTES_PER_BLOCK for bucket in self.buckets)
        under_way = 2 * sum(messages if self.delay else messages[-WINDOW:])
        openings = 20 * sum(bucket.blocks for bucket in self.buckets)
        return self.correction.nbytes() + sum(bucket.reaches.nbytes for bucket in self.buckets) + under_way + openings

    def describe(self) -> str:
        model = sum(tensors.local(one.tensor).nbytes for one in self._parameters)
        sent = sum(bucket.blocks for bucket in self.buckets) * (buckets.BYTES_PER_BLOCK / self.team.siblings.size + 4)
        return (
            f"on {self.team.hood.graph.name} sends {byte_text(sent)} to one partner in an "
            "exchange, and more for blocks that need more than 4 bits. "
            f"Extra memory: {byte_text(self.nbytes())}, or {self.nbytes() / max(model, 1):.1f} times the size of the model"
        )

    # --- an exchange ---

    def exchange(self, step: int, idle: bool) -> None:
        self.finish()
        partner = self.partners.of(self.round)
        link = None if partner is None else self.team.link(partner, self.round, f"in step {step}")
        self.exchange_over(link, step, idle)

    def exchange_over(self, link: Link | None, step: int, idle: bool, skipped: int = 0) -> None:
        """Perform the next exchange with the partner at the other end of `link`, or skip it if `link` is None.

        `idle` means that this rank is waiting for the others, and has computed no gradient in this step. It then declines the
        exchange, unless it has updates from earlier steps that it has not exchanged yet. `skipped` is the number of exchanges
        in a row that it has just skipped because it did not wait for a late partner.
        """
        number, self.round = self.round, self.round + 1
        takes_part = not idle or self.has_news()
        self._compute_gains(takes_part, skipped)
        if link is None:
            return
        if not takes_part:
            link.send(OPENING, NOTHING)
            link.run(link.receive(OPENING))
            return
        check_sizes(self._parameters)
        slot = self.partners.slot(number)
        units = [unit for segment in self._segments for unit in segment.propose(slot)]
        agreement = self._run(link, self._open(link, number, slot, units))
        if agreement is not None:
            if self.team.siblings.size > 1:
                self._to_hand_on = agreement, {}
            self._under_way = link, self._converse(agreement)
            _resume(self._under_way[1])
            link.mailbox.move_in_background(self.delay)
            if not self.delay:
                self.finish()
            self.team.hood.vectors += 1
        if not idle:
            self._refuse_divergence(units, step)

    def _compute_gains(self, takes_part: bool, skipped: int) -> None:
        """Compute the step sizes of the dual updates for this exchange. `takes_part` is false if this rank declines it.

        The step sizes are zero for some exchanges after this rank has declined any. Its model then differs from the others
        because it lags, and not because its data differ, so these exchanges only average the parameters.

        A rank that has `skipped` a whole cycle of partners or more applies each dual update for that many more optimizer
        steps. The step sizes shrink accordingly, or else the dual variable would overshoot and diverge.
        """
        cycle = self.partners.pairing.cycle
        slowdown = max(1, skipped - cycle + 2)
        for _, dual in self.correction.all():
            dual.close_round(0.0 if self._lag else self.method.dual_step / (cycle * slowdown))
        self._lag = max(0, self._lag - 1) if takes_part else min(self._lag + 1, 2 * cycle)

    def has_news(self) -> bool:
        """Return whether this rank should take part in an exchange although it has computed no gradient for it.

        It should if its optimizer has stepped since the last exchange, no earlier exchange still has to be applied to the
        parameters, and the script has not replaced the weights.
        """
        stepped = any(dual.progress.travel for _, dual in self.correction.all()) or not any(self.correction.all())
        return stepped and not self._held and self._may_read_weights()

    def _may_read_weights(self) -> bool:
        return self._trusted is None or self._trusted()

    def _refuse_divergence(self, units: list[Array], step: int) -> None:
        for bucket, unit in zip(self.buckets, units, strict=True):
            for piece in bucket.pieces if unit.max() == passes.INVALID else ():
                if unit[piece.blocks].max() == passes.INVALID:
                    raise DivergedError(
                        f'step {step}: parameter "{piece.parameter.name}" has NaN or infinite entries on rank '
                        f"{self.team.own_name}: check the loss, or lower the learning rate. Training can continue only from a "
                        "saved state"
                    )

    def _open(self, link: Link, number: int, slot: int, units: list[Array]) -> Steps[Agreement | None]:
        """Swap quantization steps and dual step sizes with the partner, and return the agreed values, or None if it declines.

        Both use the larger quantization step and the smaller dual step size. `number` is the number of the exchange, `slot`
        the index of its matching (pairing of ranks), and `units` this rank's quantization steps for each bucket.
        """
        own_units = np.concatenate([NOTHING.view(np.uint16), *units])
        own_gains = np.frombuffer(gains.encode(self.correction, torch.bfloat16), np.uint8)
        link.send(OPENING, np.concatenate([own_units.view(np.uint8), own_gains]))
        message = yield from link.receive(OPENING)
        if not len(message):
            yield from link.flush()
            return None
        larger = np.maximum(own_units, message[: own_units.nbytes].view(np.uint16))
        parts = np.split(larger, np.cumsum([len(unit) for unit in units])[:-1])
        own, other = [
            gains.read(one, self.correction, torch.bfloat16) for one in (own_gains, message[own_units.nbytes :])
        ]
        return Agreement(
            link,
            slot,
            random.dither(self.team.hood.seed, number),
            parts,
            gains.smaller(own, other, self.correction),
            number,
        )

    def _converse(self, agreement: Agreement) -> Steps[None]:
        """Exchange all buckets of parameters with the partner, up to `WINDOW` at a time, and yield whenever this must wait.

        With `delay`, the quantized values of all buckets are sent before the first yield, to overlap with the next gradient.
        """
        own = [
            number for number in range(len(self.buckets)) if self._lane(number, agreement) == self.team.siblings.lane
        ]
        waiting = deque(self._swap(number, agreement) for number in own)
        if self.delay:
            for steps in waiting:
                _resume(steps)
            yield
        active: list[Steps[None]] = []
        while waiting or active:
            while waiting and len(active) < WINDOW:
                active.append(waiting.popleft())
                if not self.delay:
                    _resume(active[-1])
            unfinished = [steps for steps in active if _resume(steps)]
            if len(unfinished) == len(active):
                yield
            active = unfinished
        yield from agreement.link.flush()

    def _lane(self, number: int, agreement: Agreement) -> int:
        """Return which rank of the agent exchanges a bucket."""
        return (number + agreement.number) % self.team.siblings.size

    def _swap(self, number: int, agreement: Agreement) -> Steps[None]:
        """Exchange the quantized parameters of the bucket with the index `number` with the partner, and apply the update.

        This coroutine yields after it has sent this rank's values. With `delay`, it does not yield before that.
        """
        bucket, link = self.buckets[number], agreement.link
        unit, dither = bucket.to_home(agreement.units[number]), bucket.to_home(agreement.dither)
        own = bucket.encode(unit, dither)
        message = bucket.to_host(own) if self.delay else (yield from bucket.download(own))
        link.send((number, 0), message)
        yield
        other = bucket.to_home((yield from link.receive((number, 0))))
        failed = bucket.empty((bucket.blocks,), np.uint8)
        with gpus.using(bucket.gpu):
            passes.verify(*bucket.split(own), *bucket.split(other), failed)
        chosen = np.flatnonzero((yield from bucket.download(failed)))
        rows = np.full(bucket.blocks, -1, np.int32)
        repaired = bucket.empty((0, BLOCK), np.int32)
        if len(chosen):
            steps = yield from self._repair(number, link, chosen, own, other, unit, dither)
            if steps is None:
                agreement.units[number][chosen] = passes.INVALID
                unit = bucket.to_home(agreement.units[number])
            else:
                rows[chosen] = np.arange(len(chosen))
                repaired = steps
        found = Differences(bucket.split(own)[0], bucket.split(other)[0], bucket.to_home(rows), repaired, unit)
        if self._to_hand_on is None:
            self._apply(number, found, agreement)
        else:
            self._to_hand_on[1][number] = found

    def _hand_on(self, agreement: Agreement, own: dict[int, Differences]) -> None:
        """Apply the differences that each rank of this agent has found."""
        siblings = self.team.siblings
        repairs = ChainMap(*siblings.ranks.all_gather({number: len(found.repaired) for number, found in own.items()}))
        for number, bucket in enumerate(self.buckets):
            found = own.pop(number, None) or bucket.empty_differences(repairs[number])
            with gpus.using(bucket.gpu):
                for array in vars(found).values():
                    siblings.broadcast(tensor_of(array.view(np.uint8)), self._lane(number, agreement))
            self._apply(number, found, agreement)

    def _apply(self, number: int, found: Differences, agreement: Agreement) -> None:
        weight = self.method.mixing_step if self._trusted is None else None
        self.buckets[number].update(found, agreement.slot, weight, self.correction, agreement.gains)
        if weight is None:
            self._held[number] = found
            self._held_slot = agreement.slot

    def _repair(
        self, number: int, link: Link, chosen: Array, own: Array, other: Array, unit: Array, dither: Array
    ) -> Steps[Array | None]:
        """Exchange more bits of the blocks `chosen` in bucket `number`, for which checksums show that four bits were too few.

        `own` and `other` are the two ranks' 4-bit messages. The result is this rank's quantized integers minus the
        partner's for these blocks, or None if the script on either rank has replaced the weights meanwhile.
        """
        bucket = self.buckets[number]
        with gpus.using(bucket.gpu):
            high = (bucket.integers(chosen, unit, dither) >> 4).astype(np.uint8)
        other_high = yield from self._trade(link, (number, 1), bucket, high)
        if other_high is None:
            return None
        steps, failed = bucket.empty(high.shape, np.int32), bucket.empty((len(chosen),), np.uint8)
        with gpus.using(bucket.gpu):
            passes.widen(
                bucket.to_home(chosen), high, *bucket.split(own), other_high, *bucket.split(other), steps, failed
            )
        again = np.flatnonzero((yield from bucket.download(failed)))
        if len(again):
            whole = bucket.integers(chosen[again], unit, dither)
            other_whole = yield from self._trade(link, (number, 2), bucket, whole)
            if other_whole is None:
                return None
            with gpus.using(bucket.gpu):
                steps[bucket.to_home(again)] = whole - other_whole
        return steps

    def _trade(self, link: Link, part: tuple[int, int], bucket: Bucket, own: Array) -> Steps[Array | None]:
        """Send `own`, the additional bits of some quantized values, and return the partner's bits of the same values.

        The result is None if the script on either rank has replaced the weights. `part` identifies the message.
        """
        able = self._may_read_weights()
        link.send(part, (yield from bucket.download(own)) if able else NOTHING)
        message = yield from link.receive(part)
        return bucket.to_home(message.view(own.dtype).reshape(own.shape)) if able and len(message) else None

    def _run(self, link: Link, steps: Steps[Any]) -> Any:
        self._running = True
        try:
            return link.run(steps)
        finally:
            self._running = False
            self.team.hood.wire_bytes = link.traffic.sent

    # --- the rest of the protocol ---

    def pending(self) -> list[torch.Tensor]:
        return [one.tensor for one in self._parameters] if self._under_way else []

    def finish(self, until: torch.Tensor | None = None) -> None:
        under_way, self._under_way = self._under_way, None
        if under_way is not None:
            link, steps = under_way
            for segment in self._segments if self.delay else ():  # The backward pass must not count as waiting time.
                segment.synchronize()
            link.mailbox.move_in_background(False)
            self._run(link, steps)
            if self._to_hand_on is not None:
                self._hand_on(*self._to_hand_on)
                self._to_hand_on = None
        if self._trusted is None:
            while self._held:
                number, found = self._held.popitem()
                self.buckets[number].mix(found, self._held_slot, self.method.mixing_step)

    @contextmanager
    def outside_step(self, shadow: Shadow) -> Iterator[None]:
        before, self._trusted = self._trusted, shadow.holds_trained_weights
        try:
            yield
        finally:
            self._trusted = before

    def poll(self, shadow: Shadow) -> None:
        """Advance an unfinished exchange without blocking, because the partner may need more bits of this rank's values."""
        if self._under_way is not None and not self._running:
            link, steps = self._under_way
            link.mailbox.advance()
            with self.outside_step(shadow):
                _resume(steps)

    def state_dict(self) -> dict[str, Any]:
        held = {
            number: {
                name: torch.from_numpy(_signed(self.buckets[number].to_host(a))) for name, a in vars(found).items()
            }
            for number, found in self._held.items()
        }
        reaches = [bucket.reaches.clone() for bucket in self.buckets]
        return {"round": self.round, "reaches": reaches, "held": held, "held_slot": self._held_slot, "lag": self._lag}

    def _load(self, state: dict[str, Any]) -> None:
        for bucket, reaches in zip(self.buckets, state["reaches"], strict=True):
            bucket.reaches.copy_(reaches.view(bucket.reaches.shape))
        for number, saved in state["held"].items():
            arrays = {name: t.cpu().numpy().copy() for name, t in saved.items()}
            arrays["unit"] = arrays["unit"].view(np.uint16)
            self._held[number] = Differences(**{name: self.buckets[number].to_home(a) for name, a in arrays.items()})
        self._held_slot = state["held_slot"]
        self._lag = state["lag"]
        self.round = state["round"]

    def close(self) -> None:
        self._segments, self.buckets, self._held, self._under_way = [], [], {}, None


def _resume(steps: Steps[None]) -> bool:
    """Run a coroutine until it waits, and return whether it has more to do."""
    try:
        next(steps)
    except StopIteration:
        return False
    return True


def _signed(array: Array) -> Array:
    """Return a copy of an array, with uint16 viewed as int16 so that all versions of PyTorch can store it."""
    return array.view(np.int16).copy() if array.dtype == np.uint16 else array.copy()
