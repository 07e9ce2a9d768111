"""Set a configuration up, and model its step on the measured network."""

from collections.abc import Sequence

from decentral import logs
from decentral.cli.cluster import step
from decentral.cli.cluster.links import Link
from decentral.cli.cluster.report import Report
from decentral.errors import DecentralError, ProblemError
from decentral.experiment import Experiment
from decentral.neighborhood.ranks import Ranks
from decentral.preparation.prepare import setup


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
    if lines:
        report.line("compressor", *lines)


def _set_up(ranks: Ranks, experiment: Experiment, links: Sequence[Link]) -> tuple[int, list[str], dict[str, str]]:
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
