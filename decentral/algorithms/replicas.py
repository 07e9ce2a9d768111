"""The compressors and the arrays that `primal_dual` and `lt_admm_cc_adamw` share. Both keep replicas of the neighbors' models."""

from dataclasses import dataclass

from decentral.algorithms.base import Codec
from decentral.compressors import Identity, Quantize
from decentral.estimators import Memory
from decentral.kernels.primal_dual import BLOCK
from decentral.state import Agents, Known

FOUR_BITS = Quantize(bits=4, block=BLOCK, rounding="nearest")
"""The default compressor."""


def suits(compressor: Codec) -> bool:
    """Return whether both methods are known to work with a compressor.

    These are no compression, and `Quantize` with norm "inf" and at least 4 bits, or 3 bits with rounding "nearest". Where x̂ lags
    behind x, as it does with a sparsifier or a quantizer that clips, the dual variable integrates the lag and the run can diverge.
    """
    if isinstance(compressor, Quantize):
        return compressor.norm == "inf" and compressor.bits >= (3 if compressor.rounding == "nearest" else 4)
    return isinstance(compressor, Identity)


@dataclass
class State:
    x: Agents
    m: Agents
    v: Agents | None
    raw: Agents | None
    dual: Agents
    b: Agents
    xh: Known
    gains: Known
    memory: Memory | None
