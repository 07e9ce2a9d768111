"""This engine runs any method of `decentral.algorithms` in a user-defined training loop.

It copies the parameters to and from one flat vector. Without an optimizer, the method receives the gradients. With one,
it receives the *displacement* in their place: the parameters before the optimizer's steps minus those after them.
"""

import math
import weakref
from collections.abc import Iterator
from contextlib import AbstractContextManager
from typing import Any

import numpy as np
import torch

from decentral import logs
from decentral.errors import DivergedError
from decentral.host import keep_freed_memory
from decentral.loop import Setup
from decentral.networks.tensors import layers_of, tensor_of
from decentral.state import Array
from decentral.torch import gpus, tensors
from decentral.torch.loop.choice import defaults_migration
from decentral.torch.loop.engines.base import Engine
from decentral.torch.loop.engines.coroutine import Rounds
from decentral.torch.loop.model.parameters import Exchanged, check_sizes
from decentral.torch.loop.model.shadow import Shadow
from decentral.torch.loop.optimizer.correction import Correction
from decentral.torch.loop.ranks.team import Team

log = logs.Logger(__name__)


class ParameterShapes:
    """The layout of the model's parameters in one flat vector, which an optimization method reads as `oracle.problem`.

    Attributes:
        d: The number of entries of the flat vector.
        layers: For each layer, a list with the slice of that vector and the shape of each of its parameters.
    """

    def __init__(self, parameters: dict[str, Exchanged]):
        shapes = {name: tensors.real(one.tensor).shape for name, one in parameters.items()}
        self.d = sum(shape.numel() for shape in shapes.values())
        self.layers = layers_of(shapes)

    def constants(self) -> tuple[Array, Array, Array]:
        """Return NaN for the smoothness, strong convexity and per-sample smoothness constants of the loss, which are unknown."""
        unknown = np.full(1, np.nan)
        return unknown, unknown, unknown


