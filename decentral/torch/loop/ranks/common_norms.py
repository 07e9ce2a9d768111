"""The norm that clipping returns with `parts`. Scripts branch on it, so it must be equal on all ranks.

Each rank has its own estimate. The `Relay` spreads the largest, which is returned once it must have reached all ranks.
No such norm exists in the first step, and none arrives while a script skips its steps. The ranks then meet, and compute
the current norm.
"""

from dataclasses import dataclass, field

from decentral.torch.loop.ranks.inquiry import NO, Inquiry, Occasion
from decentral.torch.loop.ranks.job import Job

YES = 1


@dataclass
class CommonNorm:
    """What a rank knows about one set of clipped parameters. It is saved in checkpoints.

    Attributes:
        value: The norm to return, or None if there is none yet.
        exchange: The exchange that followed the step of `value`.
        travelling: The largest estimates so far of later steps, by their exchange.
        step, calls: The step of the last call, and the number of calls in it.
        usual_calls: Further calls mean that the script has skipped its step. Some scripts clip several times in each.
        streak: The number of steps in a row that have made a call.
    """

    value: float | None = None
    exchange: int = -1
    travelling: dict[int, float] = field(default_factory=dict)
    step: int = -1
    calls: int = 1
    usual_calls: int = 1
    streak: int = 0

    def hear(self, exchange: int, estimate: float) -> None:
        if exchange > self.exchange:
            self.travelling[exchange] = max(estimate, self.travelling.get(exchange, 0.0))

    def settle(self, exchange: int, value: float | None) -> None:
        """Return this value from now on, and forget the estimates up to that exchange."""
        self.value = value
        self.exchange = exchange
        self.travelling = {later: estimate for later, estimate in self.travelling.items() if later > exchange}

    def count_call(self, step: int) -> None:
        if step != self.step:
            self.usual_calls = min(self.usual_calls, self.calls)
            self.streak = self.streak + 1 if step == self.step + 1 else 1
            self.step = step
            self.calls = 0
        self.calls += 1


class Meeting:
    """Finds out whether all ranks can take part in `Job.sum_sketches`: each wants to, or waits in a collective call."""

    def __init__(self, job: Job, number: int):
        self._job = job
        self._inquiry = Inquiry(job, ("norm", number), "in clip_grad_norm_(), which all ranks must call,")
        self._refused: set[Occasion] = set()

    def _occasion(self) -> Occasion:
        """The first numbers identify the last collective call, and the last one counts the steps."""
        job = self._job
        return job.joined, job.ranks.size, job.meetings, sum(member.steps for member in job.members.values())

    def is_possible(self) -> bool:
        job = self._job
        others = [name for rank, name in enumerate(job.ranks.names) if rank != job.ranks.rank]
        own = YES
        if self._occasion() in self._refused:
            own = NO
        return bool(self._inquiry.ask(self._occasion(), own, others, lambda: job.awaited() is not None))

    def answer(self, is_stepping: bool) -> None:
        self._inquiry.answer(lambda asked: self._answer_to(asked, is_stepping))

    def _answer_to(self, asked: Occasion, is_stepping: bool) -> int | None:
        own = self._occasion()
        if asked[:-1] != own[:-1]:
            return None
        if asked < own:
            return NO
        if is_stepping:
            self._refused.add(asked)
            return NO
        if self._job.current_call:
            return YES
        return None
