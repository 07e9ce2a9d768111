"""The path by which a model that 0.4.0 to 0.9.0 have saved after `compress` names its state and its hooks."""

from decentral.torch.ddp.compression import CompressionState, _register_copy, compression_hook

__all__ = ["CompressionState", "_register_copy", "compression_hook"]
