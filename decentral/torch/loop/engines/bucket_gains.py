"""The gains that the optimizers report for a bucket. Adjacent tensors with equal settings share one call of the kernel."""

from collections.abc import Iterator
from contextlib import contextmanager
from itertools import groupby
from operator import itemgetter

import torch

from decentral.algorithms.inner_dual import LocalGains
from decentral.kernels import primal_dual as passes
from decentral.kernels.columns import blocks_of
from decentral.kernels.entry_gains import WITHDRAWN
from decentral.torch import tensors
from decentral.torch.loop.engines.gossip_buckets import Bucket, DualPlan
from decentral.torch.loop.optimizer.dual import AdamRule, moments_of

Scales = tuple[float, float]
"""The two numbers that `primal_dual.gain` takes."""


@contextmanager
def gains_of(bucket: Bucket, plan: DualPlan, has_exponents: bool, can_withdraw: bool) -> Iterator[LocalGains]:
    """Yield the gains of a layer. A piece without a second moment leaves the exponents at 0."""
    gains = bucket.zeros(1, bucket.blocks, torch.float32)[0]
    if can_withdraw:
        gains.fill_(WITHDRAWN)
    duals = [dual if dual and dual.factor else None for dual in plan.duals]
    every = moments_of(duals)
    scales: list[Scales | None] = [None] * len(duals)  # of the pieces whose gains come from the row of second moments
    targets, sources = [], []
    for k, (piece, dual, moments) in enumerate(zip(bucket.pieces, duals, every, strict=True)):
        if dual is None:
            continue
        is_like_bucket = (piece.parameter.dtype, piece.parameter.home) == (bucket.dtype, bucket.home)
        if has_exponents and moments.second is not None and is_like_bucket and isinstance(dual.rule, AdamRule):
            scales[k] = dual.rule.scales(dual, moments)
        else:
            targets.append(gains[piece.blocks])
            sources.append(dual.gain_of(piece.span))
    tensors.copy_all(targets, sources)
    if not has_exponents:
        yield LocalGains(tensors.as_array(gains.to(bucket.dtype)[None]), None, None)
        return
    mean_squares = plan.mean_squares.read()
    roots = torch.zeros_like(gains)  # the mean of √v in each block
    with bucket.planned_row([moments.second for moments in every], plan.seconds) as v:
        second, raw, out, sizes = map(tensors.as_array, (v[0], mean_squares, gains, bucket.block_sizes))
        for numbers, alike in groupby(zip(scales, bucket.pieces, strict=True), itemgetter(0)):
            if numbers is not None:
                pieces = [piece for _, piece in alike]
                columns = slice(pieces[0].columns.start, pieces[-1].columns.stop)
                blocks = blocks_of(columns)
                passes.gain(second[columns], raw[blocks], out[blocks], sizes[blocks], *numbers)
        mean_squares.fill_(torch.inf)
        passes.gain(second, raw, tensors.as_array(roots), sizes, 1.0, 1.0)
        by_block, mean_roots = (tensors.as_array(t.to(bucket.dtype)[None]) for t in (gains, roots))
        yield LocalGains(by_block, second[None], mean_roots)
