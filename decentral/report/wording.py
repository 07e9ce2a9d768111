"""The words of a paper for metrics, costs and targets. Captions and headings use them in place of the keys."""

from collections.abc import Collection, Iterable, Mapping
from typing import TYPE_CHECKING

from decentral.report.escaping import DIGITS, SUPERSCRIPTS
from decentral.report.reading.budget import END, Budget
from decentral.report.reading.groups import range_in_words
from decentral.report.reading.runs import Run, maximized, networks_of
from decentral.report.reading.targets import relation

if TYPE_CHECKING:
    from decentral.report.tables.comparison import Comparison

METRIC_WORDS = {
    "grad_norm_sq": "squared gradient norm",
    "gap": "optimality gap",
    "consensus": "consensus error",
    "distance_sq": "mean squared distance to the optimum",
    "loss": "training loss",
    "error_rate": "training error",
    "total_error": "accumulated compression error",
    "compression_error": "compression error",
    "energy": "energy of the sent entries",
}
OF_AGENTS = {"_agents": "mean {} of the agents", "_worst": "{} of the worst agent"}
"""The suffixes of the metrics of the agents' own models."""

HOW_COUNTED = {
    "bytes_per_agent": "Bytes include padding and a 16-byte header for each message to each neighbor.",
    "bits": "Bits with headers include padding and 16 bytes for each message to each neighbor.",
    "ideal_bits": "Bits without headers count each message to each neighbor, with 32 bits for a scale and no padding.",
}
HOW_COUNTED["bytes_per_arc"] = HOW_COUNTED["bytes_per_agent"]


def how_counted(costs: Iterable[str]) -> list[str]:
    """Return a sentence for each way in which these costs count traffic."""
    return list(dict.fromkeys(HOW_COUNTED[cost] for cost in costs if cost in HOW_COUNTED))


def how_timed(runs: Iterable[Run], costs: Collection[str] = ("modelled",)) -> list[str]:
    """Return a sentence with the prices of a time in arbitrary units, if it is among the costs. A network has a note instead."""
    runs = [run for run in runs if run.rows]
    prices = [run.run_record.cost for run in runs]
    if "modelled" not in costs or any(networks_of(runs)) or any(None in (cost.t_g, cost.t_c) for cost in prices):
        return []
    parts = [
        f"{range_in_words(cost.t_g for cost in prices)} for each sample gradient",
        f"{range_in_words(cost.t_c for cost in prices)} for each vector that an agent exchanges with its neighbors",
    ]
    if any(cost.t_server for cost in prices):
        parts.append(
            f"{range_in_words(cost.t_server for cost in prices)} for each exchange of a cohort with the server"
        )
    sentences = [f"Time is modelled in arbitrary units: {', '.join(parts[:-1])} and {parts[-1]}."]
    if any(cost.per_agent for cost in prices):
        sentences.append("Each agent computes at its own speed.")
    if any(run.run_record.retransmits for run in runs):
        sentences.append("Waits for retransmissions count too.")
    return sentences


def metric_in_words(metric: str) -> str:
    """Return the name of a metric in a sentence, such as "optimality gap". A user's own function keeps its name."""
    for suffix, phrase in OF_AGENTS.items():
        stem = metric.removesuffix(suffix)
        if stem != metric and (stem in METRIC_WORDS or stem.startswith("test_")):
            return phrase.format(metric_in_words(stem))
    if metric.startswith("test_"):
        return metric.replace("_", " ")
    return METRIC_WORDS.get(metric, metric)


def metric_as_subject(metric: str) -> str:
    """Return `metric_in_words` for the start of a sentence."""
    words = metric_in_words(metric)
    if words == metric and metric not in METRIC_WORDS:
        return words
    return words[0].upper() + words[1:]


def aim_in_words(comparison: Comparison) -> str:
    """Return a text such as "after 20 epochs" or "to reach test error ≤ 0.1"."""
    if comparison.budget is None:
        return f"to reach {target_in_words(comparison.to, maximized(comparison.runs))}"
    ended = [run for run in comparison.runs if comparison.budget.row_of(run) is not None]
    if comparison.budget.cost == END and len(lengths := set(map(_length, ended))) == 1:
        return lengths.pop().in_words
    return comparison.aim


def _length(run: Run) -> Budget:
    """Return how long a run was, in the unit of its configuration."""
    epochs = run.settings.get("epochs")
    if epochs and run.rounds == run.run_record.rounds:
        return Budget("epochs", epochs)
    return Budget("rounds", run.rounds)


def target_in_words(to: Mapping[str, float], maximize: Collection[str]) -> str:
    """Return a text such as "optimality gap ≤ 10⁻⁸"."""
    parts = [f"{metric_in_words(name)} {relation(name, maximize)} {_number(level)}" for name, level in to.items()]
    return " and ".join(parts)


def _number(value: float) -> str:
    digits, _, exponent = f"{value:g}".partition("e")
    if not exponent:
        return digits
    power = "10" + str(int(exponent)).translate(str.maketrans(DIGITS, SUPERSCRIPTS))
    if digits == "1":
        return power
    return f"{digits}×{power}"
