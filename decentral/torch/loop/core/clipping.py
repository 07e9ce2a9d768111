"""Gradient clipping by the norm of the mean gradient, which no rank has.

A batch with a rare label has a long gradient, so clipping by each rank's own norm would suppress that label. Instead each
rank folds its gradient, with random signs, into a short vector. This *sketch* is linear and nearly keeps norms. So the mean
of the ranks' sketches has about the norm of their mean gradient.
"""

import math
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from copy import deepcopy
from dataclasses import asdict, astuple, dataclass
from itertools import accumulate
from typing import Any

import numpy as np
import torch
from torch import Tensor

from decentral import logs
from decentral.state import Array
from decentral.torch import gpus, tensors
from decentral.torch.loop.core.clip_calls import Selections, StepCalls
from decentral.torch.loop.model.parameters import ModelParameters
from decentral.torch.loop.optimizer import device_clipping
from decentral.torch.loop.optimizer.device_clipping import Known
from decentral.torch.loop.optimizer.overflows import Overflows
from decentral.torch.loop.optimizer.sketch import LENGTH, sketch_of, sketch_on
from decentral.torch.loop.optimizer.spikes import SpikeGuard
from decentral.torch.loop.ranks.common_norms import Meeting
from decentral.torch.loop.ranks.job import Job, empty_message
from decentral.torch.loop.ranks.membership import Phase
from decentral.torch.loop.ranks.relay import Relay
from decentral.torch.loop.ranks.team import Team

log = logs.Logger(__name__, stderr=True)

FINITE = LENGTH
OVERFLOWED = LENGTH + 1
"""A message is a sketch, followed by the numbers of ranks whose gradients are finite, and not finite."""


@dataclass
class Estimate:
    """What a rank knows about the mean gradient.

    Attributes:
        norm: The norm of the mean of the finite gradients.
        is_own_finite, is_any_finite: Whether the gradient of this rank is finite, and that of any rank.
        returned: The norm that the script gets.
        needs_meeting: Whether all ranks are about to compute the current norm instead.
        uses_current: Whether the gradients are then clipped by that norm.
    """

    norm: float = 0.0
    is_own_finite: bool = True
    is_any_finite: bool = True
    returned: float = 0.0
    needs_meeting: bool = False
    uses_current: bool = False

    @classmethod
    def of(cls, own: Array, total: Array) -> Estimate:
        norm = returned = _norm_of_mean(total)
        if total[OVERFLOWED]:
            returned = math.inf
        return cls(norm, bool(own[FINITE]), bool(total[FINITE]), returned)


@dataclass(frozen=True)
class Progress:
    """Where the training stands: its steps so far, the steps between two exchanges, and its phase.

    `optimized` has the names of the parameters of the optimizer that was passed to `join`.
    """

    steps: int
    every: int
    phase: Phase
    optimized: list[str]


@dataclass(frozen=True)
class Unsettled:
    """A call that the GPU has served. `calls` are those of its step."""

    sketch: gpus.Download
    parameters: list[Tensor]
    max_norm: float
    selection: int
    now: Progress
    calls: StepCalls


