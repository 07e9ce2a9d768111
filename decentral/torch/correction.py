"""This module corrects for heterogeneous data by adding a dual variable λ to a standard PyTorch optimizer.

It implements equations (1) to (4) of `algorithms/primal_dual.py`. Before a step, λ is added to the gradient g, and Adam's
first moment m is shifted so that the unmodified optimizer computes (3). Before an exchange, the *gains* are computed,
which are the step sizes of the dual update, one per block of 256 entries. The update itself is made by an engine, which
must keep the sum of λ over the ranks at zero.

A parameter has one dual variable for each optimizer that steps it, because each optimizer's gradient has a scale of its own.

Muon gets g + λ as its gradient, so its momentum is M = m + λ. The length of its step does not depend on M. Its gain uses
the following P in place of (4), with means over a block and running means over the steps:

    P = min(√max(M² − n, 0.01 M²), √g²) / u          n = (1 − β)/2 · (g + λ − M)²

Here β is Muon's momentum factor, u is the root mean square of a step divided by the learning rate, and n is the part of M²
that is due to gradient noise. Without n, λ accumulates noise, which the orthogonalization amplifies in the
weak directions of M.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from typing import Any

import torch

from decentral.kernels import primal_dual as passes
from decentral.neighborhood.ranks import Ranks
from decentral.torch import optimizers, tensors
from decentral.torch.optimizers import Handle
from decentral.torch.parameters import Exchanged, Span

SILENT, UNEVEN = -1, -2
"""These values replace a count of missing gradients.

`SILENT` means that the optimizer has not stepped since the last exchange, and `UNEVEN` that the parameter has had
gradients on some ranks only.
"""
SLOWEST_FALL = 0.95
"""The sum of learning rates that divides the dual step size shrinks by at most this factor per exchange.

When the learning rate decays, the differences between the ranks' models need some exchanges to shrink too. Without this
limit the dual variable would grow large near a learning rate of 0, and ruin a warm restart.
"""
MUON_MEMORY = 0.95
"""This is the decay factor of the exponential moving averages that are kept for the Muon optimizer."""
LEAST_SIGNAL = 0.01
"""At least this fraction of Muon's squared momentum is treated as signal, however large the estimated noise is."""
UNCLAIMED = ""
"""This label marks a dual variable from a checkpoint of format 2, which does not name its optimizer.

The first optimizer that updates the parameter takes it over.
"""


@dataclass
class Progress:
    """The statistics of an optimizer's steps that one dual variable needs for its next update.

    Attributes:
        travel: The sum of the learning rates of the steps since the last exchange.
        divisor: The divisor of the last dual step size. It follows `travel`, but falls no faster than `SLOWEST_FALL` allows.
        weight: The bias correction of the moving average of squared gradients, that is, the sum of its weights.
        missed: The number of steps since the last exchange in which the parameter had no gradient. It is `SILENT` if there was no step.
        uneven: Whether the parameter has had a gradient on some ranks only, as an expert or a task head may. If so, a
            missing gradient counts as zero. If not, the optimizer skips a parameter without a gradient. Both cases
            match all-reduce training.
    """

    travel: float = 0.0
    divisor: float = 0.0
    weight: float = 0.0
    missed: int = SILENT
    uneven: bool = False


