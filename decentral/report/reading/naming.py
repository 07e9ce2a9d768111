"""Change the varied settings of some runs into those that name their rows: graphs get labels, and tuned values are left out."""

from collections.abc import Sequence
from itertools import product
from typing import Any

from decentral.report.reading.runs import Run

Varied = dict[str, list[Any]]
"""The value of each varied key in each run, as `keys.varying` returns them. A value of None does not appear in a name."""
TOPOLOGY = "graph.topology"


def name_graphs(runs: Sequence[Run], varied: Varied) -> Varied:
    """Return `varied` with each graph's label, or the stem of its file, in place of its topology.

    A label also replaces the other keys of [graph], unless several graphs share it.
    """
    keys = [key for key in varied if key.startswith("graph.") and key not in ("graph.seed", "graph.label")]
    graphs = [repr([varied[key][k] for key in keys]) for k in range(len(runs))]
    labels: dict[str, str] = {}
    for graph, run in zip(graphs, runs, strict=True):
        if label := run.settings.get("graph.label"):
            labels[graph] = min(label, labels.get(graph, label))  # it names that graph in all runs
    topologies = [str(run.settings.get(TOPOLOGY)) for run in runs]
    names = [run.graph_name if text.startswith("file:") else text for run, text in zip(runs, topologies, strict=True)]
    names = [labels.get(graph, name) for graph, name in zip(graphs, names, strict=True)]
    named = {key: list(values) for key, values in varied.items() if key != "graph.label"}
    namesakes = set(zip(names, topologies, strict=True))
    for k, (name, graph) in enumerate(zip(names, graphs, strict=True)):
        if any(other == name and topology != topologies[k] for other, topology in namesakes):
            names[k] = f"{name} ({topologies[k].removeprefix('file:')})"
        elif graph in labels and list(labels.values()).count(name) == 1:
            for key in keys:
                named[key][k] = None
    if len(set(names)) > 1:
        named = {TOPOLOGY: names} | {key: values for key, values in named.items() if key != TOPOLOGY}
    return {key: values for key, values in named.items() if key not in keys or values.count(None) < len(values)}


def fold_tuned_values(runs: Sequence[Run], varied: Varied) -> list[dict[str, Any]]:
    """Set to None, in place, the values of `varied` that were chosen for a method in each setting. Return them by run.

    These are step sizes, and for tuned runs any key of the method, as far as the other keys tell all runs apart.
    """
    folded: list[dict[str, Any]] = [{} for _ in runs]
    members: dict[tuple[str, bool], list[int]] = {}
    for k, run in enumerate(runs):
        members.setdefault((run.label, run.is_tuned), []).append(k)
    of_method = [key for key in varied if key.startswith("algorithm.")]
    for (label, is_tuned), own in members.items():
        namesakes = [k for k, run in enumerate(runs) if run.label == label]
        differing = [key for key in of_method if _distinct(varied, [key], own) > 1]
        steps = [key for key in differing if key.count(".") == 1 and any(type(varied[key][k]) is float for k in own)]
        candidates = [steps]
        if is_tuned:
            others = [key for key in differing if key not in steps]
            candidates += [others, *([key] for key in others)]
        for keys in filter(None, candidates):
            without = varied | {key: list(varied[key]) for key in keys}
            for key, k in product(keys, own):
                without[key][k] = None
            merges_rows = _distinct(without, list(varied), namesakes) < _distinct(varied, list(varied), namesakes)
            saves_labels = _distinct(without, of_method, own) < _distinct(varied, of_method, own)
            if not merges_rows and (saves_labels or (is_tuned and keys is steps)):
                for k in own:
                    folded[k] |= {key: varied[key][k] for key in keys if varied[key][k] is not None}
                varied.update(without)
    return folded


def _distinct(varied: Varied, keys: Sequence[str], indices: Sequence[int]) -> int:
    """Count the combinations of values that these keys have in these runs."""
    return len({repr([varied[key][k] for key in keys]) for k in indices})
