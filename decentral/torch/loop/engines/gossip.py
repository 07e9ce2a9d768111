"""The engine of "lt-admm-cc-inner" and "primal-dual": the method's own `Gossip`, with the script's optimizer as the local step.

`algorithms/lt_admm_cc_adamw.py` has the equations. This module hands each bucket of the current part to the gossip, as
if it were a model, and applies the results to the parameters and the dual variables.

The state is on the model's GPU if CuPy is installed, and otherwise on the CPU.
"""

from collections import defaultdict, deque
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import count
from typing import Any

import numpy as np
import torch

from decentral.algorithms.inner_dual import LocalGains
from decentral.compressors.eden import Eden
from decentral.errors import DivergedError, NonFiniteError
from decentral.logs import byte_text
from decentral.state import Array
from decentral.torch import gpus, tensors
from decentral.torch.loop.choice.traits import traits_of
from decentral.torch.loop.engines.base import Engine
from decentral.torch.loop.engines.bucket_gains import gains_of
from decentral.torch.loop.engines.gossip_buckets import Bucket, Cuts, DualPlan, Layer, Piece, divide
from decentral.torch.loop.engines.untrained import Announcements
from decentral.torch.loop.model.parameters import Exchanged, check_sizes, distinct
from decentral.torch.loop.model.shadow import Shadow
from decentral.torch.loop.optimizer.correction import Correction
from decentral.torch.loop.optimizer.dual import SILENT, STOCK_RULES, Dual, Rule
from decentral.torch.loop.optimizer.measured_gain import MeasuredRule
from decentral.torch.loop.optimizer.muon import MuonRule
from decentral.torch.loop.ranks.team import Team


@dataclass
class InFlight:
    """A bucket whose exchange has started. `receives` wait for the messages of its layers."""

    bucket: Bucket
    receives: list[Callable[[], None]] = field(default_factory=list)

    def receive(self) -> None:
        while self.receives:
            self.receives.pop(0)()


@dataclass
class Exchange:
    """An exchange that has started, and is not completely applied.

    Attributes:
        buckets: Those of this rank that are not applied yet.
        counts: This rank's `Dual.reported` of each dual variable, and then the neighbors', once they have arrived.
        age: The number of the gradient that follows, counted from the start of the exchange.
    """

    part: int
    buckets: deque[InFlight]
    counts: list[list[int]]
    age: int = 1