class Clipping:
    """The clipping of one training. With `hides_parts` it uses earlier sketches of the other ranks, and does not wait.

    On a GPU, it does not wait for this rank's own sketch either. The device clips, and `settle` repeats the estimate on the host.

    Attributes:
        overflowed_alone: The step and the number of `Job.meetings` at which only this rank was told of an overflow.
        two_call_lists: The lists that the script clips with `get_total_norm` and `clip_grads_with_norm_`, by id.
    """

    def __init__(self, job: Job, team: Team, number: int, parameters: ModelParameters, hides_parts: bool):
        self._overflows = Overflows()
        self._calls = StepCalls()
        self._unsettled: Unsettled | None = None
        self.overflowed_alone: tuple[int, int] | None = None
        self.two_call_lists: list[dict[int, Tensor]] = []
        self._selections = Selections()
        self._job = job
        self._team = team
        self._number = number
        self._parameters = parameters
        self._own_starts = _starts(list(parameters.named.values()))
        self._relays_sketches = hides_parts and job.layout.lanes == job.siblings.size
        self._relay: Relay | None = None  # It carries the sketches while this rank exchanges.
        self._spike_guards: dict[int, SpikeGuard] = defaultdict(SpikeGuard)  # for each set of parameters
        self._meeting = Meeting(job, number)

    @property
    def overflows(self) -> Overflows:
        self.settle()
        return self._overflows

    @property
    def calls(self) -> StepCalls:
        """The calls since the last step of an optimizer."""
        self.settle()
        return self._calls

    # --- beside the exchanges of the model ---

    def connect(self) -> None:
        if self._relays_sketches and self._team.siblings.lane == 0:
            self._relay = Relay(self._team)

    def disconnect(self) -> None:
        self.settle()
        self._relay = None

    @contextmanager
    def sending(self, step: int) -> Iterator[None]:
        """Send the sketches of an exchange. If the GPU has yet to compute them, the block first queues its own work."""
        if self._unsettled is None or self._unsettled.sketch.has_arrived:
            self._send(step)
            yield
            return
        try:
            yield
        finally:
            self._send(step)

    def _send(self, step: int) -> None:
        self.settle()
        if self._relay is not None:
            self._relay.send(f"in step {step}")

    def receive(self) -> None:
        if self._relay is not None:
            self._relay.receive()

    def answer(self, is_stepping: bool) -> None:
        """Answer the ranks that ask for a meeting. `is_stepping` says that this rank has begun a step that is not counted yet."""
        if self._relays_sketches and self._job.ranks.size > 1:
            self._meeting.answer(is_stepping)

    def before_step(self, steps: int) -> None:
        calls = self._calls
        self._forget_calls()
        calls.refuse_sum_of_clipped(is_first_step=not steps)

    def _forget_calls(self) -> None:
        self._calls = StepCalls()
        self.overflowed_alone = None

    # --- entries of a saved state ---

    def state_dict(self) -> dict[str, Any]:
        self.settle()
        state: dict[str, Any] = {
            "spikes": {selection: asdict(guard) for selection, guard in self._spike_guards.items()},
            "selections": [sorted(members) for members in self._selections.members],
        }
        if self._relay is not None:
            state |= self._relay.state_dict()
        return state

    def load_norms(self, state: dict[str, Any]) -> None:
        """Load the recent norms, which suit any ranks and any graph."""
        self.overflows.own = 0
        self.overflows.of_all = 0
        self._forget_calls()
        self._selections = Selections([set(members) for members in state["selections"]])
        self._spike_guards.clear()
        for selection, guard in deepcopy(state.get("spikes", {})).items():
            self._spike_guards[selection] = SpikeGuard(**guard)

    def load_sketches(self, state: dict[str, Any]) -> None:
        if "relay" in state and self._relay is not None:
            self._relay.load_state_dict(state)

    # --- a call of the script ---

    @torch.no_grad()
    def clip(self, parameters: list[Tensor], max_norm: float, now: Progress, wait: bool) -> Tensor:
        """Implement `Peers.clip_grad_norm_`, after `StepCalls.follow`."""
        gradients = [getattr(g, "_local_tensor", g) for p in parameters if (g := p.grad) is not None]
        if known := self.calls.known(parameters):
            estimate = Estimate(known.norm, returned=known.returned)
        else:
            is_first = self._calls.is_empty
            numbered, selection = self._identify(parameters, now)
            if is_first and not wait and max_norm < math.inf and (ahead := self._known_ahead(numbered, selection, now)):
                sketch = sketch_on(gradients[0].device, numbered)
                self._unsettled = Unsettled(gpus.Download(sketch), parameters, max_norm, selection, now, self._calls)
                norm = device_clipping.clip(gradients, sketch, max_norm, ahead)
                self._calls.mark(parameters)
                return norm
            estimate = self._estimate(parameters, numbered, selection, now, wait)
            self._overflows.count(estimate.is_own_finite, estimate.is_any_finite)

        # The factor leaves out an overflow, because the GradScaler of another rank would not skip a step with NaN.
        factor = max_norm / (estimate.norm + device_clipping.EPSILON)
        if factor < 1 and gradients:
            _scale(gradients, factor)
        self._calls.mark(parameters)
        self._calls.record(parameters, estimate.norm, estimate.returned, max_norm)
        device = torch.device("cpu")
        if parameters:
            device = tensors.local(parameters[0]).device
        return torch.full((), estimate.returned, device=device)

    @property
    def _waits_for_all(self) -> bool:
        return not (self._relays_sketches or self._team.experiment.transport.patience)

    def _identify(self, parameters: list[Tensor], now: Progress) -> tuple[list[tuple[int, Tensor]], int]:
        """Return each gradient with the number of its first entry, and the number of this list in `Selections`."""
        numbered = list(self._parameters.named.values())
        starts = self._own_starts
        if not self._parameters.owns_all(parameters):
            numbered += [p for member in self._job.members.values() for p in member.parameters.named.values()]
            numbered += parameters
            starts = _starts(numbered)
        listed = [starts[key] for key in map(id, parameters)]
        gradients = [(start, g) for start, p in zip(listed, parameters, strict=True) if (g := p.grad) is not None]
        if self._waits_for_all:
            return gradients, 0
        selection = self._selections.find(
            listed=set(listed),
            taken=self._calls.selections,
            have_gradients=(starts[id(p)] for p in numbered if p.grad is not None),
            of_one_optimizer=(starts[id(self._parameters.named[name])] for name in now.optimized),
        )
        self._calls.selections.append(selection)
        return gradients, selection

    def _estimate(
        self, parameters: list[Tensor], gradients: list[tuple[int, Tensor]], selection: int, now: Progress, wait: bool
    ) -> Estimate:
        if self._waits_for_all:
            own = _message(sketch_of(gradients))
            return Estimate.of(own, self._sum_with_all(own))
        estimate = self._estimate_of_agent(gradients, selection, now, wait, self._calls.has_seen(parameters))
        if not estimate.is_own_finite:
            if not self._overflows.has_scaler:  # It must see the overflow, and skips the step.
                # The other ranks make their step, so the script may make it too.
                torch._foreach_zero_([tensors.local(gradient) for _, gradient in gradients])
                self._report_drop(now)
            if self._relays_sketches and not estimate.needs_meeting:
                self.overflowed_alone = now.steps, self._job.meetings
        return estimate

    # --- on a GPU ---

    def _known_ahead(self, gradients: list[tuple[int, Tensor]], selection: int, now: Progress) -> Known | None:
        """Return what the GPU needs for the first call of a step, or None if that call may need a meeting or raise an error."""
        relay = self._relay
        is_calm = now.phase is Phase.TRAINING and not (self._overflows.has_scaler or self._overflows.own)
        if relay is None or self._team.siblings.size > 1 or not is_calm:
            return None
        if not device_clipping.can_clip([gradient for _, gradient in gradients]):
            return None
        guard = self._spike_guards[selection]
        with self._job.guarded():
            relay.settle_norms()
            others = self._hear(relay, selection)
            common = relay.norms[selection]
            if common.value is not None and common.step != now.steps:
                finite = sum(float(other[FINITE]) for other in others)
                return Known(others, finite, guard.spike(now.steps, relay.age * now.every), common.value)
        return None

    def settle(self) -> None:
        """Wait for the sketch of a call that the GPU has served, and take note of it as of any other call."""
        call, self._unsettled = self._unsettled, None
        if call is None:
            return
        estimate = self._estimate_with_earlier(_message(call.sketch.result()), call.selection, call.now)
        self._return_common_norm(estimate, call.selection, call.now, wait=False, is_repeated=False)
        self._overflows.count(estimate.is_own_finite, estimate.is_any_finite)
        call.calls.record(call.parameters, estimate.norm, estimate.returned, call.max_norm)
        if not estimate.is_own_finite:
            self._report_drop(call.now)
            if call.calls is self._calls:
                self.overflowed_alone = call.now.steps, self._job.meetings

    # --- the estimate ---

    def _sum_with_all(self, own: Array) -> Array:
        total = self._job.sum_sketches(own)
        ranks = self._job.world.size
        self._team.direct.sent += 2 * (ranks - 1) * own.nbytes // ranks
        return total

    def _estimate_of_agent(
        self, gradients: list[tuple[int, Tensor]], selection: int, now: Progress, wait: bool, is_repeated: bool
    ) -> Estimate:
        """Let the first rank of this agent estimate the norm.

        `selection` identifies the clipped parameters. `is_repeated` says that the step has clipped some of them before.
        """
        siblings = self._team.siblings
        estimate = Estimate()
        own = empty_message()
        if siblings.lane == 0:
            own = _message(sketch_of(gradients))
            estimate = self._estimate_with_earlier(own, selection, now)
            if self._relays_sketches:
                with self._job.guarded():
                    self._return_common_norm(estimate, selection, now, wait, is_repeated)
        estimate = Estimate(*siblings.ranks.all_gather(astuple(estimate))[0])
        if estimate.needs_meeting:
            current = self._estimate_in_meeting(own, selection)
            estimate.returned = current.returned
            estimate.is_any_finite = current.is_any_finite
            if estimate.uses_current:
                estimate.norm = current.norm
        return estimate

    def _return_common_norm(
        self, estimate: Estimate, selection: int, now: Progress, wait: bool, is_repeated: bool
    ) -> None:
        """Replace the returned norm by one that is equal on all ranks, or ask for a meeting. See `common_norms`.

        A rank whose own gradient is not finite keeps that result, so that its script can act in the bad step.
        """
        estimate.uses_current = wait
        if (relay := self._relay) is not None:
            relay.settle_norms()
            common = relay.norms[selection]
            common.count_call(now.steps)
            if is_repeated and common.streak <= 2 * relay.age * now.every:  # The sketches of this call have not spread.
                estimate.uses_current = True
            if estimate.is_own_finite:
                common.hear(relay.exchange, estimate.returned)
            if common.value is not None:
                if estimate.is_own_finite:
                    estimate.returned = common.value
                someone_may_return = now.phase is Phase.STARTING and not self._team.is_complete
                if common.calls <= common.usual_calls and not someone_may_return and not estimate.uses_current:
                    return
        estimate.needs_meeting = self._meeting.is_possible()

    def _estimate_in_meeting(self, own: Array, selection: int) -> Estimate:
        total = self._sum_with_all(own)
        current = Estimate.of(own, total)
        have_all_clipped = total[FINITE] + total[OVERFLOWED] == self._job.ranks.size
        if self._relay is not None and have_all_clipped:  # A rank in another collective call would not know the norm.
            common = self._relay.norms[selection]
            common.usual_calls = common.calls
            if total[OVERFLOWED]:
                common.settle(self._relay.exchange, None)
            else:
                common.settle(self._relay.exchange, current.norm)
        return current

    def _estimate_with_earlier(self, own: Array, selection: int, now: Progress) -> Estimate:
        """Combine this rank's message with earlier ones of the other ranks.

        The ranks draw their batches independently. So while the model changes slowly, an earlier batch of another rank gives
        this rank's factor the same distribution as the current one would. `spikes` handles sudden changes.
        """
        route: Relay | Letters | None = self._relay
        if not self._relays_sketches:
            route = Letters(self._job, self._team, self._number)
        own_norm = _norm_of_mean(own)
        if route is None:  # This rank is returning from a long pause.
            return Estimate.of(own, own)
        guard = self._spike_guards[selection]
        total = own.copy()
        with self._job.guarded():
            for others in self._hear(route, selection):
                total += others
        estimate = Estimate.of(own, total)
        if not estimate.is_own_finite:
            if isinstance(route, Letters):  # The others would keep the last finite sketch.
                route.offer(selection, empty_message())
            elif not self._overflows.own:  # One bad batch must not take this rank out of the others' next norms.
                for later in range(selection, len(self._selections.members)):
                    route.repeat(later)
            return estimate
        verdict = guard.judge(now.steps, own_norm, route.age * now.every)
        route.offer(_reports(selection), guard.report())
        if verdict.is_passed_on:
            route.offer(selection, own)
        else:
            route.repeat(selection)
        if verdict.is_common:
            estimate.norm = estimate.returned = max(estimate.norm, own_norm)
        return estimate

    def _hear(self, route: Relay | Letters, selection: int) -> list[Array]:
        """Return the other ranks' latest messages, and pass their reports to the `SpikeGuard`."""
        messages = route.of_others(selection)
        for report in route.of_others(_reports(selection)):
            self._spike_guards[selection].hear(report)
        return messages

    def _report_drop(self, now: Progress) -> None:
        overflows = self._overflows
        overflows.dropped += 1
        if overflows.dropped.bit_count() == 1 and self._team.siblings.lane == 0:
            log.warning(
                f"step {now.steps + 1}: the gradient of rank {self._job.world.rank} is not finite, so "
                f"clip_grad_norm_ has set it to zero ({overflows.dropped} so far)"
            )


