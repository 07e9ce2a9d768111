"""The configuration keys that each table and component had in its first release.

The name of a run folder is a digest of the resolved configuration, defaults included. A key that is added later is left out while
it has its default, so that it renames no folder. Never extend a line below; a new component gets a line with all its keys.
"""

import dataclasses
from annotationlib import Format, get_annotations
from functools import cache
from typing import Any

import msgspec

TABLES = {
    "": "name seed rounds out target dtype device x0 problem data algorithm graph record transport time faults",
    "graph": "topology agents seed params weights",
    "record": "every metrics checkpoint",
    "transport": "placement timeout on_loss patience threads device_buffers",
    "time": "t_g t_c",
    "faults": "round agents",
    "network": "loss burst sleep",
    "schedule": "",
}
COMPONENTS = {
    "algorithm": {
        "lt-admm-cc": "local_steps step_size dual_step penalty reference_step form relaxation compressor",
        "lt-admm": "local_steps step_size dual_step penalty relaxation",
        "no-communication": "step_size",
        "lead": "step_size mixing_step reference_step warm_start compressor",
        "cedas": "step_size mixing_step reference_step decay warm_start compressor",
        "cold": "step_size mixing_step compressor",
        "dyna-cold": "step_size mixing_step compressor scale scale_decay",
        "dpdc": "step_size penalty dual_step reference_step compressor",
        "dpdc2": "step_size penalty dual_step reference_step compressor error_decay",
        "dpdc3": "step_size penalty dual_step reference_step compressor scale scale_decay",
        "choco-sgd": "step_size mixing_step decay compressor",
        "gossip-adamw": "step_size local_steps exchanges mixing_step beta1 beta2 epsilon weight_decay warm_up cosine compressor",
        "pairs": "step_size local_steps optimizer beta1 beta2 epsilon weight_decay warm_up cosine dual_step delay mixing_step",
        "primal-dual": "step_size local_steps optimizer beta1 beta2 epsilon weight_decay warm_up cosine dual_step delay compressor "
        "mixing_momentum",
        "lt-admm-cc-inner": "step_size local_steps optimizer beta1 beta2 epsilon weight_decay warm_up cosine dual_step delay compressor",
        "all-reduce": "step_size optimizer beta1 beta2 epsilon weight_decay warm_up cosine compressor compress_down",
        "qg-momentum": "step_size momentum averaging nesterov weight_decay warm_up cosine",
        "momentum-tracking": "step_size momentum weight_decay warm_up cosine warm_start",
        "led": "local_steps step_size dual_step mixing_step",
        "k-gt": "local_steps step_size outer_step mixing_step",
        "diloco": "step_size optimizer beta1 beta2 epsilon weight_decay warm_up cosine local_steps outer_step "
        "outer_momentum compressor compress_down",
        "noloco": "step_size optimizer beta1 beta2 epsilon weight_decay warm_up cosine local_steps outer_step outer_momentum",
        "sparseloco": "step_size optimizer beta1 beta2 epsilon weight_decay warm_up cosine local_steps outer_step "
        "error_decay average compressor",
        "powergossip": "step_size mixing_step iterations",
        "beer": "step_size mixing_step compressor",
        "deepsqueeze": "step_size mixing_step compressor",
        "d-psgd": "step_size decay",
        "atc": "step_size decay",
        "extra": "step_size",
        "exact-diffusion": "step_size",
        "nids": "step_size",
        "d2": "step_size",
        "relay-sgd": "step_size",
        "diging": "step_size",
        "atc-tracking": "step_size",
        "proxskip": "step_size probability chi",
        "fedavg": "local_steps step_size penalty clients weights sends compressor",
        "fedprox": "local_steps step_size penalty clients weights sends compressor",
        "sa-pef": "local_steps step_size common_step step_ahead clients compressor",
        "ef": "local_steps step_size common_step step_ahead clients compressor",
        "scaffold": "local_steps step_size common_step clients option",
        "scaffnew": "step_size probability fixed_steps clients gossip",
        "scafflix": "step_size probability fixed_steps clients gossip common_part own_steps alone",
        "fedcomloc": "step_size probability fixed_steps clients gossip variant every_step whole_mean compressor",
        "sppm-as": "cohort_rounds step_size penalty clients cohorts",
        "fedp3": "local_steps step_size owned keep own_head width fixed_width noise clip",
        "kta": "local_steps distill_steps step_size distill temperature likeness accuracy compressor",
        "ef-bv": "step_size reference_step message_weight compressor",
        "ef21": "step_size reference_step message_weight compressor",
        "diana": "step_size reference_step message_weight compressor",
    },
    "compressor": {
        "identity": "",
        "quantize": "bits norm block symbols rounding",
        "eden": "bits",
        "low-bit": "bits",
        "qsgd": "levels contracted block",
        "rand-k": "k fraction contracted",
        "top-k": "k fraction",
        "top-k-quantize": "k fraction quantize",
        "block-top-k": "k block bits",
        "comp-k": "k fraction share contracted",
        "mix-k": "k fraction share",
        "hard-threshold": "threshold",
        "cwmp": "fraction costs layers exponent",
        "norm-sign": "",
        "scaled-sign": "",
        "absolute": "bits step rounding",
        "auto": "latency bandwidth",
    },
    "estimator": {
        "full": "",
        "sgd": "batch",
        "saga": "batch reset",
        "svrg": "batch every",
        "l-svrg": "batch every probability",
        "adamw": "steps batch step_size warm_up cosine outer_momentum beta1 beta2 epsilon weight_decay",
        "momentum": "steps batch step_size warm_up cosine outer_momentum momentum",
    },
    "problem": {
        "logistic": "l2",
        "nonconvex-logistic": "l2",
        "least-squares": "l2",
        "softmax": "l2",
        "quadratic": "d L mu distance heterogeneity alike noise samples",
        "consensus": "d",
        "torch": "model loss l2 params",
        "task": "task params workers clip_norm eval_batch loss_samples",
    },
}


