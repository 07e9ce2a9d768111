"""What `GossipEngine` does differently with exchange = "mean", where all ranks hold one common model."""

from collections.abc import Callable
from dataclasses import asdict, replace
from itertools import chain
from typing import Any

import numpy as np
import torch

from decentral.algorithms.common_model import CommonState
from decentral.logs import byte_text
from decentral.neighborhood import Neighborhood
from decentral.torch import gpus, tensors
from decentral.torch.loop.engines.current_mean import CurrentMean
from decentral.torch.loop.engines.gossip import GossipEngine
from decentral.torch.loop.engines.gossip_buckets import Bucket, Layer
from decentral.torch.loop.model.parameters import Exchanged
from decentral.torch.loop.optimizer.step_lengths import StepLengths, step_length

MARGIN = 1.5
"""The common model lacks the steps of a cycle and of the delay. Earlier compression errors add up to this factor."""
TargetOf = Callable[[Exchanged], torch.Tensor | None]


class CommonBucket(Bucket):
    """Each layer has an exchange of its own, because it needs its own residual. Only the first moves the models."""

    @property
    def replicas(self) -> torch.Tensor:
        return self.layers[0].tensors["common"]

    def add_layer(self, gossip: Any, hood: Neighborhood, message: int) -> None:
        gossip = replace(gossip, parts=1, number=self.pieces[0].number)
        state = {}
        if self.layers:
            gossip = replace(gossip, outer_momentum=0.0)
        else:
            with self.weights() as x:
                state["common"] = self.zeros(1, self.width).copy_(x)
        for name, (width, dtype) in gossip.layout(self.width, hood).items():
            state[name] = self.zeros(1, width, getattr(torch, np.dtype(dtype).name))
        layer = Layer(gossip, state)
        self.layers.append(layer)
        arrays = state | {"common": self.replicas}
        layer.arrays = CommonState(**{name: tensors.as_array(t) for name, t in arrays.items()})

    def state(self, layer: Layer) -> Any:
        return layer.arrays

    def receive(self, wait: Callable[[], None]) -> None:
        wait()  # Only `pull` changes the common model.

    def pull(self, layer: Layer, hood: Neighborhood) -> torch.Tensor:
        change = self.zeros(1, self.width)
        trained = None
        if self.untrained is not None:
            trained = tensors.as_array((~self.untrained).to(self.dtype))
        if layer is not self.layers[0]:
            layer.gossip.pull(layer.arrays, None, tensors.as_array(change), 0, hood, trained)
            return change
        with self.weights(write=True) as x:
            layer.gossip.pull(layer.arrays, tensors.as_array(x), tensors.as_array(change), 0, hood, trained)
        if len(self.pieces) > 1:
            self.replicas.index_fill_(1, self.padding, 0)  # The compression error there would be sent again.
        return change


class CommonModelEngine(GossipEngine):
    bucket_type = CommonBucket

    def _allocate(self) -> None:
        super()._allocate()
        self.correction.step_lengths = StepLengths()

    def _replica_rows(self) -> dict[int, int]:
        return dict.fromkeys(self._team.place(), 0)

    def _messages_held(self) -> int:
        return 4 * self._team.lag

    def _traffic_in_words(self, message: int) -> str:
        agents = self.hood.graph.n_agents
        return f"with a common model sends {byte_text(2 * (agents - 1) / agents * message)} from each rank"

    def applied(self) -> int:
        """Return the number of exchanges that the common model includes."""
        return self.round - len(self._in_flight)

    def write_common(self, target_of: TargetOf) -> None:
        """Write the common model to these tensors."""
        for bucket in self._buckets():
            with bucket.row(target_of, write=True) as row:
                row.copy_(bucket.replicas)
        self._hand_to_siblings(target_of)

    def write_mean(self, target_of: TargetOf, steps_per_exchange: int) -> None:
        """Replace these tensors by their mean over the ranks. This call is COLLECTIVE."""
        steps = MARGIN * (len(self.parts) * steps_per_exchange + self.method.delay)

        def reach_of(parameter: Exchanged) -> float:
            return steps * step_length(self.correction.duals[parameter.name].values())

        tensors.average([t for t in map(target_of, self._distinct) if t is not None], self.siblings.ranks)
        self.receive()
        with gpus.using(self._gpu):
            CurrentMean(self.hood, self.method.compressor, target_of, reach_of).write(self._buckets())
        self._hand_to_siblings(target_of)

    def _hand_to_siblings(self, target_of: TargetOf) -> None:
        if self.siblings.size > 1:
            self.siblings.meet()
            for bucket in chain(*self.whole_parts):
                with bucket.row(target_of, write=True) as row:
                    self.siblings.broadcast(row, bucket.lane)

    def _arrays(self) -> dict[str, Any]:
        """The residuals and the messages belong to their buckets, so a training keeps its cuts if it moves to another device."""
        layers = [layer.tensors for bucket in self._buckets() for layer in bucket.layers]
        return {"orders": [one.order for one in self._distinct], "layers": layers, "cuts": asdict(self._cuts)}

    def _load_arrays(self, state: dict[str, Any]) -> None:
        own = self._arrays()
        if state["orders"] != own["orders"]:
            raise ValueError("another memory format")
        for layer, saved in zip(own["layers"], state["layers"], strict=True):
            for name in layer.keys() & saved.keys():
                layer[name].copy_(saved[name])
