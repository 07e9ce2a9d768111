"""The dual variable λ of one parameter, and how it enters SGD and Adam.

These are equations (1) to (4) of `algorithms/lt_admm_cc_adamw.py`, computed by an unmodified optimizer. Before a step, λ is
added to the gradient. Before an exchange, the *gains* are computed, which are the step sizes of the dual update. Both
depend on the kind of optimizer, which has a `Rule` for them.
"""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import torch

from decentral.algorithms.inner_dual import SLOWEST_FALL
from decentral.kernels import primal_dual as passes
from decentral.neighborhood.ranks import Ranks
from decentral.state import Array
from decentral.torch import gpus, tensors, views
from decentral.torch.loop.model.parameters import Exchanged, Span
from decentral.torch.loop.optimizer import optimizers
from decentral.torch.loop.optimizer.optimizers import Handle, Moments
from decentral.torch.rows import AddressTable, Places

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
        steps: The number of steps, if `StepLengths` counts them.
    """

    travel: float = 0.0
    divisor: float = 0.0
    weight: float = 0.0
    missed: int = SILENT
    uneven: bool = False
    rested: int = 0
    steps: int = 0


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
        self.gain = parameter.zeros(parameter.blocks, torch.float32)
        self.factor = 0.0
        self.progress = Progress()
        self.reported = SILENT
        self.handle: Handle | None = None
        self.rule: Rule | None = None

    def tensors(self) -> dict[str, torch.Tensor]:
        return {"value": self.value, "mean_square": self.mean_square, **self.statistics}

    @cached_property
    def arrays(self) -> tuple[Array, Array]:
        """`value` and `mean_square`, for the kernels."""
        return tensors.as_array(self.value), tensors.as_array(self.mean_square)

    @cached_property
    def by_span(self) -> list[torch.Tensor]:
        """`value`, in the spans of the parameter."""
        return [self.value[span.entries] for span in self.parameter.spans]

    def statistic(self, name: str, size: int) -> torch.Tensor:
        """Return an entry of `statistics`, which starts as zeros."""
        if name not in self.statistics:
            self.statistics[name] = self.parameter.zeros(size)
        return self.statistics[name]

    def moments(self) -> Moments:
        return moments_of([self])[0]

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

    def shift(self, span: Span, change: torch.Tensor) -> None:
        """Add to a range of the dual variable, and of the optimizer's momentum buffer."""
        Shift([self], [span], [slice(0, span.size)], span.size).apply(change)

    def center(self, ranks: Ranks, counts: bool, share: float) -> None:
        """Subtract `share` times the sum of the dual variables of the ranks that pass `counts=True`.

        This call is COLLECTIVE.
        """
        for span in self.parameter.spans:
            value = self.value[span.entries]
            self.shift(span, (-share * tensors.total(value * counts, ranks)).to(value))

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


def moments_of(duals: Sequence[Dual | None]) -> list[Moments]:
    """Return the optimizer's state for each dual variable. Those of one parameter group are looked up together."""
    found = [Moments()] * len(duals)
    alike: dict[tuple[Rule, Handle, int], dict[int, torch.Tensor]] = defaultdict(dict)
    for k, dual in enumerate(duals):
        if dual and dual.handle and dual.rule and dual.parameter.key in dual.handle.group_numbers:
            alike[dual.rule, dual.handle, dual.handle.group_numbers[dual.parameter.key]][k] = dual.parameter.tensor
    for (rule, handle, _), parameters in alike.items():
        if handle.optimizer is not None:
            for k, moments in zip(parameters, rule.moments(handle, list(parameters.values())), strict=True):
                found[k] = moments
    return found