class GossipEngine(Engine):
    """The `Engine` of the methods that send compressed changes of the parameters to all neighbors.

    Attributes:
        round: The number of exchanges that have started.
        parts: The buckets of each part that this rank sends.
        whole_parts: Those of all ranks of its agent.
    """

    bucket_type = Bucket
    _announcements: Announcements | None = None

    def __init__(
        self, team: Team, parameters: dict[str, Exchanged], correction: Correction, saved: dict[str, Any] | None = None
    ):
        self._parameters = parameters
        self._distinct = distinct(parameters)
        self._team = team
        self.correction = correction
        self._connect()
        self.delay = bool(self.method.delay)
        self.gossip = self.method.gossip()
        self.round = 0
        self.parts: list[list[Bucket]] = []
        self.whole_parts: list[list[Bucket]] = []
        self.siblings = team.siblings
        self._in_flight: deque[Exchange] = deque()
        self._failure = ""
        self._step = 0
        correction.track(self._distinct, team.ranks.size, _rules_of(self.method))
        depth = max(1, *team.ranks.all_gather(correction.depth))
        correction.exchanged_depth = (saved or {}).get("depth", depth)
        self._cuts = Cuts.suiting(self._distinct, self._home)
        if saved and "cuts" in saved:
            self._cuts = Cuts(**saved["cuts"])
        if self.hood.m:
            self._counts = team.open_channel(1)
            self._allocate()
        if saved:
            self._load(saved)

    def _connect(self) -> None:
        on_gpu = next((one for one in self._distinct if one.gpu is not None), None)
        self._gpu = None
        self._home = torch.device("cpu")
        device = "cpu"
        if on_gpu is not None:
            tensors.select_device(on_gpu.tensor)
            self._gpu = on_gpu.gpu
            self._home = on_gpu.home
            device = f"cuda:{on_gpu.gpu}"
        with gpus.using(self._gpu):
            connection = self._team.connect(self._parameters, device)
        self.method: Any = connection.method
        self.hood = connection.hood
        self.hood.stay_in_background()

    def _allocate(self) -> None:
        new_bucket = partial(self.bucket_type, getattr(torch, self.hood.dtype.name), self._home)
        self.whole_parts = divide(self._distinct, self.gossip.parts, self.siblings.size, self._cuts, new_bucket)
        self.parts = [[bucket for bucket in part if bucket.lane == self.siblings.lane] for part in self.whole_parts]
        messages = count()
        for bucket in self._buckets():
            for _ in range(self.correction.exchanged_depth):
                bucket.add_layer(self.gossip, self.hood, next(messages))
        if isinstance(self.method.compressor, Eden):
            self._announcements = Announcements(self._team, self._buckets(), self.correction, self._replica_rows())

    def _replica_rows(self) -> dict[int, int]:
        return {agent: row for row, agent in enumerate(self.hood.known.tolist())}

    def _buckets(self) -> list[Bucket]:
        return [bucket for part in self.parts for bucket in part]

    def _dual_plan(self, bucket: Bucket, layer: int) -> DualPlan:
        return bucket.plan_of(layer, self.correction.layer(bucket.parameters, layer))

    # --- sizes ---

    def message_bytes(self, part: list[Bucket]) -> int:
        """Return the bytes that an exchange of this part sends to each neighbor, without headers."""
        bytes_per_block = 8 if self.gossip.has_exponents else 4
        return sum(
            layer.gossip.codec.nbytes(bucket.width, self.hood.dtype) + bytes_per_block * bucket.blocks
            for bucket in part
            for layer in bucket.layers
        )

    def nbytes(self) -> int:
        """Return the bytes of the dual variables, the gossip's state, and the messages of an exchange."""
        state = sum(t.nbytes for bucket in self._buckets() for layer in bucket.layers for t in layer.tensors.values())
        message = max(map(self.message_bytes, self.parts), default=0)
        return self.correction.nbytes() + state + self._messages_held() * message

    def _messages_held(self) -> int:
        if self._team.lag > 1:  # Each part keeps its buffers.
            return (2 + self.hood.m) * len(self.parts)
        return 2 + self.hood.m

    def _traffic_in_words(self, message: int) -> str:
        return f"on {self.hood.graph.name} sends {byte_text(message)} to each neighbor"

    def describe(self) -> str:
        model = sum(tensors.local(one.tensor).nbytes for one in self._parameters.values())
        sent = max(map(self.message_bytes, self.parts), default=0)
        return (
            f"{self._traffic_in_words(sent)} in an exchange. "
            f"Extra memory on rank 0 (degree {self.hood.m}): {byte_text(self.nbytes())}, "
            f"or {self.nbytes() / max(model, 1):.1f} times the size of the model"
        )

    # --- sending ---

    def exchange(self, step: int, idle: bool) -> None:
        """Send the changes of the current part to the neighbors.

        A parameter that no optimizer steps is only averaged, and its dual variable does not change. Once a parameter
        holds NaN or infinity, zeros are sent so that the neighbors do not wait, and the script can catch the
        `DivergedError` and call `close`. The error is not raised if `idle` is true. With a mean and a delay, a GPU
        reports it in the next exchange.
        """
        if not self.parts:
            return
        self.finish()
        self.count_step()
        check_sizes(self._parameters.values())
        for _, dual in self.correction.all():
            dual.end_round(self.gossip.gain_factor, self.gossip.parts)
        self._step = step
        cycle, part = divmod(self.round, len(self.parts))
        started = Exchange(part, deque(), [self._send_counts()])
        self._in_flight.append(started)
        self.hood.first = step - cycle  # The message after a timeout then names the step.
        vectors = self.hood.vectors
        with gpus.using(self._gpu), self.hood.sending_ahead():
            news = []
            for bucket in self.parts[part]:
                if self._announcements is not None and bucket.untrained is not None:
                    news.append((len(started.buckets), self._announcements.find(bucket)))
                started.buckets.append(self._send_bucket(bucket, cycle))
            if news:
                self._announce(started, news)
        if not self.delay:
            self._check_sent()
        self.hood.vectors = vectors + 1
        self.round += 1
        if self._failure and not idle:
            raise DivergedError(self._failure)

    def count_step(self) -> None:
        for exchange in self._in_flight:
            exchange.age += 1

    def _send_bucket(self, bucket: Bucket, cycle: int) -> InFlight:
        receives = [self._send(bucket, number, cycle) for number in range(len(bucket.layers))]
        return InFlight(bucket, [partial(bucket.receive, receive) for receive in receives])

    def _announce(self, started: Exchange, news: list[tuple[int, Array]]) -> None:
        """Send the results of `Announcements.find`, each of which comes with the position of its bucket."""
        assert self._announcements is not None
        if self.hood.device is not None:
            self.hood.device.wait()
        for position, bitmap in news:
            one = started.buckets[position]
            one.receives.insert(0, self._announcements.send(one.bucket, bitmap, f"in step {self._step}"))

    def _check_sent(self) -> None:
        """Learn whether the GPU has refused a message of the last exchange."""
        try:
            with gpus.using(self._gpu):
                self.hood.check_sent()
        except NonFiniteError:
            self._note_failure(self._distinct)

    def _send(self, bucket: Bucket, number: int, cycle: int) -> Callable[[], None]:
        layer = bucket.layers[number]
        state = bucket.state(layer)
        if not self._failure:
            try:
                with bucket.weights() as x, self._gains(bucket, number) as gains:
                    if bucket.untrained is not None:
                        x = torch.where(bucket.untrained[:1], bucket.replicas[:1], x)
                    return layer.gossip.send(state, tensors.as_array(x), gains, cycle, self.hood)
            except NonFiniteError:
                self._note_failure(bucket.parameters)
        by_block = tensors.as_array(bucket.zeros(1, bucket.blocks))
        no_gains = LocalGains(by_block, tensors.as_array(bucket.zeros(1, bucket.width)), by_block)
        return layer.gossip.send(state, tensors.as_array(bucket.replicas[:1]), no_gains, cycle, self.hood)

    def _gains(self, bucket: Bucket, layer: int) -> AbstractContextManager[LocalGains]:
        has_exponents = self.gossip.has_exponents
        return gains_of(
            bucket, self._dual_plan(bucket, layer), has_exponents, can_withdraw=has_exponents or self.method.common
        )

    def _note_failure(self, parameters: list[Exchanged]) -> None:
        name = next((one.name for one in parameters if not one.tensor.isfinite().all()), parameters[0].name)
        self._failure = (
            f'step {self._step}: parameter "{name}" has NaN or infinite entries on rank {self._team.own_name}: '
            "check the loss, or lower the learning rate. Training can continue only from a saved state"
        )

    # --- counts of missing gradients, which reveal a parameter that has gradients on some ranks only ---

    def _all_duals(self) -> list[Dual | None]:
        layers = [self.correction.layer(self._distinct, k) for k in range(self.correction.exchanged_depth)]
        return [dual for of_parameter in zip(*layers, strict=True) for dual in of_parameter]

    def _send_counts(self) -> list[int]:
        counts = [SILENT if dual is None else dual.reported for dual in self._all_duals()]
        self._counts.swap(np.array(counts, np.int32).view(np.uint8))
        return counts

    def _receive_counts(self, exchange: Exchange) -> None:
        if len(exchange.counts) == 1:
            messages = self._counts.receive(f"in step {self._step}")
            exchange.counts += [message.view(np.int32).tolist() for message in messages]

    def _compare_counts(self, exchange: Exchange) -> None:
        if not exchange.counts:
            return
        self._receive_counts(exchange)
        own_counts, *of_neighbors = exchange.counts
        for counts in of_neighbors:
            if counts == own_counts:
                continue
            for dual, own, reported in zip(self._all_duals(), own_counts, counts, strict=True):
                if dual is not None and reported != own:
                    dual.compare(reported, own)
        exchange.counts = []

    # --- receiving ---

    def _due(self) -> list[Exchange]:
        return [exchange for exchange in self._in_flight if exchange.age >= self.method.delay]

    def pending(self) -> list[torch.Tensor]:
        if self.method.delay > 1 or (self.delay and self.method.common):
            return []  # A save then keeps the messages for their step. Applying them would need a copy of the model.
        buckets = [one.bucket for exchange in self._due() for one in exchange.buckets]
        if self.siblings.size > 1:
            buckets = [bucket for exchange in self._due() for bucket in self.whole_parts[exchange.part]]
        waiting = [piece.parameter.tensor for bucket in buckets for piece in bucket.pieces]
        return list(dict.fromkeys(reversed(waiting)))[::-1]  # A parameter is complete with its last bucket.

    def finish(self, until: torch.Tensor | None = None) -> None:
        self._check_sent()
        for _ in self._due():
            self._apply_oldest(until)

    def _apply_oldest(self, until: torch.Tensor | None) -> None:
        self._compare_counts(self._in_flight[0])
        buckets = self._in_flight[0].buckets
        if self.siblings.size > 1:
            self._pull_with_siblings(self._in_flight[0])
        while buckets:
            if until is not None and not any(until is p for p in self.pending()):
                return
            with gpus.using(self._gpu):
                buckets[0].receive()
                bucket = buckets.popleft().bucket
                self._shift_duals(bucket, self._pull(bucket))
        self._in_flight.popleft()
        if not self._in_flight and len(self.parts) > 1:
            self.hood.forget()  # Each part would keep its own buffers.

    def receive(self) -> None:
        self._check_sent()
        with gpus.using(self._gpu):
            for exchange in self._in_flight:
                self._receive_counts(exchange)
                for one in exchange.buckets:
                    one.receive()

    def _pull(self, bucket: Bucket) -> list[torch.Tensor]:
        """Apply the received messages of a bucket to its parameters, and return the change of each layer's dual variables."""
        if self._failure:
            return []
        return [bucket.pull(layer, self.hood) for layer in bucket.layers]

    def _pull_with_siblings(self, exchange: Exchange) -> None:
        """Apply this rank's buckets, and then take turns with the other ranks of the agent in handing the results on."""
        own = {}
        with gpus.using(self._gpu):
            while exchange.buckets:
                one = exchange.buckets.popleft()
                one.receive()
                own[one.bucket] = self._pull(one.bucket)
        self.siblings.meet()
        for bucket in self.whole_parts[exchange.part]:
            by_layer = own.pop(bucket, [])
            if not by_layer:
                by_layer = [bucket.zeros(1, bucket.width) for _ in range(self.correction.exchanged_depth)]
            with bucket.weights(write=True) as x:
                for row in x, *by_layer:
                    self.siblings.broadcast(row, bucket.lane)
            self._shift_duals(bucket, by_layer)

    def _shift_duals(self, bucket: Bucket, by_layer: list[torch.Tensor]) -> None:
        for number, change in enumerate(by_layer):
            self._dual_plan(bucket, number).shift(change)

    # --- state ---

    def outside_step(self, shadow: Shadow) -> AbstractContextManager[None]:
        return shadow.in_place(self._last_sent)

    def poll(self, shadow: Shadow) -> None:
        with gpus.using(self._gpu):
            self.hood._hand_over()  # Without a background thread, the second stage of a mean waits for this.

    def _last_sent(self, name: str) -> torch.Tensor:
        """Return a parameter as the neighbors know it. With K parts, its entries are up to K exchanges old."""
        self.receive()  # This brings the own replica up to date.
        one = self._parameters[name]
        result = tensors.local(one.tensor).data.clone()
        for bucket in self._buckets():
            for piece in bucket.pieces:
                if piece.parameter is one:
                    with piece.entries(result, write=True) as entries:
                        entries.copy_(bucket.replicas[0, piece.columns])
        return result

    def _layers_and_pieces(self) -> Iterator[tuple[int, Layer, Piece]]:
        for bucket in self._buckets():
            for number, layer in enumerate(bucket.layers):
                for piece in bucket.pieces:
                    yield number, layer, piece

    def _shares(self) -> dict[str, dict[str, list[torch.Tensor]]]:
        """Return views of the state: by parameter, then by a key such as "xh/0" for a field and a layer, one for each piece."""
        shares: dict[str, dict[str, list[torch.Tensor]]] = defaultdict(dict)
        for number, layer, piece in self._layers_and_pieces():
            for name, t in layer.tensors.items():
                shares[piece.parameter.name].setdefault(f"{name}/{number}", []).append(piece.share(name, t))
        return dict(shares)

    def _arrays(self) -> dict[str, Any]:
        parameters = {
            name: {"order": self._parameters[name].order, "arrays": arrays} for name, arrays in self._shares().items()
        }
        return {"agents": self.hood.known.tolist(), "parameters": parameters, "is_divided": self.siblings.size > 1}

    def state_dict(self) -> dict[str, Any]:
        unapplied = [(exchange.counts, exchange.age) for exchange in self._in_flight]
        state = self._arrays() | {"round": self.round, "depth": self.correction.exchanged_depth, "unapplied": unapplied}
        if self._announcements is not None:
            state["untrained"] = self._announcements.state_dict()
        return state

    def _load(self, state: dict[str, Any]) -> None:
        self._load_arrays(state)
        if self._announcements is not None:
            self._announcements.load_state_dict(state.get("untrained"))
        self.round = state["round"]
        unapplied = state.get("unapplied", [])
        for number, (counts, age) in enumerate(unapplied, self.round - len(unapplied)):
            part = number % len(self.parts)
            self._in_flight.append(Exchange(part, deque(map(InFlight, self.parts[part])), counts, age))

    def _load_arrays(self, state: dict[str, Any]) -> None:
        """Load a state whose pieces may differ, as with other `parts`. An array that it lacks keeps its initial value."""
        agents = state.get("agents") or self._team.place()
        rows = [agents.index(agent) for agent in self.hood.known.tolist()]
        for name, arrays in self._shares().items():
            saved = state["parameters"][name]
            if saved["order"] != self._parameters[name].order:
                raise ValueError("another memory format")
            for key in arrays.keys() & saved["arrays"].keys():
                sources = saved["arrays"][key]
                if self.siblings.size > 1 and not state.get("is_divided"):
                    sources = self._own_ranges(name, key.partition("/")[0], torch.cat(sources, dim=1))
                _copy_columns(sources, arrays[key], rows)

    def _own_ranges(self, name: str, field: str, whole: torch.Tensor) -> list[torch.Tensor]:
        """Return this rank's pieces of a field of the state, given that field for the whole parameter."""
        pieces = [piece for bucket in self._buckets() for piece in bucket.pieces if piece.parameter.name == name]
        return [replace(piece, columns=piece.span.entries).share(field, whole) for piece in pieces]

    def close(self) -> None:
        self.parts = []
        self.whole_parts = []
        self._announcements = None
        self._in_flight.clear()


def _rules_of(method: Any) -> tuple[Rule, ...]:
    if traits_of(method).has_muon_rule:
        return (*STOCK_RULES, MuonRule())
    if method.gains == "entry":
        swings = not method.common and method.parts * method.local_steps > 1
        return (*STOCK_RULES, MeasuredRule(swings))
    return STOCK_RULES


def _copy_columns(sources: list[torch.Tensor], targets: list[torch.Tensor], rows: list[int]) -> None:
    """Copy a matrix that is cut into `sources` to one that is cut into `targets`, with the known agents in the order `rows`."""
    widths = [target.shape[1] for target in targets]
    for i in range(len(targets[0])):
        whole = torch.cat([source[rows[i]] for source in sources])
        for target, columns in zip(targets, whole.split(widths), strict=True):
            target[i].copy_(columns)
