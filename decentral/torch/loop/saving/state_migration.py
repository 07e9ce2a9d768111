"""This module converts checkpoints of earlier formats to the current format, which `checkpoint` describes."""

from typing import Any

import torch

from decentral.errors import ConfigError
from decentral.torch.loop.model.parameters import ModelParameters, named
from decentral.torch.loop.optimizer.correction import UNCLAIMED, in_common_order


def upgraded(state: dict[str, Any], parameters: ModelParameters) -> dict[str, Any]:
    """Convert a result of `Peers.state_dict` from any earlier format to the current one."""
    if state.get("format", 1) == 1:
        state = _from_format_1(state, parameters)
    if state["format"] == 2:
        state = _from_format_2(state)
    if state.get("method") in ("primal-dual", "lt-admm-cc-inner") and "inner_mixes" not in state:
        state = _with_first_replicas(state)
    if state["format"] == 3:
        state = _from_format_3(state)
    if state["format"] == 4:
        state = _from_format_4(state)
    if "selections" not in state:
        state = _with_numbered_selections(state)
    return state


def _with_numbered_selections(state: dict[str, Any]) -> dict[str, Any]:
    """Name the lists of clipped parameters by the order of their first calls. Up to release 0.17 they had hashes.

    A negative key, -1 - name, holds the reports of a `SpikeGuard`.
    """
    hashes = [*state.get("spikes", ()), *(key for terms in state.get("relay", ()) for key in terms if key >= 0)]
    names = {old: new for new, old in enumerate(dict.fromkeys(hashes))}
    names |= {-1 - old: -1 - new for old, new in names.items()}

    def renamed(by_hash: dict[int, Any]) -> dict[int, Any]:
        return {names[old]: value for old, value in by_hash.items() if old in names}

    state = state | {"selections": [], "spikes": renamed(state.get("spikes", {}))}
    for key in {"relay", "offered"} & state.keys():
        state[key] = [renamed(terms) for terms in state[key]]
    if "relayed" in state:
        state["relayed"] = state["relayed"][0], [renamed(terms) for terms in state["relayed"][1]]
    if "norms" in state:
        state["norms"] = state["norms"][0], renamed(state["norms"][1])
    return state


def _with_first_replicas(state: dict[str, Any]) -> dict[str, Any]:
    """Set the neighbors' replicas in round 0 of a `FlatEngine` to the common start. Up to release 0.4 they were zero."""
    engine = state["engine"]
    if not engine or "arrays" not in engine or engine["round"] != 0:
        return state
    replicas = engine["arrays"]["xh"]
    arrays = engine["arrays"] | {"xh": replicas[:1].repeat(len(replicas), 1)}
    return state | {"engine": engine | {"arrays": arrays}}


def _from_format_1(state: dict[str, Any], parameters: ModelParameters) -> dict[str, Any]:
    """Convert a state from format 1 to format 2, by splitting its one flat vector into named parameters."""
    shapes = {name: parameters.named[name].shape for name in parameters.trainable_at_join}
    parts = state["parameters"].split([shape.numel() for shape in shapes.values()])
    values = {name: part.view(shape) for (name, shape), part in zip(shapes.items(), parts, strict=True)}
    engine = {key: state[key] for key in ("round", "arrays", "given", "origin")}
    added = {"format": 2, "displacement": True, "parameters": values, "engine": engine}
    return {"gap": 0, "requires_grad": {}} | state | added


def _from_format_2(state: dict[str, Any]) -> dict[str, Any]:
    """Convert a state from format 2 to format 3, by moving the dual variables from the engine's state to the entry "duals"."""
    engine = state["engine"]
    admm = state.get("method") == "lt-admm-cc-inner"
    joined = {"value": "dual", "mean_square": "raw"} | ({"increment": "ball"} if admm else {})
    duals, replicas = {}, {}
    for name, saved in engine.get("parameters", {}).items():
        pieces = saved["pieces"]
        replicas[name] = {
            "order": saved["order"],
            "pieces": [{key: t for key, t in piece.items() if key not in joined.values()} for piece in pieces],
        }
        if pieces:
            dual = {new: torch.cat([piece[old] for piece in pieces]) for new, old in joined.items()}
            progress = dict(zip(("travel", "divisor", "weight", "missed", "uneven"), saved["numbers"], strict=True))
            duals[name] = {UNCLAIMED: dual | {"order": saved["order"], "progress": progress}}
    if "parameters" in engine:
        engine = engine | {"parameters": replicas}
    return state | {"format": 3, "engine": engine, "duals": duals, "copies": [], "found": [], "attendance": {}}


def _from_format_3(state: dict[str, Any]) -> dict[str, Any]:
    """Convert a state from format 3 to format 4, which has the arrays of a `GossipState`.

    The penalty p was the "increment" of a dual variable, and the momentum of "primal-dual" was its "ball". Both had half
    the width of the model. The replicas are in the order of `Team.place`.
    """
    duals = {}
    penalties = {}
    for name, by_label in state["duals"].items():
        duals[name] = {label: dict(dual) for label, dual in in_common_order(by_label).items()}
        penalties[name] = [dual.pop("increment", None) for dual in duals[name].values()]
    engine = state["engine"]
    if engine is None or "parameters" not in engine:
        return state | {"format": 4, "duals": duals}
    parameters = {}
    for name, saved in engine["parameters"].items():
        pieces = saved["pieces"]
        arrays = {"xh/0": [piece["known"] for piece in pieces]}
        if pieces and "ball" in pieces[0]:
            arrays["b/0"] = [_widened(piece["ball"]) for piece in pieces]
        for layer, penalty in enumerate(penalties.get(name, ())):
            if penalty is not None:
                arrays[f"b/{layer}"] = [_widened(penalty)]
        parameters[name] = {"order": saved["order"], "arrays": arrays}
    return state | {"format": 4, "duals": duals, "engine": engine | {"parameters": parameters}}


def _from_format_4(state: dict[str, Any]) -> dict[str, Any]:
    """Convert a state from format 4 to format 5, whose `Attendance` has two more counts. Only its last gap is known."""
    attendance = state["attendance"]
    if gap := attendance.get("last_gap"):
        returned_at = max(gap, state["steps"] - attendance["idle"] - attendance["active"])
        attendance = attendance | {"returned_at": returned_at, "all_gaps": gap}
    return state | {"format": 5, "attendance": attendance}


def _widened(half: torch.Tensor) -> torch.Tensor:
    """Return a vector as a row. int16 holds the bits of bfloat16."""
    if half.dtype == torch.int16:
        half = half.view(torch.bfloat16)
    return half.reshape(1, -1)


def named_rest(
    saved: list[torch.Tensor], state: dict[str, Any], parameters: ModelParameters
) -> dict[str, torch.Tensor]:
    """Return the buffers and frozen parameters of a format 1 checkpoint by name.

    The file lists them in that order, without names.
    """
    rest, left = {}, list(saved)
    for name in [*named(parameters.model.named_buffers()), *parameters.named]:
        if name not in state["parameters"] and not left:
            raise ConfigError(
                f'the state lacks "{name}": version 0.1.0 did not save layers that were unfrozen after join'
            )
        if name not in state["parameters"]:
            rest[name] = left.pop(0)
        elif left and torch.equal(left[0], state["parameters"][name]):  # frozen after join, and so saved twice
            del left[0]
    return rest
