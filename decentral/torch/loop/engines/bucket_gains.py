"""The gains that the optimizers report for a bucket. Adjacent tensors share their launches, of which a step has few to spare."""

from collections.abc import Iterator
from contextlib import contextmanager

import torch

from decentral.algorithms.inner_dual import LocalGains
from decentral.kernels import primal_dual as passes
from decentral.kernels.columns import blocks_of
from decentral.kernels.entry_gains import WITHDRAWN
from decentral.torch import tensors
from decentral.torch.loop.engines.gossip_buckets import Bucket
from decentral.torch.loop.optimizer.dual import AdamRule, Dual

Run = tuple[slice, tuple[float, float]]
"""Columns of a bucket, and the two numbers that `primal_dual.gain` takes for them."""


@contextmanager
def gains_of(bucket: Bucket, duals: list[Dual | None], has_exponents: bool, can_withdraw: bool) -> Iterator[LocalGains]:
    """Yield the gains of a layer, given the dual variable of each piece. One without a second moment leaves the exponents at 0."""
    gains = bucket.zeros(1, bucket.blocks, torch.float32)[0]
    if can_withdraw:
        gains.fill_(WITHDRAWN)
    mean_squares = bucket.zeros(1, bucket.blocks)[0]
    seconds = {}
    of_adam: list[Run] = []
    targets, sources = [], []
    for piece, dual in zip(bucket.pieces, duals, strict=True):
        if dual is None or not dual.factor:
            continue
        moments = dual.moments()
        seconds[piece.parameter] = moments.second
        is_in_row = has_exponents and moments.second is not None and piece.parameter.dtype == bucket.dtype
        if is_in_row and isinstance(dual.rule, AdamRule):
            of_adam.append((piece.columns, dual.rule.scales(dual, moments)))
            targets.append(mean_squares[piece.blocks])
            sources.append(dual.mean_square[piece.span.blocks])
        else:
            targets.append(gains[piece.blocks])
            sources.append(dual.gain_of(piece.span))
    tensors.copy_all(targets, sources)
    if not has_exponents:
        yield LocalGains(tensors.as_array(gains.to(bucket.dtype)[None]), None, None)
        return
    with bucket.row(seconds.get) as v:
        _write_gains(v[0], mean_squares, gains, of_adam)
        roots = torch.zeros_like(gains)  # the mean of √v in each block, without the padding
        _write_gains(
            v[0], mean_squares.fill_(torch.inf), roots, [(piece.columns, (1.0, 1.0)) for piece in bucket.pieces]
        )
        by_block, mean_roots = (tensors.as_array(t.to(bucket.dtype)[None]) for t in (gains, roots))
        yield LocalGains(by_block, tensors.as_array(v), mean_roots)


def _write_gains(v: torch.Tensor, mean_squares: torch.Tensor, gains: torch.Tensor, runs: list[Run]) -> None:
    second, raw, out = map(tensors.as_array, (v, mean_squares, gains))
    for columns, scales in _joined(runs):
        blocks = blocks_of(columns)
        passes.gain(second[columns], raw[blocks], out[blocks], *scales)


def _joined(runs: list[Run]) -> list[Run]:
    """Join the runs that have equal numbers, and no padding between them."""
    joined: list[Run] = []
    for columns, scales in runs:
        begin = columns.start
        if joined and joined[-1][0].stop == begin and joined[-1][1] == scales:
            begin = joined.pop()[0].start
        joined.append((slice(begin, columns.stop), scales))
    return joined
