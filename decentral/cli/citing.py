"""`decentral cite`: the BibTeX entries of methods, runs and studies."""

from pathlib import Path

from decentral import algorithms
from decentral.errors import ConfigError
from decentral.experiment import Experiment, load
from decentral.experiment.parsing import read
from decentral.report.reading.runs import find_runs
from decentral.storage.recorder import bibtex, references
from decentral.storage.records import read_run_record
from decentral.study import grid


def entries_of(name: str) -> list[str]:
    """The entries of a method, a BibTeX key, a configuration or study file, or all runs in a folder. Raises ConfigError."""
    if Path(name).is_dir():
        return _of_folder(Path(name))
    if name.endswith(".toml"):
        experiments = [run.experiment for run in grid.load(name).runs] if "study" in read(name) else [load(name)]
        return [entry for experiment in experiments for entry in _of_experiment(experiment)]
    keys = [name] if name in references() else algorithms.load(name).cite
    if keys:
        return bibtex(keys)
    raise ConfigError(f'"{name}" has no references: its class does not set `cite`')


def _of_folder(folder: Path) -> list[str]:
    records = [record for run in find_runs(folder) if (record := read_run_record(run))]
    if not records:
        raise ConfigError(f'"{folder}" is not a run folder and contains none: it has no run.json')
    return [entry for record in records for entry in record.cite]


def _of_experiment(experiment: Experiment) -> list[str]:
    method, estimator = experiment.method()
    return bibtex(key for key in (*method.cite, estimator.name) if key in references())