class Shift:
    """Adds a row of changes to ranges of dual variables, and also to the optimizers' momentum buffers, which include them.

    Args:
        spans, columns: Where each range lies in its dual variable, and in the row.
    """

    def __init__(self, duals: list[Dual], spans: list[Span], columns: list[slice], width: int):
        self._duals = duals
        self._values = [dual.value[span.entries] for dual, span in zip(duals, spans, strict=True)]
        self._homes = {value.device for value in self._values}
        self._ranges = [(dual.parameter, span) for dual, span in zip(duals, spans, strict=True)]
        self._columns = columns
        self._places = Places(columns, width)
        self._targets = views.Kept[tuple[list[torch.Tensor | None], AddressTable | None]]()

    def apply(self, row: torch.Tensor) -> None:
        if not self._duals:
            return
        every = moments_of(self._duals)
        firsts = [moments.first for moments in every]
        vectors, table = self._targets.get(firsts, lambda: self._find_targets(firsts, row), write=True)
        if table is not None:
            table.add(row, [1.0] * len(firsts) + [moments.carry for moments in every if moments.first is not None])
            return
        changes = self._places.split(row)
        if self._homes != {row.device}:
            changes = [change.to(value.device) for change, value in zip(changes, self._values, strict=True)]
        torch._foreach_add_(self._values, changes)
        _add(firsts, vectors, self._ranges, changes, [moments.carry for moments in every])

    def _find_targets(
        self, firsts: list[torch.Tensor | None], row: torch.Tensor
    ) -> tuple[list[torch.Tensor | None], AddressTable | None]:
        """Return the views of the momentum buffers, and the table of the dual variables followed by these views."""
        vectors = _vectors(firsts, self._ranges)
        viewed = {k: vector for k, vector in enumerate(vectors) if vector is not None}
        if not row.is_cpu or len(viewed) < sum(first is not None for first in firsts):
            return vectors, None
        columns = self._columns + [self._columns[k] for k in viewed]
        return vectors, AddressTable.suiting([*self._values, *viewed.values()], columns, row.dtype)


Ranges = list[tuple[Exchanged, Span]]


def _vectors(targets: Sequence[torch.Tensor | None], ranges: Ranges) -> list[torch.Tensor | None]:
    return [parameter.view(t, span) for t, (parameter, span) in zip(targets, ranges, strict=True)]


def _add(
    targets: Sequence[torch.Tensor | None],
    vectors: list[torch.Tensor | None],
    ranges: Ranges,
    terms: list[torch.Tensor],
    factors: list[float],
) -> None:
    """Add multiples of `terms` to ranges of the targets. Those that have `_vectors` share their launches."""
    alike: dict[float, dict[int, torch.Tensor]] = defaultdict(dict)
    for k, (t, vector) in enumerate(zip(targets, vectors, strict=True)):
        if vector is not None:
            alike[factors[k]][k] = vector
        elif t is not None:
            parameter, span = ranges[k]
            with tensors.piece(t, span.begin, span.end, parameter.order, write=True) as entries:
                entries.add_(terms[k].to(entries.device), alpha=factors[k])
    for factor, found in alike.items():
        torch._foreach_add_(list(found.values()), [terms[k] for k in found], alpha=factor)


class Rule:
    """How a dual variable enters one kind of optimizer, and which gain suits it.

    Attributes:
        caveat: What a user should know about this optimizer, which follows its name in a warning.
    """

    caveat = ""

    def accepts(self, optimizer: Any) -> bool:
        raise NotImplementedError

    def moments(self, handle: Handle, parameters: list[torch.Tensor]) -> list[Moments]:
        """Return what the method may know of the optimizer's state, for parameters of one group."""
        return [Moments()] * len(parameters)

    def before_step(self, duals: list[Dual], handle: Handle, ranks: int) -> None:
        """Add the dual variables of one parameter group to the gradients. `ranks` is the number of ranks that train."""
        add_to_gradients(duals, handle)

    def after_step(self, duals: list[Dual], handle: Handle) -> None:
        """Observe the step that followed `before_step`."""

    def write_gain(self, dual: Dual, span: Span, out: torch.Tensor) -> None:
        """Write `dual.factor` times P for each block of a range. P is the gradient that moves a weight by the learning rate."""
        out.fill_(dual.factor * dual.moments().scale)


def add_to_gradients(duals: list[Dual], handle: Handle) -> None:
    """Add the dual variables of one parameter group to the gradients, which become dense."""
    sign = handle.sign(duals[0].parameter.tensor)
    for dual in duals:
        p = dual.parameter.tensor
        p.grad = p.grad.to_dense()
    ranges = [(dual.parameter, span) for dual in duals for span in dual.parameter.spans]
    gradients = [parameter.tensor.grad for parameter, _ in ranges]
    values = [value for dual in duals for value in dual.by_span]
    _add(gradients, _vectors(gradients, ranges), ranges, values, [sign] * len(ranges))


class SGDRule(Rule):
    def accepts(self, optimizer: Any) -> bool:
        return isinstance(optimizer, torch.optim.SGD)

    def moments(self, handle: Handle, parameters: list[torch.Tensor]) -> list[Moments]:
        return handle.moments(parameters)


