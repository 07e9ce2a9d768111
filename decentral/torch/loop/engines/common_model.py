"""What `GossipEngine` does differently with exchange = "mean", where all ranks hold one common model."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import cached_property
from itertools import chain
from typing import Any

import numpy as np
import torch

from decentral.algorithms.common_model import CommonState
from decentral.logs import byte_text
from decentral.neighborhood import Neighborhood
from decentral.networks.tensors import tensor_of
from decentral.torch import gpus, tensors
from decentral.torch.loop.engines.gossip import GossipEngine
from decentral.torch.loop.engines.gossip_buckets import Bucket, Layer
from decentral.torch.loop.model.parameters import Exchanged


class CommonBucket(Bucket):
    """Each layer has an exchange of its own, because it needs its own residual. Only the first moves the models."""

    @property
    def replicas(self) -> torch.Tensor:
        return self.layers[0].tensors["common"]

    @cached_property
    def _padding(self) -> torch.Tensor:
        is_padding = np.ones(self.width, bool)
        for piece in self.pieces:
            is_padding[piece.columns] = False
        return torch.from_numpy(np.flatnonzero(is_padding)).to(self.home)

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

    def pull(self, layer: Layer, hood: Neighborhood) -> torch.Tensor:
        change = self.zeros(1, self.width)
        if layer is not self.layers[0]:
            layer.gossip.pull(layer.arrays, None, tensors.as_array(change), 0, hood)
            return change
        with self.weights(write=True) as x:
            layer.gossip.pull(layer.arrays, tensors.as_array(x), tensors.as_array(change), 0, hood)
        if len(self.pieces) > 1:
            self.replicas.index_fill_(1, self._padding, 0)  # The compression error there would be sent again.
        return change


class CommonModelEngine(GossipEngine):
    bucket_type = CommonBucket

    def _messages_held(self) -> int:
        return 4 * self._team.lag

    def _traffic_in_words(self, message: int) -> str:
        agents = self.hood.graph.n_agents
        return f"with a common model sends {byte_text(2 * (agents - 1) / agents * message)} from each rank"

    def applied(self) -> int:
        """Return the number of exchanges that the common model includes."""
        return self.round - len(self._in_flight)

    def write_common(self, target_of: Callable[[Exchanged], torch.Tensor | None], is_final: bool) -> None:
        """Write the common model to these tensors.

        With `is_final`, it gets the compressed mean of the ranks' steps that it lacks. That call is COLLECTIVE.
        """
        compressor = self.method.compressor
        buckets = self._buckets()
        means = []
        with gpus.using(self._gpu):
            for number, bucket in enumerate(buckets if is_final else ()):
                with bucket.weights() as x:
                    steps = tensors.as_array(x - bucket.replicas)
                means.append(
                    self.hood.start_mean(self.hood.to_neighbors(compressor, steps, number, 2), back=compressor)
                )
            for bucket in buckets:
                with bucket.row(target_of, write=True) as row:
                    row.copy_(bucket.replicas)
                    if is_final:
                        row.add_(tensor_of(self.hood.finish_mean(means.pop(0))))
        if self.siblings.size > 1:
            for bucket in chain(*self.whole_parts):
                with bucket.row(target_of, write=True) as row:
                    self.siblings.broadcast(row, bucket.lane)

    def _arrays(self) -> dict[str, Any]:
        layers = [layer.tensors for bucket in self._buckets() for layer in bucket.layers]
        return {"orders": [one.order for one in self._distinct], "layers": layers}

    def _load_arrays(self, state: dict[str, Any]) -> None:
        own = self._arrays()
        if state["orders"] != own["orders"]:
            raise ValueError("another memory format")
        for layer, saved in zip(own["layers"], state["layers"], strict=True):
            for name in layer.keys() & saved.keys():
                layer[name].copy_(saved[name])