def drop_new_defaults(table: dict[str, Any], value: Any, kind: str, owner: type | None = None) -> None:
    """Remove from `table` the keys that are newer than their table or component and have their default.

    Args:
        value: The dataclass or Struct that `table` was made from.
        kind: A key of `TABLES` or of `COMPONENTS`.
        owner: The class of the component, if `value` holds only its keys.
    """
    for field in _new_fields(value, kind, owner or type(value)):
        default = field.default_factory() if callable(field.default_factory) else field.default
        if getattr(value, field.name) == default:
            table.pop(field.name, None)
    for name, inner in table.items() if kind in ("algorithm", "compressor") else ():
        if isinstance(inner, dict) and dataclasses.is_dataclass(part := getattr(value, name, None)):
            drop_new_defaults(inner, part, "compressor")


@cache  # msgspec evaluates the annotations at every call.
def _new_keys_of_table(table: Any, kind: str) -> list[Any]:
    return [field for field in msgspec.structs.fields(table) if field.name not in TABLES[kind].split()]


def _new_fields(value: Any, kind: str, owner: type) -> list[Any]:
    if kind in TABLES:
        return _new_keys_of_table(owner, kind)
    # A user's class counts by the content of its file, so only what it inherits from a built-in one can be new.
    built_in = next((base for base in owner.__mro__ if base.__module__.startswith("decentral.")), None)
    first = COMPONENTS[kind].get(getattr(built_in, "name", ""))
    if first is None:
        return []
    own = {
        name
        for base in owner.__mro__[: owner.__mro__.index(built_in)]
        for name in get_annotations(base, format=Format.FORWARDREF)
    }
    return [field for field in dataclasses.fields(value) if field.name not in {*first.split(), *own}]