class AdamRule(Rule):
    """The first moment is shifted so that Adam computes (3).

    The gradient's deviation from its running mean is scaled by 1/√N as in (2), so that the second moment is about that
    of a gradient averaged over all ranks.
    """

    def accepts(self, optimizer: Any) -> bool:
        return optimizers.is_adam(optimizer)

    def moments(self, handle: Handle, parameters: list[torch.Tensor]) -> list[Moments]:
        return handle.moments(parameters)

    def before_step(self, duals: list[Dual], handle: Handle, ranks: int) -> None:
        optimizer = handle.optimizer
        first = duals[0].parameter
        group = handle.group_of(first.tensor)
        beta1, beta2 = map(handle.scalars.read, group["betas"])
        decay = optimizers.coupled_decay(optimizer, group, handle.scalars)
        duals = [dual for dual in duals if not dual.parameter.tensor.grad.is_sparse]  # Adam raises its own error.
        states = handle.states_of([dual.parameter.tensor for dual in duals])
        counts = [state.get("step", 0) for state in states]
        steps = handle.scalars.read_many(counts)
        if optimizers.is_stock(optimizer):
            handle.scalars.expect_step(counts)
        alike = defaultdict(list)
        for dual, state, step in zip(duals, states, steps, strict=True):
            dual.progress.weight = beta2 * dual.progress.weight + 1 - beta2
            moment = state.get("exp_avg") if beta1 else None
            if dual.parameter.size:
                alike[step, dual.parameter.gpu, dual.parameter.dtype, moment is None].append((dual, moment))
        for (step, gpu, *_), pairs in alike.items():
            unbias = 1 - beta1 ** (step + 1)
            with gpus.using(gpu):
                _correct(pairs, passes.Numbers(beta1, beta2, unbias, ranks**-0.5, handle.sign(first.tensor), decay))

    def write_gain(self, dual: Dual, span: Span, out: torch.Tensor) -> None:
        moments = dual.moments()
        if moments.second is None:
            out.zero_()
            return
        with dual.parameter.array(moments.second, span) as second:
            passes.gain(second, dual.arrays[1][span.blocks], tensors.as_array(out), None, *self.scales(dual, moments))

    def scales(self, dual: Dual, moments: Moments) -> tuple[float, float]:
        """Return the two numbers that `primal_dual.gain` takes."""
        return dual.factor * moments.scale, dual.factor / dual.progress.weight**0.5


def _correct(pairs: list[tuple[Dual, Any]], numbers: passes.Numbers) -> None:
    """Correct the gradients of these dual variables, which all have a first moment or all have None.

    Those that need no copy share one launch.
    """
    duals, moments = zip(*pairs, strict=True)
    parameters = [dual.parameter for dual in duals]
    layout = [one.order for one in parameters], parameters[0].dtype, parameters[0].home
    gradients = views.borrowed([one.tensor.grad for one in parameters], *layout)
    weights: list[Array | None] = [dual.arrays[0] for dual in duals]  # They are not read without a decay.
    if numbers.decay:
        weights = views.borrowed([one.tensor for one in parameters], *layout)
    firsts: list[Array | None] = [None] * len(duals)
    if moments[0] is not None:
        firsts = views.borrowed(moments, *layout)
    arrays: list[Array | None] = []
    for dual, moment, g, x, m in zip(duals, moments, gradients, weights, firsts, strict=True):
        if g is None or x is None or (m is None and moment is not None):
            _correct_through_copies(dual, moment, numbers)
        else:
            value, mean_square = dual.arrays
            arrays += [g, x, value, m, mean_square]
    if arrays:
        passes.correct_all(numbers, *arrays)


def _correct_through_copies(dual: Dual, moment: torch.Tensor | None, numbers: passes.Numbers) -> None:
    parameter = dual.parameter
    p = parameter.tensor
    values, mean_square = dual.arrays
    for span in parameter.spans:
        value = values[span.entries]
        with (
            parameter.array(p.grad, span, write=True) as g,
            parameter.array(p if numbers.decay else None, span) as x,
            parameter.array(moment, span, write=True) as m,
        ):
            passes.correct(g, x if numbers.decay else value, value, m, mean_square[span.blocks], *numbers)


STOCK_RULES = (AdamRule(), SGDRule())
