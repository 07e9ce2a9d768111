"""Compressors by name: identity, quantize, low-bit, qsgd, rand-k, top-k, top-k-quantize, block-top-k, comp-k, mix-k, hard-threshold,
cwmp, norm-sign, scaled-sign, absolute."""

from __future__ import annotations

import dataclasses
from typing import Any

from decentral.compressors.base import Compressor
from decentral.errors import ConfigError
from decentral.registry import Registry, construct, named

_REGISTRY = Registry("compressor", "algorithm.compressor.name", {
    "identity": "identity:Identity",
    "quantize": "quantize:Quantize",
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
    """The class of a compressor: a registered name, "package.module:Class", or "path/to/file.py:Class". Raises ConfigError."""
    return _REGISTRY.load(name)


def spelled_out(spec: Any) -> Any:
    """The table for which "quantize:4" is short, alone or as a name: the number is the first parameter. All else stays."""
    table = {"name": spec} if isinstance(spec, str) else spec
    name, _, number = str(table.get("name")).partition(":") if isinstance(table, dict) else ("", "", "")
    if not number.isdecimal():
        if number and name in NAMES:
            raise ConfigError(
                f'algorithm.compressor = "{name}:{number}": give an integer after the colon, or a table with a name'
            )
        return spec
    parameters = [f.name for f in dataclasses.fields(load(name))] or ["number"]  # which is refused
    return {parameters[0]: int(number), **table, "name": name}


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
        raise ConfigError(f'algorithm.compressor has {", ".join(spec)} and no name: say which, e.g. name = "quantize"')
    name = spec.pop("name", "identity")
    if isinstance(inner := spec.get("quantize"), dict):  # a resolved configuration says its name as well
        spec["quantize"] = {k: v for k, v in inner.items() if (k, v) != ("name", "quantize")}
        here, inside = "algorithm.compressor.", "algorithm.compressor.quantize"
        try:
            construct(load("quantize"), spec["quantize"], inside)
        except ConfigError as error:  # of a value that Quantize refuses, it says where it mostly stands
            raise ConfigError(str(error) if inside in str(error) else str(error).replace(here, f"{inside}.")) from None
    return construct(load(name), spec, "algorithm.compressor", name)
