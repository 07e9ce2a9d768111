"""Suggest a compressor for the measured network, either for a configuration or for models of a few sizes."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import fields

from msgspec.structs import replace

from decentral import kernels, logs
from decentral.autotune import advice, compression
from decentral.cli.cluster import step
from decentral.cli.cluster.links import Link, duration
from decentral.cli.cluster.report import Report
from decentral.compressors.auto import Auto
from decentral.errors import DecentralError, ProblemError
from decentral.experiment import Experiment, parse
from decentral.neighborhood.ranks import Ranks
from decentral.preparation.prepare import setup

SIZES = (1_000, 100_000, 10_000_000)
REFERENCE = {
    "graph": {"topology": "ring", "agents": 8},
    "problem": {"name": "quadratic", "d": 20, "L": 1.0, "mu": 0.1},
    "algorithm": {"name": "lt-admm-cc"},
}
"""The method, the graph and the conditioning for which sizes are compared."""


def report_sizes(report: Report, links: Sequence[Link], threads: int) -> None:
    """Report the best compressor for each of `SIZES` on the slowest link. Only one process calls this."""
    experiment = parse(REFERENCE)
    prepared = setup(experiment, ranks=Ranks(), optimum=False, formulas=True)
    assert prepared.facts is not None
    kernels.use_threads(threads)
    network = Auto(max(link.latency for link in links), min(link.bandwidth for link in links))
    lines = [
        f"suggested for {prepared.method.label} on a ring with the slowest link, in float32, excluding gradient computation"
    ]
    for d, found in advice.by_size(
        experiment.method()[0], prepared.facts, prepared.graph, prepared.weights, network, SIZES
    ).items():
        best, plain = compression.choose(found), found[0]
        gain = "" if best is plain else f", {plain.cost / best.cost:.1f} times as fast as no compression"
        lines.append(
            f"{d:>10,} parameters: {compression.describe(best.table)}, {duration(best.seconds)} per round{gain}"
        )
    report.line("compressor", *lines)


def report_configuration(report: Report, ranks: Ranks, experiment: Experiment, links: Sequence[Link]) -> None:
    """Set the experiment up as a run would, model its step on these links, and let `compressor = "auto"` choose. COLLECTIVE."""
    try:
        d, lines, step_lines = _set_up(ranks, experiment, links)
    except DecentralError as error:
        report.line("set-up", f"FAILED for {experiment.name}")
        report.errors.append(str(error))
        return
    report.line("set-up", f"passed for {experiment.name}, {d:,} parameters")
    for label, text in step_lines.items():
        report.line(label, text)
    if "compressor" not in {field.name for field in fields(experiment.method()[0])}:  # type: ignore[arg-type]
        lines = [f"{experiment.algorithm['name']} does not use a compressor"]
    elif not lines:
        try:
            _, lines, _ = _set_up(ranks, replace(experiment, algorithm=experiment.algorithm | {"compressor": "auto"}))
        except DecentralError as error:
            lines = [f"no suggestion: {error}"]
    report.line("compressor", *lines)


def _set_up(ranks: Ranks, experiment: Experiment, links: Sequence[Link] = ()) -> tuple[int, list[str], dict[str, str]]:
    """Set up the experiment. COLLECTIVE.

    Returns:
        The size of its model, rank 0's report if the compressor is "auto", and the advice for a step on the `links`.
    """
    step_lines = {}
    with logs.listening(mute=True):
        prepared = setup(experiment, ranks=ranks, optimum=False, formulas=True)
        if links and experiment.network.is_reliable:
            with ranks.aborting(ProblemError):
                step_lines = step.lines(prepared, links, ranks.hosts())
    prepared.close()
    return prepared.problem.d, ranks.share(lambda: prepared.compressor_report), step_lines