class Dual:
    """The dual variable λ of one parameter in one optimizer.

    λ is added to the gradient to cancel the bias of this rank's data. A block is a run of 256 consecutive entries.

    Attributes:
        value: The entries of λ as a flat vector.
        mean_square: The moving average of the squared gradient, with one number per block.
        scatter: For Muon, the moving average of the squared difference between the corrected gradient and the momentum,
            with one number per block.
        increment: The last change of λ in reduced precision for LT-ADMM-CC, or None for other methods.
        gain: The step size of the dual update in the last exchange, with one float32 per block.
        reported: The number of steps without a gradient that was sent to the neighbors in the last exchange, or one of
            the codes `SILENT` and `UNEVEN`.
        handle: A weak reference to the optimizer, or None until the optimizer is known.
    """

    def __init__(self, parameter: Exchanged, with_increment: bool):
        self.parameter = parameter
        self.value = parameter.zeros(parameter.size)
        self.mean_square = parameter.zeros(parameter.blocks)
        self.scatter: torch.Tensor | None = None
        self.increment = parameter.half_zeros(parameter.size) if with_increment else None
        self.gain = parameter.single_zeros(parameter.blocks)
        self.progress = Progress()
        self.reported = SILENT
        self.handle: Handle | None = None

    def tensors(self) -> dict[str, torch.Tensor]:
        every = {
            "value": self.value,
            "mean_square": self.mean_square,
            "scatter": self.scatter,
            "increment": self.increment,
        }
        return {name: t for name, t in every.items() if t is not None}

    def moments(self) -> optimizers.Moments:
        return optimizers.Moments() if self.handle is None else self.handle.moments(self.parameter.tensor)

    def add_to_gradient(self, handle: Handle, ranks: int) -> None:
        """Add the dual variable to the parameter's gradient, so that the optimizer's own step is the primal-dual step.

        `handle` refers to that optimizer. For Adam, the gradient's deviation from its running mean is also scaled by 1/√`ranks`,
        so that the second moment is about that of a gradient averaged over all ranks. `algorithms/primal_dual.py` has the equations.
        """
        parameter, p = self.parameter, self.parameter.tensor
        optimizer, group = handle.optimizer, handle.group_of(p)
        sign = -1.0 if group.get("maximize") else 1.0
        self.progress.travel += handle.scalars.read(group["lr"])
        if optimizers.is_muon(optimizer):
            self._add_for_muon()
            return
        if not optimizers.is_adam(optimizer):
            p.grad = p.grad.to_dense()  # the dual variable is dense
            for span in parameter.spans:
                with tensors.piece(p.grad, span.begin, span.end, parameter.order, None, True, parameter.home) as g:
                    g.add_(self.value[span.entries], alpha=sign)
            return
        if p.grad.is_sparse:  # Adam raises its own error
            return
        adam = optimizers.adam_settings(optimizer, group, p, handle.scalars)
        self.progress.weight = adam.beta2 * self.progress.weight + 1 - adam.beta2
        value, mean_square = tensors.as_array(self.value), tensors.as_array(self.mean_square)
        numbers = adam.beta1, adam.beta2, adam.unbias, ranks**-0.5, sign, adam.decay
        for span in parameter.spans:
            dual = value[span.entries]
            with (
                parameter.array(p.grad, span, write=True) as g,
                parameter.array(p if adam.decay else None, span) as x,
                parameter.array(adam.first_moment, span, write=True) as m,
            ):
                passes.correct(g, x if adam.decay else dual, dual, m, mean_square[span.blocks], *numbers)

    def _add_for_muon(self) -> None:
        """Add the dual variable to Muon's gradient, and update the moving averages of the squared gradient and its noise."""
        parameter, gradient, momentum = self.parameter, self.parameter.tensor.grad, self.moments().first
        if gradient.is_sparse:  # Muon raises its own error
            return
        if self.scatter is None:
            self.scatter = parameter.zeros(parameter.blocks)
        self.progress.weight = MUON_MEMORY * self.progress.weight + 1 - MUON_MEMORY
        for span in parameter.spans:
            with self._piece(gradient, span, write=True) as g:
                self.mean_square[span.blocks].lerp_(_mean_squares(g), 1 - MUON_MEMORY)
                g += self.value[span.entries]
                with self._piece(momentum, span) if momentum is not None else nullcontext(0.0) as m:
                    self.scatter[span.blocks].lerp_(_mean_squares(g - m), 1 - MUON_MEMORY)

    def _piece(self, t: torch.Tensor, span: Span, write: bool = False) -> AbstractContextManager[torch.Tensor]:
        parameter = self.parameter
        return tensors.piece(t, span.begin, span.end, parameter.order, parameter.dtype, write, parameter.home)

    def _set_muon_gain(self, momentum: torch.Tensor, beta: float, factor: float) -> None:
        if self.scatter is None:  # no step has been corrected yet
            self.gain.zero_()
            return
        noise = self.scatter * ((1 - beta) / 2 / self.progress.weight)
        limit = self.mean_square / self.progress.weight
        for span in self.parameter.spans:
            with self._piece(momentum, span) as m:
                square = _mean_squares(m)
            signal = torch.maximum(square - noise[span.blocks], LEAST_SIGNAL * square)
            self.gain[span.blocks] = factor * torch.minimum(signal, limit[span.blocks]).sqrt()

    def close_round(self, dual_step: float) -> None:
        """Compute `gain`, the step size of the next dual update, and reset the counters of optimizer steps.

        It uses equations (4) and (5) of `algorithms/primal_dual.py`. The gain is 0 if the optimizer has not stepped
        since the last exchange.
        """
        progress, moments = self.progress, self.moments()
        factor = 0.0
        if progress.travel:
            progress.divisor = max(progress.travel, SLOWEST_FALL * progress.divisor)
            factor = dual_step / progress.divisor
        self.reported = UNEVEN if progress.uneven else progress.missed
        progress.travel, progress.missed = 0.0, SILENT
        if factor and moments.first is not None and moments.muon_beta is not None:
            self._set_muon_gain(moments.first, moments.muon_beta, factor * moments.scale)
            return
        if not factor or moments.second is None:
            self.gain.fill_(factor * moments.scale)
            return
        gain, mean_square = tensors.as_array(self.gain), tensors.as_array(self.mean_square)
        scales = factor * moments.scale, factor / progress.weight**0.5
        for span in self.parameter.spans:
            with self.parameter.array(moments.second, span) as second:
                passes.gain(second, mean_square[span.blocks], gain[span.blocks], *scales)

    def compare(self, reported: int) -> None:
        """Compare a neighbor's count of missing gradients with this rank's, and set `Progress.uneven` if they differ."""
        differs = reported != self.reported and SILENT not in (reported, self.reported)
        self.progress.uneven |= reported == UNEVEN or differs

    def center(self, ranks: Ranks, counts: bool, share: float) -> None:
        """Subtract `share` times the sum of the dual variables of the ranks that pass `counts=True`.

        This call is COLLECTIVE.
        """
        if self.increment is not None and counts:  # Otherwise only some ranks would undo the increment.
            self.increment.zero_()
        for span in self.parameter.spans:
            value = self.value[span.entries]
            self.shift(span, (-share * tensors.total(value * counts, ranks)).to(value))

    def shift(self, span: Span, change: torch.Tensor) -> None:
        """Add `change` to a range of the dual variable, and also to the optimizer's momentum buffer, which includes it."""
        self.value[span.entries] += change
        moments = self.moments()
        if moments.first is not None:
            with tensors.piece(moments.first, span.begin, span.end, self.parameter.order, write=True) as m:
                m += moments.carry * change.to(m.device)