class FlatEngine(Engine):
    """An `Engine` that runs a method of `decentral.run` on a flat vector of all parameters, and blocks in each exchange.

    Attributes:
        origin: The offset that is added to the method's iterate to obtain the parameters. It holds the initial
            parameters if there is an optimizer and the method does not make the model sparse, and is zero otherwise.
        rounds: The driver that runs the method, and suspends it whenever it needs a gradient.
    """

    delay = False

    def __init__(
        self, team: Team, parameters: dict[str, Exchanged], correction: Correction, saved: dict[str, Any] | None = None
    ):
        keep_freed_memory()  # Without this, a step takes three times as long.
        correction.track([], team.ranks.size)
        on_gpu = _on_gpu(team, parameters)
        self._gpu = None if on_gpu is None else on_gpu.gpu
        if on_gpu is not None:
            tensors.select_device(on_gpu.tensor)
        self._marks = defaults_migration.formula_marks(saved)
        with gpus.using(self._gpu):
            device = "cpu" if on_gpu is None else f"cuda:{on_gpu.gpu}"
            setup = _connect(team, parameters, device, saved)
        self.parameters = parameters
        self.has_optimizer = team.has_optimizer
        self.method: Any = setup.method
        self.hood = setup.hood
        self._rank = team.own_name
        size = sum(one.size for one in parameters.values())
        home = "cpu" if on_gpu is None else on_gpu.home
        start = torch.empty(1, size, dtype=getattr(torch, self.hood.dtype.name), device=home)
        for p, part in self._parts(start):
            part.copy_(p)
        # With an optimizer the vector is the change since the start. Otherwise the first compressed message would be the model
        # itself, and 4 bits an entry harm a pretrained one. Methods that make models sparse need the model itself.
        if self.has_optimizer and not setup.method.sparse:
            self.origin = start
            setup = setup.amended(start=np.zeros(start.shape, self.hood.dtype))
        else:
            self.origin = torch.zeros_like(start[:, :1])
            setup = setup.amended(start=start.cpu().numpy())
        if saved:
            self.origin = saved["origin"].to(start, copy=True)
            arrays = {name: t.numpy().copy() for name, t in saved["arrays"].items()}
            saved = saved | {"arrays": arrays, "given": [g.numpy().copy() for g in saved["given"]]}
        with gpus.using(self._gpu):
            self.rounds = Rounds(setup, saved)
        self._release = weakref.finalize(self, self.rounds.close)  # A suspended coroutine is never garbage-collected.
        self._release.atexit = False
        if self.origin.numel() not in (1, size):  # Only now may one rank fail alone: starting a method is collective.
            raise ValueError("the saved state belongs to a model of a different size")
        if not self.has_optimizer and not saved:
            self._write_parameters()

    def _parts(self, vector: torch.Tensor) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
        """Yield each parameter together with a view of its entries in `vector`, which has shape (1, d)."""
        check_sizes(self.parameters.values())
        parts = vector[0].split([one.size for one in self.parameters.values()])
        for one, part in zip(self.parameters.values(), parts, strict=True):
            p = tensors.real(one.tensor)
            yield p, part.view(p.shape)

    def _model(self) -> torch.Tensor:
        """Return the point at which the method needs the next gradient, as a new vector of shape (1, d)."""
        return self._point() + self.origin

    def _point(self) -> torch.Tensor:
        """Return the method's current iterate without copying it. Adding `origin` to it gives the model's parameters."""
        with gpus.using(self._gpu):
            return tensor_of(self.rounds.at)

    def _write_parameters(self) -> None:
        for p, part in self._parts(self._model()):
            p.copy_(part)

    def _displacement(self) -> torch.Tensor:
        """Return the parameters as the method last wrote them, minus their current values, as a vector of shape (1, d).

        The method's values are first rounded to the type of each parameter, so that rounding to 16 bits does not count
        as a change by the optimizer.
        """
        vector = self._model()
        for p, part in self._parts(vector):
            part.copy_(part.to(p.dtype)).sub_(p.to(part.device))
        return vector

    def exchange(self, step: int, idle: bool) -> None:
        g = self._displacement()
        if not self.has_optimizer:
            self._point().sub_(g)  # This adopts the script's own changes, such as clamping.
            for one, (_, part) in zip(self.parameters.values(), self._parts(g), strict=True):
                if idle or one.tensor.grad is None:
                    part.zero_()
                else:
                    part.copy_(tensors.real(one.tensor.grad.to_dense()))
                    one.tensor.grad = None
        if not math.isfinite(g.sum()):
            what = "step of the optimizer" if self.has_optimizer else "gradient"
            raise DivergedError(
                f"step {step}: the {what} has NaN or infinite entries on rank {self._rank}: check the loss, or lower the step size"
            )
        with gpus.using(self._gpu):
            self.rounds.give(tensors.as_array(g) if self.hood.device else g.numpy())
        self._write_parameters()

    def outside_step(self, shadow: Shadow) -> AbstractContextManager[None]:
        return shadow.in_place(self._last_sent)

    def _last_sent(self, name: str) -> torch.Tensor:
        """Return a new tensor with the method's current value of the parameter `name`."""
        begin = 0
        for one in self.parameters.values():
            if one.name == name:
                break
            begin += one.size
        entries = slice(begin, begin + self.parameters[name].size)
        point = self._point()
        result = torch.empty_like(tensors.local(self.parameters[name].tensor).data)
        values = point[0, entries] + self.origin.expand_as(point)[0, entries]
        tensors.real(result).copy_(values.view(tensors.real(result).shape))
        return result

    def state_dict(self) -> dict[str, Any]:
        with gpus.using(self._gpu):
            saved = self.rounds.save()
        return {
            "round": saved["round"],
            "arrays": {name: torch.from_numpy(a) for name, a in saved["arrays"].items()},
            "given": [torch.from_numpy(g) for g in saved["given"]],
            "origin": self.origin,
            **self._marks,
            **defaults_migration.keys_to_save(self.method),
        }

    def close(self) -> None:
        self._release()


def _connect(team: Team, parameters: dict[str, Exchanged], device: str, saved: dict[str, Any] | None) -> Setup:
    """Connect the ranks that train the model, and return the method and this rank's neighborhood as a `Setup`.

    On a GPU, the kernels are checked first. The result has no gradient oracle yet, because `Rounds` takes that role.
    """
    connection = team.connect(parameters, device, defaults_migration.saved_keys(saved, team.experiment.algorithm))
    marks = defaults_migration.formula_marks(saved)
    shapes: Any = ParameterShapes(parameters)
    method = defaults_migration.with_formulas(marks, connection.method, team.experiment.algorithm, connection.facts)
    setup = Setup(method, connection.hood, oracle=None, problem=shapes)  # type: ignore[arg-type]
    if setup.hood.device is not None:
        from decentral.self_check import gpu_kernels  # only a GPU needs it

        with logs.listening(logs.to_stderr, mute=team.ranks.rank > 0):
            for warning in gpu_kernels.check_before_rounds(setup, team.ranks):
                log.warning(warning)
    return setup


def _on_gpu(team: Team, parameters: dict[str, Exchanged]) -> Exchanged | None:
    """Return the parameter on whose GPU the method runs, or None for the CPU."""
    compressor = getattr(team.experiment.method()[0], "compressor", None)
    if getattr(compressor, "varying", False):  # Messages of varying length are encoded on the CPU.
        return None
    return next((one for one in parameters.values() if one.gpu is not None), None)
