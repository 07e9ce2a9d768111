"""The path by which an old pickle of a model, saved after `compress`, names its state and its hooks."""

from decentral.torch.ddp.compression import CompressionState, _register_copy, compression_hook

__all__ = ["CompressionState", "_register_copy", "compression_hook"]
