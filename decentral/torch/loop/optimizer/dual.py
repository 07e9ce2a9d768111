"""The dual variable λ of one parameter, and how it enters SGD and Adam.

These are equations (1) to (4) of `algorithms/lt_admm_cc_adamw.py`, computed by an unmodified optimizer. Before a step, λ is
added to the gradient. Before an exchange, the *gains* are computed, which are the step sizes of the dual update. Both
depend on the kind of optimizer, which has a `Rule` for them.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import torch

from decentral.algorithms.inner_dual import SLOWEST_FALL
from decentral.kernels import primal_dual as passes
from decentral.neighborhood.ranks import Ranks
from decentral.torch import tensors
from decentral.torch.loop.optimizer import optimizers
from decentral.torch.loop.optimizer.optimizers import Handle, Moments
from decentral.torch.loop.parameters import Exchanged, Span

SILENT, UNEVEN = -1, -2
"""These values replace a count of missing gradients.

`SILENT` means that the optimizer has not stepped since the last exchange, and `UNEVEN` that the parameter has had
gradients on some ranks only.
"""


@dataclass
class Progress:
    """The statistics of an optimizer's steps that one dual variable needs for its next update.

    Attributes:
        travel: The sum of the learning rates of the steps since the last exchange.
        divisor: The divisor of the last gain. It follows `travel`, but falls no faster than `SLOWEST_FALL` allows.
        weight: The bias correction of the moving average of squared gradients, that is, the sum of its weights.
        missed: The number of steps since the last exchange in which the parameter had no gradient. It is `SILENT` if there was no step.
        uneven: Whether the parameter has had a gradient on some ranks only, as an expert or a task head may. If so, a
            missing gradient counts as zero. If not, the optimizer skips a parameter without a gradient. Both cases
            match all-reduce training.
        rested: The number of exchanges in a row before which `travel` was 0.
    """

    travel: float = 0.0
    divisor: float = 0.0
    weight: float = 0.0
    missed: int = SILENT
    uneven: bool = False
    rested: int = 0


class Dual:
    """The dual variable λ of one parameter in one optimizer.

    λ is added to the gradient to cancel the bias of this rank's data. A block is a run of 256 consecutive entries.

    Attributes:
        value: The entries of λ as a flat vector. With LT-ADMM-CC it includes the penalty p.
        mean_square: The moving average of the squared gradient, with one number per block.
        statistics: Further moving averages that the `rule` keeps, by name.
        gain: The last gain of each block, in float32.
        factor: The factor on P in the gains of the current exchange. It is 0 if the optimizer is not stepping.
        reported: The number of steps without a gradient that was sent to the neighbors in the last exchange, or one of
            the codes `SILENT` and `UNEVEN`.
        handle: A weak reference to the optimizer, or None until the optimizer is known.
        rule: The rule for that optimizer.
    """

    def __init__(self, parameter: Exchanged):
        self.parameter = parameter
        self.value = parameter.zeros(parameter.size)
        self.mean_square = parameter.zeros(parameter.blocks)
        self.statistics: dict[str, torch.Tensor] = {}
        self.gain = parameter.single_zeros(parameter.blocks)
        self.factor = 0.0
        self.progress = Progress()
        self.reported = SILENT
        self.handle: Handle | None = None
        self.rule: Rule | None = None

    def tensors(self) -> dict[str, torch.Tensor]:
        return {"value": self.value, "mean_square": self.mean_square, **self.statistics}

    def statistic(self, name: str, size: int) -> torch.Tensor:
        """Return an entry of `statistics`, which starts as zeros."""
        if name not in self.statistics:
            self.statistics[name] = self.parameter.zeros(size)
        return self.statistics[name]

    def moments(self) -> Moments:
        if self.handle is None or self.rule is None or not self.handle.holds(self.parameter.tensor):
            return Moments()
        return self.rule.moments(self.handle, self.parameter.tensor)

    def end_round(self, gain_factor: float, parts: int = 1) -> None:
        """Compute `factor` and `reported` for an exchange, and reset the counters of optimizer steps.

        The factor is 0 unless the optimizer has stepped since the current one of the `parts` was last exchanged.
        """
        progress = self.progress
        if progress.travel:
            progress.divisor = max(progress.travel, SLOWEST_FALL ** (1 / parts) * progress.divisor)
            progress.rested = 0
        else:
            progress.rested += 1
        self.factor = 0.0
        if progress.divisor and progress.rested < parts:
            self.factor = gain_factor / (parts * progress.divisor)
        self.reported = UNEVEN if progress.uneven else progress.missed
        progress.travel = 0.0
        progress.missed = SILENT

    def gain_of(self, span: Span) -> torch.Tensor:
        """Compute and return the gains of a range, after `end_round`."""
        gain = self.gain[span.blocks]
        if self.factor and self.rule is not None:
            self.rule.write_gain(self, span, gain)
        else:
            gain.zero_()
        return gain

    def close_round(self, gain_factor: float) -> None:
        """End the round, and compute the gains of all blocks."""
        self.end_round(gain_factor)
        for span in self.parameter.spans:
            self.gain_of(span)

    def compare(self, reported: int, own: int) -> None:
        """Compare a neighbor's count of missing gradients with this rank's, and set `Progress.uneven` if they differ."""
        differs = reported != own and SILENT not in (reported, own)
        self.progress.uneven |= reported == UNEVEN or differs

    def center(self, ranks: Ranks, counts: bool, share: float) -> None:
        """Subtract `share` times the sum of the dual variables of the ranks that pass `counts=True`.

        This call is COLLECTIVE.
        """
        for span in self.parameter.spans:
            value = self.value[span.entries]
            self.shift(span, (-share * tensors.total(value * counts, ranks)).to(value))

    def shift(self, span: Span, change: torch.Tensor) -> None:
        """Add `change` to a range of the dual variable, and also to the optimizer's momentum buffer, which includes it."""
        self.value[span.entries].add_(change.to(self.value.device))
        moments = self.moments()
        if moments.first is not None:
            with tensors.piece(moments.first, span.begin, span.end, self.parameter.order, write=True) as m:
                m.add_(change.to(m.device), alpha=moments.carry)

    def state_dict(self) -> dict[str, Any]:
        return self.tensors() | {"order": self.parameter.order, "progress": dict(vars(self.progress))}

    @classmethod
    def restored(cls, parameter: Exchanged, saved: dict[str, Any]) -> Dual:
        """Return the dual variable of a `state_dict`, or raise ValueError if that has another memory format."""
        if saved["order"] != parameter.order:
            raise ValueError("another memory format")
        dual = cls(parameter)
        dual.progress = Progress(**saved["progress"])
        dual.value.copy_(saved["value"])
        dual.mean_square.copy_(saved["mean_square"])
        for name in sorted(saved.keys() - dual.state_dict().keys()):
            dual.statistic(name, len(saved[name])).copy_(saved[name])
        return dual


