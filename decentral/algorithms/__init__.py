"""The methods, one file per paper. Their classes, such as `LTADMMCC`, are attributes of this package.

`load` finds one by name or by the path of a user's own class.
"""

import dataclasses
from typing import Any

from decentral.algorithms import reserved
from decentral.algorithms.base import Algorithm
from decentral.compressors import build as build_compressor
from decentral.errors import ConfigError
from decentral.registry import Registry, construct

_REGISTRY = Registry("algorithm", "algorithm.name", {
    "lt-admm-cc": "lt_admm_cc:LTADMMCC",
    "lt-admm": "lt_admm:LTADMM",
    "lead": "lead:LEAD",
    "cedas": "cedas:CEDAS",
    "cold": "cold:COLD",
    "dyna-cold": "cold:DynaCOLD",
    "dpdc": "dpdc:DPDC",
    "dpdc2": "dpdc:DPDC2",
    "dpdc3": "dpdc:DPDC3",
    "choco-sgd": "choco_sgd:ChocoSGD",
    "all-reduce": "all_reduce:AllReduce",
    "qg-momentum": "quasi_global:QuasiGlobalMomentum",
    "momentum-tracking": "momentum_tracking:MomentumTracking",
    "diloco": "diloco:DiLoCo",
    "noloco": "noloco:NoLoCo",
    "sparseloco": "sparse_loco:SparseLoCo",
    "powergossip": "power_gossip:PowerGossip",
    "gossip-adamw": "gossip_adamw:GossipAdamW",
    "primal-dual": "primal_dual:PrimalDual",
    "pairs": "pairs:Pairs",
    "lt-admm-cc-inner": "lt_admm_cc_adamw:LTADMMCCInner",
    "beer": "beer:BEER",
    "deepsqueeze": "deep_squeeze:DeepSqueeze",
    "d-psgd": "d_psgd:DPSGD",
    "atc": "d_psgd:ATC",
    "extra": "extra:EXTRA",
    "exact-diffusion": "exact_diffusion:ExactDiffusion",
    "nids": "exact_diffusion:NIDS",
    "d2": "exact_diffusion:D2",
    "led": "led:LED",
    "relay-sgd": "relay_sgd:RelaySGD",
    "diging": "tracking:DIGing",
    "atc-tracking": "tracking:ATCTracking",
    "k-gt": "k_gt:KGT",
    "proxskip": "prox_skip:ProxSkip",
    "fedavg": "fed_avg:FedAvg",
    "fedprox": "fed_avg:FedProx",
    "sa-pef": "sa_pef:SAPEF",
    "ef": "sa_pef:EF",
    "scaffold": "scaffold:Scaffold",
    "scaffnew": "scaffnew:Scaffnew",
    "scafflix": "scafflix:Scafflix",
    "fedcomloc": "fed_com_loc:FedComLoc",
    "sppm-as": "sppm_as:SPPMAS",
    "fedp3": "fed_p3:FedP3",
    "kta": "kta:KTA",
    "ef-bv": "ef_bv:EFBV",
    "ef21": "ef_bv:EF21",
    "diana": "ef_bv:DIANA",
    "no-communication": "isolated:NoCommunication",
}, base=Algorithm)  # fmt: skip
NAMES = tuple(_REGISTRY.known)


def load(name: str) -> Any:
    """Return the class of a method, given a registered name, "package.module:Class" or "file.py:Class". Raises ConfigError."""
    kind = _REGISTRY.load(name)
    reserved.refuse_clashes(kind)
    return kind


def build(table: dict[str, Any]) -> Any:
    """Create a method from the `[algorithm]` table of a configuration.

    Args:
        table: The `name` of the method (by default "lt-admm-cc") and its parameters. The entry `compressor` is a name
            or a table, as for `decentral.compressors.build`. The entry `estimator` must be removed first, because the
            estimator belongs to the `Oracle`.

    Returns:
        An instance of the method. Parameters that are "auto" stay so until `tuned` replaces them.

    Raises:
        ConfigError: If the method or a parameter is unknown, a value is invalid, or a compressor is given to a method
            that takes none.
    """
    table = dict(table)
    method = load(table.pop("name", "lt-admm-cc"))
    compressor = table.pop("compressor", None)
    lacks_local_steps = "local_steps" in table and "local_steps" not in method.__dataclass_fields__
    if lacks_local_steps and issubclass(method, load("d-psgd") | load("no-communication")):
        raise ConfigError(
            f"{method.label} has no key local_steps. A local optimizer takes them: set algorithm.estimator = "
            '{ name = "momentum", momentum = 0, steps = 5, step_size = 0.1 }, with your own steps and step size'
        )
    built = construct(method, table, "algorithm", method.name)
    if compressor is None:
        return built
    if "compressor" not in {f.name for f in dataclasses.fields(built)}:
        names = ", ".join(n for n in NAMES if "compressor" in {f.name for f in dataclasses.fields(load(n))})
        sends = "has its own encoding" if issubclass(method, load("pairs")) else "sends uncompressed vectors"
        if issubclass(method, load("no-communication")):
            sends = "has no messages"
        raise ConfigError(f"{method.label} {sends}; algorithm.compressor is for: {names}")
    return dataclasses.replace(built, compressor=build_compressor(compressor))


def __getattr__(name: str) -> Any:
    """Import the class of a method on first use."""
    return _REGISTRY.attribute(name)


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})


__all__ = [
    "ATC", "ATCTracking", "AllReduce", "BEER", "CEDAS", "COLD", "ChocoSGD", "D2", "DIANA", "DIGing", "DPDC",
    "DPDC2", "DPDC3", "DPSGD", "DeepSqueeze", "DiLoCo", "DynaCOLD", "EF", "EF21", "EFBV", "EXTRA", "ExactDiffusion",
    "FedAvg", "FedComLoc", "FedP3", "FedProx", "GossipAdamW", "KGT", "KTA", "LEAD", "LED", "LTADMM", "LTADMMCC",
    "LTADMMCCInner", "MomentumTracking", "NAMES", "NIDS", "NoCommunication", "NoLoCo", "Pairs", "PowerGossip",
    "PrimalDual", "ProxSkip", "QuasiGlobalMomentum", "RelaySGD", "SAPEF", "SPPMAS", "Scafflix", "Scaffnew",
    "Scaffold", "SparseLoCo", "build", "load",
]  # fmt: skip
