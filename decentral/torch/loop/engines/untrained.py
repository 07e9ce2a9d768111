"""Keeps the compression error of `eden` away from the weights that no rank trains, such as masked rows and pruned zeros.

The rotation spreads the error over a whole block, and Adam would scale it up to full steps. So an entry takes part in the
exchange only after a rank has announced that it trains it. An announcement is a compressed bitmap beside the exchange.
Once all entries of a bucket are announced, which usually takes one exchange, it needs no further messages or memory.
"""

import zlib
from collections.abc import Callable
from typing import Any

import numpy as np
import torch
from torch import Tensor

from decentral.state import Array
from decentral.torch import tensors
from decentral.torch.loop.engines.gossip_buckets import Bucket
from decentral.torch.loop.optimizer.correction import Correction
from decentral.torch.loop.ranks.team import Team


class Announcements:
    """Maintains `Bucket.untrained`.

    Args:
        rows: The row of `Bucket.replicas` for this agent, and then for each agent that exchanges with it.
    """

    def __init__(self, team: Team, buckets: list[Bucket], correction: Correction, rows: dict[int, int]):
        self._buckets = buckets
        self._correction = correction
        self._rows = rows
        self._channels = {agent: team.open_channel(3, [agent]) for agent in list(rows)[1:]}
        self._agent_of_row = {row: agent for agent, row in sorted(rows.items())}
        self._device = team.hood.device
        self._bitmaps: dict[Bucket, Array] = {}  # These copies of the masks spare the waits for a GPU.
        for bucket in buckets:
            bucket.untrained = bucket.zeros(1, 1, torch.bool).fill_(True).expand(bucket.replicas.shape)

    def find(self, bucket: Bucket) -> Array:
        """Unmask the entries that this rank has begun to train, and return their bitmap on the CPU.

        On a GPU, the result is complete once the device has done its work up to here.
        """
        assert bucket.untrained is not None
        if bucket not in self._bitmaps:
            self._bitmaps[bucket] = np.packbits(np.ones(bucket.untrained.shape, bool), axis=1)
        with torch.inference_mode(False):
            untrained = bucket.untrained = bucket.untrained.contiguous()
        news = self._trained(bucket)
        for of_neighbor in untrained[1:]:  # Its pull moves the entry here too.
            news |= ~of_neighbor
        news &= untrained[0]
        untrained[0] ^= news
        if self._device is None:
            return np.packbits(news.numpy())
        bits = torch.nn.functional.pad(news.view(torch.uint8), (0, -len(news) % 8)).view(-1, 8)
        shifts = torch.arange(7, -1, -1, dtype=torch.uint8, device=bits.device)
        return self._device.start_fetch(tensors.as_array((bits << shifts).sum(dim=1, dtype=torch.uint8)))

    def send(self, bucket: Bucket, own: Array, where: str) -> Callable[[], None]:
        """Announce a result of `find`. The returned function waits for the announcements of the others."""
        untrained, bitmaps = bucket.untrained, self._bitmaps[bucket]
        assert untrained is not None
        is_open = [row.any() for row in bitmaps]
        partners = [agent for agent in self._channels if is_open[0] or is_open[self._rows[agent]]]
        bitmaps[0] &= ~own
        message = b""
        if own.any():
            message = zlib.compress(own.tobytes())
        for agent in partners:
            self._channels[agent].send_sized(message)

        def receive() -> None:
            changed_rows = set()
            for agent in partners:
                (received,) = self._channels[agent].receive_sized(where)
                if len(received):
                    bitmaps[self._rows[agent]] &= ~np.frombuffer(zlib.decompress(received.data), np.uint8)
                    changed_rows.add(self._rows[agent])
            if not bitmaps.any():
                bucket.untrained = None
                del self._bitmaps[bucket]
                return
            for row in changed_rows:
                untrained[row].copy_(torch.from_numpy(np.unpackbits(bitmaps[row], count=bucket.width)))

        return receive

    def _trained(self, bucket: Bucket) -> Tensor:
        """Return which entries differ from their replica. Adam's moments tell if that is only due to weight decay."""
        with bucket.weights() as x:
            trained = x[0] != bucket.replicas[0]
        firsts, seconds = {}, {}
        for piece in bucket.pieces:
            moments = [dual.moments() for dual in self._correction.duals[piece.parameter.name].values()]
            if len(moments) == 1 and moments[0].second is not None:
                firsts[piece.parameter] = moments[0].first
                seconds[piece.parameter] = moments[0].second
        if seconds:
            with bucket.row(firsts.get) as m, bucket.row(seconds.get) as v:
                has_gradient = torch.logical_or(m[0], v[0])
            for piece in bucket.pieces:
                if piece.parameter not in seconds:
                    has_gradient[piece.columns] = True
            trained &= has_gradient
        return trained.index_fill_(0, bucket.padding, True)

    def state_dict(self) -> dict[str, Any]:
        masks = {}
        for number, bucket in enumerate(self._buckets):
            if bucket.untrained is not None:
                masks[number] = {agent: bucket.untrained[row] for row, agent in self._agent_of_row.items()}
        return {"widths": [bucket.width for bucket in self._buckets], "masks": masks}

    def load_state_dict(self, state: dict[str, Any] | None) -> None:
        """Without a state, all entries count as trained. If its buckets differ, the ranks announce their entries again."""
        if state is not None and state["widths"] != [bucket.width for bucket in self._buckets]:
            return
        for number, bucket in enumerate(self._buckets):
            bucket.untrained = None
            if state is not None and number in state["masks"]:
                rows = [state["masks"][number][agent] for _, agent in sorted(self._agent_of_row.items())]
                bucket.untrained = torch.stack(rows).to(bucket.home)
                self._bitmaps[bucket] = np.packbits(bucket.untrained.cpu().numpy(), axis=1)