def _scale(gradients: list[Tensor], factor: float) -> None:
    kinds = {(gradient.dtype, gradient.is_cpu) for gradient in gradients}
    if kinds == {(torch.float32, True)}:  # PyTorch would convert a number for each tensor.
        torch._foreach_mul_(gradients, torch.tensor(factor, dtype=torch.float32, device="cpu"))
    else:
        torch._foreach_mul_(gradients, factor)


def _reports(selection: int) -> int:
    """Return the number under which the reports on a selection travel. A negative one reaches only the neighbors."""
    return -1 - selection


def _starts(parameters: list[Tensor]) -> dict[int, int]:
    """Number all entries consecutively, and return the number of each parameter's first one, by the parameter's id."""
    by_id = dict(zip(map(id, parameters), parameters, strict=True))
    lengths = zip(map(Tensor.numel, by_id.values()), by_id.values(), strict=True)
    sizes = [length * (2 if p.dtype.is_complex else 1) for length, p in lengths]
    return dict(zip(by_id, accumulate(sizes, initial=0), strict=False))


def _message(sketch: Array) -> Array:
    message = empty_message()
    if np.isfinite(sketch).all():
        message[:LENGTH] = sketch
        message[FINITE] = 1
    else:
        message[OVERFLOWED] = 1
    return message


def _norm_of_mean(total: Array) -> float:
    return math.hypot(*total[:LENGTH].tolist()) / max(float(total[FINITE]), 1)


class Letters:
    """What clipping needs of a `Relay`, under `patience`: each rank writes to all, and reads the latest of each."""

    age = 2

    def __init__(self, job: Job, team: Team, number: int):
        self._team = team
        self._topic = "sketch", number
        self._others = [name for name in self._team.names if name != self._team.own_name]
        self._mailbox = job.mailbox()
        self._mailbox.advance()

    def offer(self, number: int, term: Array) -> None:
        for name in self._others:
            self._team.direct.sent += self._mailbox.send(name, (*self._topic, number), term)

    def repeat(self, number: int) -> None:
        """Do nothing, because the others keep the last letter."""

    def of_others(self, number: int) -> list[Array]:
        latest = [self._mailbox.peek(name, (*self._topic, number)) for name in self._others]
        return [letter.view(np.float32) for letter in latest if letter is not None]
