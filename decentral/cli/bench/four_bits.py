"""The names under which version 0.3.0 had a 4-bit hook of DistributedDataParallel. Use `decentral.torch.compress`."""

from decentral.torch.compression import CompressionState as FourBitAllReduce
from decentral.torch.compression import compression_hook as hook

__all__ = ["FourBitAllReduce", "hook"]
