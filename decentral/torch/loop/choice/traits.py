"""What `join` knows about each method, beyond the method's own class."""

from dataclasses import dataclass
from enum import Enum, auto
from typing import Any

from decentral.algorithms import DPSGD, ATCTracking, LTADMMCCInner, Pairs, PrimalDual
from decentral.algorithms.family import built_in_recursion

INNER = "lt-admm-cc-inner"
PARTS_KEYS = ("parts", "exchange")
INSIDE_KEYS = {"name", "compressor", "dual_step", "mixing_momentum", "mixing_step", "penalty", "delay", "gains"}
INSIDE_KEYS |= {"outer_momentum", *PARTS_KEYS}
"""A method that works inside the optimizer accepts only these keys. The user's optimizer determines the others."""


class EngineKind(Enum):
    """How a method exchanges. All but the first work inside the optimizer, by adding a dual variable in its step hooks."""

    FLAT = auto()
    PAIRS = auto()
    GOSSIP = auto()
    COMMON_MODEL = auto()


@dataclass(frozen=True)
class Traits:
    """The defaults describe a method that runs its own rounds on the optimizer's displacement.

    Attributes:
        engine: Its engine, if the optimizer has step hooks.
        topology: Its graph if the user names none, or "" for the general default.
        can_be_elastic: Whether it can continue without a collective call when a rank is slow or lost.
        ignores_patience: Whether it has a `patience` only in configured runs.
        has_muon_rule: Whether the gossip engine corrects Muon by a special rule, and not by measured gains.
        adapts_to_optimizer: Whether its defaults depend on `every` and on the kind of optimizer, which its label names.
    """

    engine: EngineKind = EngineKind.FLAT
    topology: str = ""
    can_be_elastic: bool = False
    ignores_patience: bool = False
    has_muon_rule: bool = False
    adapts_to_optimizer: bool = False


TRAITS: dict[type | None, Traits] = {
    LTADMMCCInner: Traits(EngineKind.GOSSIP, adapts_to_optimizer=True),
    PrimalDual: Traits(EngineKind.GOSSIP, has_muon_rule=True),
    Pairs: Traits(EngineKind.PAIRS, topology="one-peer", can_be_elastic=True),
    DPSGD: Traits(ignores_patience=True),
    ATCTracking: Traits(ignores_patience=True),
}


def traits_of(method: Any) -> Traits:
    """Return the traits of a method or its class. A subclass has its parent's, unless it has its own `round` to run."""
    return TRAITS.get(built_in_recursion(method), Traits())