class Rule:
    """How a dual variable enters one kind of optimizer, and which gain suits it.

    Attributes:
        caveat: What a user should know about this optimizer, which follows its name in a warning.
    """

    caveat = ""

    def accepts(self, optimizer: Any) -> bool:
        raise NotImplementedError

    def moments(self, handle: Handle, p: torch.Tensor) -> Moments:
        """Return what the method may know of the optimizer's state."""
        return Moments()

    def before_step(self, dual: Dual, handle: Handle, ranks: int) -> None:
        """Add the dual variable to the parameter's gradient. `ranks` is the number of ranks that train."""
        add_to_gradient(dual, handle)

    def after_step(self, dual: Dual, handle: Handle) -> None:
        """Observe the step that followed `before_step`."""

    def write_gain(self, dual: Dual, span: Span, out: torch.Tensor) -> None:
        """Write `dual.factor` times P for each block of a range. P is the gradient that moves a weight by the learning rate."""
        out.fill_(dual.factor * dual.moments().scale)


def add_to_gradient(dual: Dual, handle: Handle) -> None:
    """Add a dual variable to its parameter's gradient, which becomes dense."""
    parameter = dual.parameter
    p = parameter.tensor
    p.grad = p.grad.to_dense()
    for span in parameter.spans:
        with tensors.piece(p.grad, span.begin, span.end, parameter.order, None, True, parameter.home) as g:
            g.add_(dual.value[span.entries], alpha=handle.sign(p))


class SGDRule(Rule):
    def accepts(self, optimizer: Any) -> bool:
        return isinstance(optimizer, torch.optim.SGD)

    def moments(self, handle: Handle, p: torch.Tensor) -> Moments:
        return handle.moments(p)


class AdamRule(Rule):
    """The first moment is shifted so that Adam computes (3).

    The gradient's deviation from its running mean is scaled by 1/√N as in (2), so that the second moment is about that
    of a gradient averaged over all ranks.
    """

    def accepts(self, optimizer: Any) -> bool:
        return optimizers.is_adam(optimizer)

    def moments(self, handle: Handle, p: torch.Tensor) -> Moments:
        return handle.moments(p)

    def before_step(self, dual: Dual, handle: Handle, ranks: int) -> None:
        parameter = dual.parameter
        p = parameter.tensor
        if p.grad.is_sparse:  # Adam raises its own error
            return
        adam = optimizers.adam_settings(handle.optimizer, handle.group_of(p), p, handle.scalars)
        dual.progress.weight = adam.beta2 * dual.progress.weight + 1 - adam.beta2
        values = tensors.as_array(dual.value)
        mean_square = tensors.as_array(dual.mean_square)
        numbers = adam.beta1, adam.beta2, adam.unbias, ranks**-0.5, handle.sign(p), adam.decay
        for span in parameter.spans_for(p.grad, adam.first_moment):
            value = values[span.entries]
            with (
                parameter.array(p.grad, span, write=True) as g,
                parameter.array(p if adam.decay else None, span) as x,
                parameter.array(adam.first_moment, span, write=True) as m,
            ):
                passes.correct(g, x if adam.decay else value, value, m, mean_square[span.blocks], *numbers)

    def write_gain(self, dual: Dual, span: Span, out: torch.Tensor) -> None:
        moments = dual.moments()
        if moments.second is None:
            out.zero_()
            return
        scales = dual.factor * moments.scale, dual.factor / dual.progress.weight**0.5
        with dual.parameter.array(moments.second, span) as second:
            passes.gain(second, tensors.as_array(dual.mean_square[span.blocks]), tensors.as_array(out), *scales)


STOCK_RULES = (AdamRule(), SGDRule())
