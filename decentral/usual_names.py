"""Suggestions for an unknown component. Acronyms of different methods look alike, so spelling alone would mislead."""

from __future__ import annotations

import re
from collections.abc import Collection

from decentral.errors import nearest

SYNONYMS = {
    "diging": "dsgt gt dgt gnsd gt-dsgd gt-sgd gt-saga gt-svrg gradient-tracking tracking",
    "atc-tracking": "aug-dgm atc-diging atc-gt",
    "d-psgd": "dgd dsgd dsg sgd gossip gossip-sgd decentralized-sgd prox-dgd cta",
    "atc": "diffusion atc-diffusion",
    "exact-diffusion": "ed edas",
    "extra": "pg-extra",
    "lead": "prox-lead",
    "choco-sgd": "choco choco-gossip",
    "qg-momentum": "qgm qg-dsgdm quasi-global-momentum",
    "relay-sgd": "relay-sum",
    "all-reduce": "ddp centralized c-sgd minibatch-sgd",
    "fedavg": "local-sgd local-gd federated-averaging",
    "ef": "ef14 ef-sgd error-feedback",
    "identity": "none",
    "scaled-sign": "sign sign-sgd",
    "full": "gd full-batch exact",
    "sgd": "minibatch stochastic",
    "least-squares": "lasso ridge elastic-net linear-regression",
    "logistic": "logreg logistic-regression",
}
"""Other names under which the literature knows a component, or a special case of it."""
ABSENT = "ad-psgd dcd-psgd ecd-psgd sgp push-sum push-pull push-diging admm d-admm c-gt fedadam feddyn power-sgd sarah"
"""Known methods that no component implements."""


def suggestion(asked: str, known: Collection[str]) -> str:
    """Return a remark such as `` (did you mean "diging"?)`` on a name that is not among the `known`, or ""."""
    for name in known:
        if _letters(asked) in map(_letters, [name, *SYNONYMS.get(name, "").split()]):
            return f' (did you mean "{name}"?)'
    if _letters(asked) in map(_letters, ABSENT.split()):
        return " (it is not implemented)"
    return nearest(asked, known, cutoff=0.7)


def _letters(name: str) -> str:
    return re.sub(r"[-_ ]", "", name.lower())
