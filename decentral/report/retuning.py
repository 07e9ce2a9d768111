"""Tune stored runs: the command line that a comparison prints, and the study that this command then tunes."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from decentral.errors import ConfigError
from decentral.experiment import load, shell
from decentral.metrics.names import METRICS
from decentral.report.budget import Budget
from decentral.report.groups import groups
from decentral.report.rows import Row
from decentral.report.runs import LISTED, Run, cost_named, find_runs, is_of_task, networks_of
from decentral.report.tuned import COST_GOALS
from decentral.storage.records import read_run_record

GOALS = {"bytes_per_agent": "bytes", "bits": "bytes", "modelled": "seconds", "seconds": "measured"}
"""The value of `tune --for` for each cost that has another name there."""


def command_to(rows: Sequence[Row], to: Mapping[str, float], cost: str) -> str:
    """Return the command that tunes the runs of these rows for a cost to reach a target."""
    runs = _runs(rows)
    options = _for_cost(runs, cost)
    if any(run.run_record.target != to for run in runs):
        levels = ", ".join(f"{metric} = {float(level)!r}" for metric, level in to.items())
        options += ["--set", f"target={{{levels}}}"]
    return shell.command("tune", *_folders(rows), *options)


def command_at(rows: Sequence[Row], metric: str, budget: Budget) -> str:
    """Return the command that tunes the runs of these rows for a metric at a budget, or "" if there is none.

    Runs with rounds = "auto" need their target, so they are tuned for the cost of the budget up to that target.
    """
    runs = _runs(rows)
    if metric == "test_accuracy":
        metric = "test_error"
    if any(run.settings.get("rounds") == "auto" for run in runs):
        options = _for_cost(runs, cost_named(budget.cost, budget.networks))
    elif metric in METRICS or is_of_task(metric):
        options = ["--for", metric, *_length(runs, budget)]
    else:
        return ""
    return shell.command("tune", *_folders(rows), *options)


def study_of(runs: Sequence[Run], overrides: Sequence[str] = ()) -> dict[str, Any]:
    """Return the content of a study file that repeats these runs, each with these arguments of --set.

    It has the name and the place of their study, or else of the first run.

    Raises:
        ConfigError: If a run has no valid configuration.
    """
    cases = []
    for group in sorted(groups(runs), key=lambda group: group.position):
        file = group.runs[0].folder / "config.toml"
        if not file.is_file():
            raise ConfigError(f"{file} is missing, so this run cannot be tuned: give the other runs")
        table = load(file, overrides).table()
        cases.append({key: value for key, value in table.items() if key not in ("name", "out", "seed")})
    name, out = runs[0].name, runs[0].folder.parent
    if (out / LISTED).is_file():
        if out.name in ("", ".."):
            out = out.resolve()
        name, out = out.name, out.parent
    shared = {key: value for key, value in cases[0].items() if all(case.get(key) == value for case in cases)}
    shared.pop("algorithm", None)
    cases = [{key: value for key, value in case.items() if key not in shared} for case in cases]
    seeds = sorted({run.settings.get("seed", 0) for run in runs})
    return shared | {"out": str(out), "study": {"name": name, "seeds": seeds, "cases": cases}}


def _runs(rows: Sequence[Row]) -> list[Run]:
    return [run for row in rows for run in row.group.runs]


def _for_cost(runs: Sequence[Run], cost: str) -> list[str]:
    """Return the options of `tune` for a cost, or for the rounds if it has no such goal."""
    goal = GOALS.get(cost, cost)
    if goal not in COST_GOALS:
        goal = "rounds"
    options = ["--for", goal]
    priced = next((run for run in runs if run.rows), runs[0])
    if cost == "modelled" and priced.run_record.cost.network != _stored_network(priced):
        options += ["--network", networks_of(runs)[0]]
        if priced.run_record.cost.t_g is not None:
            options += ["--t-g", f"{priced.run_record.cost.t_g:.3g}"]
    return options


def _stored_network(run: Run) -> str:
    """Return the network of a run's own configuration, which --network may have replaced."""
    return read_run_record(run.folder).cost.network


def _length(runs: Sequence[Run], budget: Budget) -> list[str]:
    """Return the options that end the trials at a budget of rounds or epochs. At any other, they keep their length."""
    if budget.cost not in ("rounds", "epochs"):
        return []
    options = []
    for other in ("rounds", "epochs"):
        if other != budget.cost and all(run.settings.get(other) for run in runs):
            options += ["--set", f"{other}="]
    return [*options, "--set", str(budget)]


def _folders(rows: Sequence[Row]) -> list[Path]:
    """Return the folder of each study that is compared as a whole, and one folder for each other row."""
    compared = {run.folder for run in _runs(rows)}
    parents = {folder.parent for folder in compared}
    studies = {one for one in parents if (one / LISTED).is_file() and compared.issuperset(find_runs(one))}
    folders = []
    for row in sorted(rows, key=lambda row: row.group.position):
        folder = row.group.runs[0].folder
        if folder.parent in studies:
            folder = folder.parent
        folders.append(folder)
    return list(dict.fromkeys(folders))
