"""The neighborhood over MPI. Importing this module starts MPI."""

import time
import zlib
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np

from decentral.errors import TransportError
from decentral.kernels.side_stream import SideStream
from decentral.neighborhood import mpi_means
from decentral.neighborhood.coded_mean import CodedMean, divides_mean, rounded_mean, sum_decoded
from decentral.neighborhood.means import Pending
from decentral.neighborhood.mpi_exchange import TAG, ByMPI, SomeRows, Swap, contiguous
from decentral.neighborhood.neighborhood import Neighborhood
from decentral.state import Array
from decentral.transport import collectives, finalization, overhead
from decentral.transport.endpoint import Endpoint
from decentral.transport.gpu_sharing import warn_of_idle_gpus
from decentral.transport.mpi import MPI, SURVIVES, Watched, in_flight, wants_fragments, watch_world
from decentral.transport.thread_gpu import thread_gpu

if TYPE_CHECKING:
    from decentral.graph import Graph
    from decentral.graph.weights import MixingMatrix
    from decentral.kernels.devices import Device, Outgoing
    from decentral.neighborhood.message import Message

DECODED = 1 << 23
"""A mean of compressed rows decodes this many bytes at a time, or one row."""


def _batch_size(message: Message) -> int:
    """Return how many rows of a message decode to `DECODED` bytes, or 1."""
    return max(1, DECODED // (message.d * int(np.dtype(message.dtype).itemsize)))


class MPINeighborhood(Neighborhood):
    """A neighborhood whose agents are distributed over MPI ranks. Creating it is COLLECTIVE over `comm`.

    The arguments that are not listed are those of `Neighborhood`.

    Args:
        placement: The rank that owns each agent, shape (N,).
        comm: The communicator. The default is MPI_COMM_WORLD.
        timeout: The seconds after which waiting for an unresponsive rank aborts the run. 0 disables it.
        device_buffers: "yes" passes device memory to MPI, which causes a segmentation fault if it is not CUDA-aware.
            "no" and "auto" copy through pinned host memory: a library may report support that its network layer lacks.
        same: Further values that must be equal on all ranks, by name.

    Raises:
        TransportError: If the ranks differ in the graph, placement, weights, seed, dtype or a value of `same`.
    """

    transport = "persistent sends and receives"
    _side_stream: SideStream | None = None
    _sends_ahead = False
    _last_outgoing: Outgoing | None = None

    def __init__(
        self,
        graph: Graph,
        mixing: MixingMatrix,
        placement: Array,
        comm: Any = None,
        seed: int = 0,
        dtype: Any = np.float64,
        timeout: float = 60.0,
        device_buffers: str = "auto",
        same: dict[str, str] | None = None,
    ):
        if comm is None:
            comm = MPI.COMM_WORLD
        if not isinstance(comm, Watched):
            comm = Watched(comm)
            if comm.size == MPI.COMM_WORLD.size:
                watch_world()
        comm = Watched(comm.comm, self._where, comm.watch)
        comm.watch.limit = timeout
        placement = np.asarray(placement, dtype=np.int64)
        arrays = {"graph": (graph.tail, graph.head), "placement": (placement,), "mixing weights": (mixing.weights,)}
        digests = {name: f"{zlib.crc32(b''.join(a.tobytes() for a in parts)):08x}" for name, parts in arrays.items()}
        every = comm.allgather({**digests, "seed": seed, "type": np.dtype(dtype).str, **(same or {})})
        for rank, other in enumerate(every):
            for name, value in other.items():
                if value != every[0][name]:
                    raise TransportError(
                        f"rank {rank} has another {name} than rank 0 ({value} against {every[0][name]}): "
                        "give all ranks the same files, arguments, installation and environment"
                    )
        super().__init__(graph, mixing, seed, dtype, placement, comm.rank)
        # A duplicate keeps our tags apart from the user's. It is skipped under fault tolerance, because Open MPI may
        # abort all ranks if one dies while a communicator is created.
        self.comm = comm if SURVIVES else comm.Dup()
        self._device_buffers = device_buffers
        own = MPI.Get_processor_name(), wants_fragments(), Endpoint.serial
        hosts, wishes, serials = zip(*comm.allgather(own), strict=True)
        self.remote = {rank for rank, host in enumerate(hosts) if host != hosts[self.rank]}
        self.endpoint = Endpoint(self.comm, self.remote, all(wishes))
        Endpoint.serial = self.endpoint.serial = max(serials) + 1
        self.exchange_type = partial(ByMPI, self.endpoint)

    def to_device(self, device: Device) -> None:
        super().to_device(device)
        self.endpoint.has_device_buffers = self._device_buffers == "yes"
        if self.endpoint.has_device_buffers:
            thread_gpu.require(device)
        by = "directly from and to device memory" if self.endpoint.has_device_buffers else "by way of pinned memory"
        self.transport += f"; GPU arrays are sent {by}"
        visible = device.namespace.cuda.runtime.getDeviceCount()
        warn_of_idle_gpus(self.comm, device.number, visible)

    def stay_in_background(self) -> None:
        self.endpoint.courier.sleeps = True

    def _hand_over(self) -> None:
        self.endpoint.courier.hand_over()

    def wait(self) -> None:
        super().wait()
        for transfer in self._means_in_flight():
            transfer.wait()

    def _means_in_flight(self) -> list[mpi_means.AllToAll]:
        return [one for one in in_flight if isinstance(one, mpi_means.AllToAll) and one.endpoint is self.endpoint]

    def _start_rows(self, messages: tuple[Message, ...], senders: Sequence[Array]) -> SomeRows:
        return SomeRows(self.endpoint, self, messages, senders)

    def _swap_with_other_ranks(
        self, partners: Array, messages: dict[int, Array], k: int
    ) -> Callable[[], dict[int, Array]]:
        senders: dict[int, list[int]] = {}  # It lists the local agents by the rank of their partner.
        for agent in sorted(messages, key=lambda agent: min(agent, partners[agent])):  # Both ends use this order.
            rank = int(self.placement[partners[agent]])
            if rank != self.rank:
                senders.setdefault(rank, []).append(agent)
        if not senders:
            return lambda: {}
        parts = {rank: [self.take(messages[agent]) for agent in agents] for rank, agents in senders.items()}
        ids = self.graph.ids
        arcs = {rank: f"{ids[partners[agents[0]]]}→{ids[agents[0]]}" for rank, agents in senders.items()}
        swap = Swap(self.endpoint, self, parts, arcs, k)
        self._count_sent(swap.sent)

        def finish() -> dict[int, Array]:
            received = {}
            for rank, incoming in swap.result().items():
                start = 0
                for agent in senders[rank]:
                    end = start + len(messages[agent])
                    received[int(partners[agent])] = self.give(incoming[start:end])
                    start = end
            return received

        return finish

    # --- collectives over all agents ---

    def _senders(self, who: Array, is_overhead: bool = False) -> mpi_means.Senders:
        """Describe the rows of the agents in a mask of shape (N,)."""
        ids = np.argsort(self.placement, kind="stable")
        ids = ids[who[ids]]
        counts = np.bincount(self.placement[ids], minlength=self.ranks)
        count_bytes = overhead.add if is_overhead else self._count_sent
        return mpi_means.Senders(counts, contiguous(np.argsort(ids)), range(self.ranks), count_bytes)

    def everybody(self, rows: Array) -> Array:
        rows = self.take(self.awake_rows(rows))
        senders = self._senders(self.who)
        whole = collectives.all_gather(self.comm, rows, senders.counts)
        self.sent += rows.nbytes * (self.ranks - 1)
        return self.give(whole[senders.order])

    def _sums_by_columns(self, message: Message) -> bool:
        return message.compressor.name == "identity" and self.taking_part * message.row_bytes > collectives.SMALL_MEAN

    def sum_rows(self, message: Message, weights: Array | None) -> Array:
        if self._sums_by_columns(message):
            return self._queue_sum(message, weights)()
        return super().sum_rows(message, weights)  # It holds only one batch of payloads at a time.

    def _queue_sum(self, message: Message, weights: Array | None) -> Pending:
        if message.compressor.varying:  # The ranks must first agree on a length.
            return self._sum_now(message, weights)
        if self._sums_by_columns(message):
            rows = self.awake_rows(message.payload.view(message.dtype))
            if weights is not None:
                rows = rows * self.awake_rows(weights)
            total = mpi_means.ColumnSum(self.endpoint, self._senders(self.who), self.take(rows))
            return lambda: self.give(total.result())
        factors = self._all_weights(weights)
        payloads = mpi_means.AllGather(
            self.endpoint, self._senders(self.who), self.take(self.awake_rows(message.payload))
        )
        batches = map(self.give, payloads.batches(_batch_size(message)))
        return partial(sum_decoded, message.compressor, message.d, message.dtype, batches, factors)

    def _queue_divided_mean(self, message: Message, weights: Array | None, whole: Any, back: Any) -> Pending | None:
        if self.device is not None and not self.remote:  # The ranges are decoded on the CPU.
            return None
        if not divides_mean(message.compressor, back, message.d, message.dtype, self.taking_part, self.ranks):
            return None
        factors = self._all_weights(weights)
        if factors is not None:
            factors, whole = self.take(factors), self.take(whole)
        key = self._server_key(message.round, message.stream, np.array([self.graph.n_agents]))
        mean = CodedMean(message.compressor, back, message.d, message.dtype, key, whole, factors)
        payloads = self.take(self.awake_rows(message.payload))
        return partial(mpi_means.ColumnMean(self.endpoint, self._senders(self.who), payloads, mean).result, self.give)

    def _queue_ranges(self, messages: Array, reduce: Callable[[Array], Array]) -> Pending:
        start = partial(mpi_means.RangesOfAgents, self.endpoint, self, self._senders(self.who))
        device = self.device
        if device is None or isinstance(messages, np.ndarray):
            return start(messages, reduce).result
        if self._side_stream is None:
            self._side_stream = SideStream(device)
            thread_gpu.require(device)
        # Once the messages are on the host, the side stream may use all that the device has computed before.
        reduce = partial(self._side_stream.apply, reduce)
        if self._sends_ahead:
            self._last_outgoing = device.start_sending(messages)
            transfer = start(self._last_outgoing.messages, reduce, device, self._last_outgoing)
        else:
            transfer = start(self.take(messages), reduce, device)
        return lambda: device.give(transfer.result())

    @contextmanager
    def sending_ahead(self) -> Iterator[None]:
        self._sends_ahead = True
        try:
            yield
        finally:
            self._sends_ahead = False

    def check_sent(self) -> None:
        outgoing, self._last_outgoing = self._last_outgoing, None
        if outgoing is not None and outgoing.has_failed():
            self.fetch()

    def _payload_batches(self, message: Message) -> Iterator[Array]:
        """All-gather as many rows at a time as decode to `DECODED` bytes, or one. This call is COLLECTIVE."""
        batch = _batch_size(message)
        compressor = message.compressor
        payload = self.take(self.awake_rows(message.payload))
        longest = payload.shape[1]
        if compressor.varying:  # All bytes beyond the longest payload are zero.
            longest = int(self.everybody(compressor.sizes(message.payload, message.d, message.dtype)[0][:, None]).max())
        self.sent += len(payload) * longest * (self.ranks - 1)
        owners = self.placement[self.who]
        own_places = np.flatnonzero(owners == self.rank)
        for at in range(0, len(owners), batch):
            senders = owners[at : at + batch]
            own = payload[slice(*np.searchsorted(own_places, [at, at + batch])), :longest]
            received = collectives.all_gather(self.comm, own, np.bincount(senders, minlength=self.ranks))
            payloads = np.zeros((len(senders), payload.shape[1]), payload.dtype)
            payloads[np.argsort(senders, kind="stable"), :longest] = received
            yield self.give(payloads)

    # --- over all ranks ---

    def _where(self) -> str:
        """Describe how far the run is, for the watchdog's error message."""
        return f"after round {self._round + self.first}" if self._round >= 0 else "in set-up"

    def sum(self, values: Array) -> Array:
        values = np.asarray(values)
        is_long = values.nbytes >= self.ranks * collectives.LONG_SHARE
        if is_long and self.remote and values.dtype in (np.float32, np.float64):
            return mpi_means.sum_of_ranks(self.endpoint, values, range(self.ranks))
        return collectives.all_reduce(self.comm, values, MPI.SUM)

    def max(self, values: Array) -> Array:
        return collectives.all_reduce(self.comm, values, MPI.MAX)

    def exact_mean(self, rows: Array) -> Array:
        senders = self._senders(np.ones(self.graph.n_agents, bool), is_overhead=True)
        return mpi_means.ColumnSum(self.endpoint, senders, self.take(rows), rounded_mean).result()

    def coded_mean(self, payloads: Array, mean: CodedMean) -> Array:
        senders = self._senders(np.ones(self.graph.n_agents, bool), is_overhead=True)
        transfer = mpi_means.ColumnMean(self.endpoint, senders, self.take(payloads), mean)
        return transfer.result(np.asarray if isinstance(payloads, np.ndarray) else self.give)

    def meet(self, steps: int, why: str) -> Iterator[None]:
        reason = zlib.crc32(why.encode())
        mine = np.array([steps, reason, -reason], np.int64)
        most = np.empty_like(mine)
        everybody = self.comm.Iallreduce(mine, most, op=MPI.MAX)
        here = False
        while not here or steps < most[0]:
            with self.comm.watch(f"to {why}"):  # The timeout restarts with each step, because many steps may be needed.
                while not (here := here or everybody.Test()) and not self.comm.comm.Iprobe(tag=TAG):
                    time.sleep(1e-4)
            if not here or steps < most[0]:
                yield
                steps += 1
        self.comm.Barrier()  # Otherwise a message of a rank that left early would look like a request for another step.
        if most[1] != -most[2]:
            raise TransportError(
                f"this rank is waiting to {why}, but another rank is in a different collective call: make the same calls on all ranks"
            )

    def collect(self, kind: str, rows: Array, sizes: Array | None = None) -> Array | None:
        rows = self.take(self.own_rows(kind, rows))
        ids = self.arcs if kind == "arcs" else self.agents
        if kind == "samples":
            if sizes is None:
                raise TransportError("collecting rows of samples needs the sizes of their agents: pass `sizes`")
            ids = np.repeat(ids, sizes)
        counts = collectives.counts_of(self.comm, len(ids))
        every = collectives.gather(self.comm, np.asarray(ids, np.int64), counts)
        whole = collectives.gather(self.comm, rows, counts)
        return None if whole is None or every is None else whole[np.argsort(every, kind="stable")]

    def close(self) -> None:
        if finalization.is_finalized():
            return
        self.settle()
        if not any(transfer.under_way for transfer in in_flight if transfer.endpoint is self.endpoint):
            self.forget()
        if self._side_stream is not None:
            self._side_stream.close()
        if not SURVIVES:  # The call is collective. Pending requests keep the communicator until they are complete.
            self.comm.Free()