class Correction:
    """The dual variables of one model on this rank, which are added to the gradients before each step.

    Attributes:
        duals: The dual variables, indexed by the parameter's name and then by the optimizer's label.
    """

    def __init__(self) -> None:
        self.duals: dict[str, dict[str, Dual]] = {}
        self._parameters: dict[int, Exchanged] = {}
        self._ranks = 1
        self._with_increment = False
        self._replaced: list[tuple[torch.Tensor, torch.Tensor | None]] = []  # parameters, and their own gradients
        self._stepping: Handle | None = None

    def track(self, parameters: Iterable[Exchanged], ranks: int, with_increment: bool = False) -> None:
        """Select the parameters whose gradients are corrected, and set the number of ranks that take part in the exchanges.

        An engine calls this when it starts. With `with_increment`, new dual variables also store their last change, for LT-ADMM-CC.
        """
        self._parameters = {id(one.tensor): one for one in parameters}
        self._ranks = ranks
        self._with_increment = with_increment
        earlier = self.duals
        self.duals = {one.name: earlier.get(one.name, {}) for one in self._parameters.values()}
        for one in self._parameters.values():
            for label, dual in list(self.duals[one.name].items()):
                if (dual.parameter.dtype, dual.parameter.home) != (one.dtype, one.home):  # the model was moved
                    self.duals[one.name][label] = _restored(one, _state_of(dual))

    @property
    def parameters(self) -> list[Exchanged]:
        """Return the parameters whose gradients are corrected, in the same order on all ranks."""
        return list(self._parameters.values())

    @property
    def is_shared(self) -> bool:
        """Return whether any parameter is updated by several optimizers, and so has several dual variables."""
        return any(len(duals) > 1 for duals in self.duals.values())

    def all(self) -> Iterator[tuple[str, Dual]]:
        """Yield each dual variable with the label of its optimizer."""
        for duals in self.duals.values():
            yield from duals.items()

    def adopt(self, handle: Handle) -> list[Dual]:
        """Return the dual variables of an optimizer's parameters, and create any that are missing.

        The list is empty on a single rank, and for an unsupported optimizer.
        """
        if self._ranks == 1 or not optimizers.is_corrected(handle.optimizer, self._with_increment):
            return []
        adopted = []
        for key in handle.read_groups():
            if key in self._parameters:
                adopted.append(self._dual(self._parameters[key], handle.label))
                adopted[-1].handle = handle
        return adopted

    def _dual(self, parameter: Exchanged, label: str) -> Dual:
        duals = self.duals[parameter.name]
        if label not in duals:
            duals[label] = duals.pop(UNCLAIMED) if UNCLAIMED in duals else Dual(parameter, self._with_increment)
        return duals[label]

    def before_step(self, handle: Handle) -> None:
        """Add the dual variables to the gradients that an optimizer is about to use."""
        duals = self.adopt(handle)
        self._stepping = handle
        if not duals or not optimizers.unscale(handle.optimizer, handle.scalars):
            return
        shared = tensors.overlapping(one.tensor.grad for one in self._parameters.values())
        for dual in duals:
            p = dual.parameter.tensor
            dual.progress.missed = max(dual.progress.missed, 0) + (p.grad is None)
            if p.grad is None:
                if not (dual.progress.uneven and p.requires_grad):
                    continue
                self._replace_gradient(p, torch.zeros_like(p))
            elif id(p.grad) in shared or len(self.duals[dual.parameter.name]) > 1:
                self._replace_gradient(p, p.grad.clone())  # another parameter or optimizer will read it
            dual.add_to_gradient(handle, self._ranks)

    def _replace_gradient(self, p: torch.Tensor, gradient: torch.Tensor) -> None:
        self._replaced.append((p, p.grad))
        p.grad = gradient

    def after_step(self) -> None:
        if self._stepping is not None:
            self._stepping.scalars.forget()
        while self._replaced:
            p, gradient = self._replaced.pop()
            p.grad = gradient

    def center(
        self, ranks: Ranks, parameters: dict[str, Exchanged], handles: dict[str, Handle], stays: bool, was_member: bool
    ) -> None:
        """Shift the dual variables so that they sum to zero over the ranks that pass `stays=True`. This call is COLLECTIVE.

        A rank that stops training keeps its dual variables. The others compensate for them, and undo that when the rank
        returns. `was_member` tells whether this rank has taken part in the exchanges until now.
        """
        own = {(dual.parameter.name, label) for label, dual in self.all()}
        every = ranks.all_gather((own, stays, was_member))
        someone_remains = any(staying and member for _, staying, member in every)
        movers = sum(staying and (member or not someone_remains) for _, staying, member in every)
        labels = {label for keys, _, _ in every for _, label in keys}
        moves = stays and (was_member or not someone_remains)
        for handle in handles.values():
            if handle.label in labels and handle.optimizer is not None:
                handle.read_groups()
        for name, label in sorted(set().union(*(keys for keys, _, _ in every))):
            duals = self.duals.setdefault(name, {})
            if label not in duals:
                duals[label] = Dual(parameters[name], self._with_increment)
            duals[label].handle = handles.get(label)  # a loaded dual has none on a rank without neighbors
            duals[label].center(ranks, counts=stays, share=moves / movers)

    def reset(self, in_momentum: bool = True) -> None:
        """Set the dual variables to zero.

        If `in_momentum` is true, also subtract them from the optimizers' momentum buffers.
        """
        for _, dual in self.all():
            for span in dual.parameter.spans if in_momentum else ():
                dual.shift(span, -dual.value[span.entries])
            dual.value.zero_()
            if dual.handle is not None and not in_momentum:  # the step counts were replaced too
                dual.handle.scalars.forget()

    def nbytes(self) -> int:
        return sum(t.nbytes for _, dual in self.all() for t in (dual.gain, *dual.tensors().values()))

    def state_dict(self) -> dict[str, Any]:
        """Return the dual variables. Their tensors are not copied."""
        return {name: {label: _state_of(dual) for label, dual in duals.items()} for name, duals in self.duals.items()}

    def load_state_dict(self, state: dict[str, Any], parameters: dict[str, Exchanged]) -> None:
        """Replace the dual variables with saved ones, or raise ValueError or RuntimeError if they were saved in another memory format."""
        self.duals = {}
        for name, duals in state.items():
            self.duals[name] = {label: _restored(parameters[name], saved) for label, saved in duals.items()}


def _mean_squares(v: torch.Tensor) -> torch.Tensor:
    """Return the mean square of each block of a vector. The last block may be shorter."""
    missing = -len(v) % passes.BLOCK
    means = torch.nn.functional.pad(v.square(), (0, missing)).view(-1, passes.BLOCK).mean(dim=1)
    means[-1] *= passes.BLOCK / (passes.BLOCK - missing)
    return means


def _state_of(dual: Dual) -> dict[str, Any]:
    return dual.tensors() | {"order": dual.parameter.order, "progress": dict(vars(dual.progress))}


def _restored(parameter: Exchanged, saved: dict[str, Any]) -> Dual:
    if saved["order"] != parameter.order:
        raise ValueError("another memory format")
    dual = Dual(parameter, with_increment="increment" in saved)
    dual.progress = Progress(**saved["progress"])
    dual.value.copy_(saved["value"])
    dual.mean_square.copy_(saved["mean_square"])
    if "scatter" in saved:
        dual.scatter = parameter.zeros(parameter.blocks).copy_(saved["scatter"])
    if dual.increment is not None and dual.increment.dtype == saved["increment"].dtype:
        dual.increment.copy_(saved["increment"])
    return dual
