"""The registry of compressors. `NAMES` lists them, and `base.Compressor` defines their interface."""

import dataclasses
from typing import Any

from decentral.compressors.base import Compressor
from decentral.errors import ConfigError, integer_of
from decentral.registry import Registry, construct, named

_REGISTRY = Registry("compressor", "algorithm.compressor.name", {
    "identity": "identity:Identity",
    "quantize": "quantize:Quantize",
    "eden": "eden:Eden",
    "low-bit": "low_bit:LowBit",
    "qsgd": "qsgd:QSGD",
    "rand-k": "sparse:RandK",
    "top-k": "sparse:TopK",
    "top-k-quantize": "sparse:TopKQuantize",
    "block-top-k": "block_top_k:BlockTopK",
    "comp-k": "part_drawn:CompK",
    "mix-k": "part_drawn:MixK",
    "hard-threshold": "varying:HardThreshold",
    "cwmp": "varying:CWMP",
    "norm-sign": "sign:NormSign",
    "scaled-sign": "sign:ScaledSign",
    "absolute": "absolute:Absolute",
    "auto": "auto:Auto",
}, Compressor)  # fmt: skip
NAMES = tuple(_REGISTRY.known)
__all__ = ["NAMES", "Compressor", "build", "load"]
__getattr__ = _REGISTRY.attribute  # from decentral.compressors import Quantize


def load(name: str) -> Any:
    """Return the class for a registered name, "package.module:Class" or "path/to/file.py:Class", or raise ConfigError."""
    return _REGISTRY.load(name)


def spelled_out(spec: Any) -> Any:
    """Expand a short form such as "quantize:4" into a table, in which the number is the first parameter.

    The short form may also be the `name` of a table. Any other value is returned unchanged.
    """
    table = {"name": spec} if isinstance(spec, str) else spec
    name, _, number = str(table.get("name")).partition(":") if isinstance(table, dict) else ("", "", "")
    if not number.isdecimal():
        if number and name in NAMES:
            raise ConfigError(
                f'algorithm.compressor = "{name}:{number}": give an integer after the colon, or a table with a name'
            )
        return spec
    parameters = [f.name for f in dataclasses.fields(load(name))] or ["number"]  # `build` rejects this unknown key.
    return {parameters[0]: integer_of(number, "algorithm.compressor"), **table, "name": name}


def build(spec: dict[str, Any] | str) -> Any:
    """Create a compressor from its name or from its table in a configuration.

    Args:
        spec: A name such as "quantize", or a table such as `{"name": "quantize", "bits": 8, "norm": "inf"}`.

    Returns:
        The compressor. The name "auto" gives a placeholder, which a run replaces by the compressor that it measures to
        be best.

    Raises:
        ConfigError: If the name or a parameter is unknown, or a value is invalid.
    """
    spec = named(spec, "algorithm.compressor")
    if spec and "name" not in spec:
        raise ConfigError(f'algorithm.compressor has {", ".join(spec)} and no name: add one, e.g. name = "quantize"')
    name = spec.pop("name", "identity")
    if isinstance(inner := spec.get("quantize"), dict):  # A resolved configuration includes the inner name.
        spec["quantize"] = {k: v for k, v in inner.items() if (k, v) != ("name", "quantize")}
        path = "algorithm.compressor.quantize"
        try:
            construct(load("quantize"), spec["quantize"], path)
        except ConfigError as error:
            message = str(error)
            if path not in message:  # Quantize names its keys as if it were the outer compressor.
                message = message.replace("algorithm.compressor.", f"{path}.")
            raise ConfigError(message) from None
    return construct(load(name), spec, "algorithm.compressor", name)
