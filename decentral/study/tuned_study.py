"""Tune each method of a study in each of its settings, and write the study that repeats the winners with new seeds."""

import itertools
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import tomli_w
from msgspec.structs import replace

from decentral.algorithms.choice import Source
from decentral.errors import ConfigError, DecentralError, import_failure
from decentral.experiment import Experiment
from decentral.experiment.samples import local_steps_key
from decentral.experiment.written import origin_of
from decentral.report.reading.runs import TUNED, Run
from decentral.report.reading.tuned import how_tuned
from decentral.storage.folder import write_text
from decentral.study.grid import TUNED_KEYS, Study, tuned_case
from decentral.study.moves import BATCH, STEP_SIZE
from decentral.study.stored_work import WRITTEN_BY, keep_former_winners
from decentral.study.trials import OTHER_SEEDS, Tuning
from decentral.study.tuning import Progress, Search, prepare, run_trials, study_table

DEFAULT_SEEDS = 5


@dataclass(frozen=True)
class TunedStudy:
    """The tuning of a study.

    Attributes:
        tunings: One for each run of the study's first seed, in the order of its file.
        refused: Why some of them had no trials. Their runs stay as they are configured.
        seeds: The seeds of the final study, which no trial has used.
    """

    tunings: list[Tuning]
    refused: dict[Tuning, str]
    seeds: list[int]

    def write(self) -> Path:
        """Write the final study beside the trials, and return its file."""
        first = self.tunings[0]
        cases = [tuned_case(self._final(tuning)) for tuning in self.tunings]
        for case in cases:
            del case["seed"]
        common = [key for key in cases[0] if all(case.get(key) == cases[0][key] for case in cases)]
        shared = {key: cases[0][key] for key in common if key not in ("algorithm", "name", TUNED_KEYS)}
        cases = [{key: value for key, value in case.items() if key not in shared} for case in cases]
        study = study_table([tuning for tuning in self.tunings if tuning not in self.refused])
        text = tomli_w.dumps(shared | {"study": study | {"seeds": self.seeds, "cases": cases}})
        file = first.folder / f"{study['name']}.toml"
        header = f"# The best of {first.trials} trials for each method in each setting, with new seeds.\n"
        keep_former_winners([file])
        write_text(file, f"{header}{WRITTEN_BY}\n{text}")
        return file

    def _final(self, tuning: Tuning) -> Experiment:
        if tuning not in self.refused:
            return replace(tuning.winner, name=tuning.name + TUNED)
        # A method that is refused in one setting keeps the label that it has in the others.
        tuned_elsewhere = any(other.name == tuning.name and other not in self.refused for other in self.tunings)
        return replace(tuning.untuned, name=tuning.name + TUNED if tuned_elsewhere else tuning.name)


def tune_study(study: Study, search: Search, workers: int, join: bool, printer: Progress | None) -> TunedStudy:
    """Give each run of a study's first seed the same number of trials. They hold the keys that the study varies.

    See `tune` for the other arguments.

    Raises:
        ConfigError: If an argument is invalid, or no run can be tuned.
    """
    planned = [run.experiment for run in sorted(study.runs, key=lambda run: run.position)]
    seed = planned[0].seed
    place = {"name": study.folder.name, "out": str(study.folder.parent)}
    cases = [(replace(e, sweep=[], **place), e.method_keys.name) for e in planned if e.seed == seed]
    samples = search.samples_per_round or study.samples_per_round
    tunings, workers = prepare(cases, replace(search, samples_per_round=samples), workers, join)
    refused = {}
    for tuning in tunings:
        tuning.held = _compared_values(study, tuning)
        try:
            tuning.open()
        except DecentralError as error:  # as in a study, one refused run does not stop the others
            refused[tuning] = str(error)
        except Exception as error:
            refused[tuning] = import_failure(error, "")
    if len(refused) == len(tunings):
        raise ConfigError(refused[tunings[0]])
    run_trials([tuning for tuning in tunings if tuning not in refused], workers, join, printer)
    count = len({e.seed for e in planned})
    if count == 1:
        count = DEFAULT_SEEDS
    unused = (seed + offset for offset in itertools.count(1) if offset not in OTHER_SEEDS)
    return TunedStudy(tunings, refused, list(itertools.islice(unused, count)))


def tuned_keys_of(runs: Sequence[Run]) -> dict[str, list[str]]:
    """Return for each method the keys that an earlier `tune` has chosen in these runs."""
    keys: dict[str, list[str]] = {}
    for run in runs:
        keys.setdefault(run.settings.get("algorithm.name", ""), []).extend(how_tuned(run).keys)
    return keys


def _compared_values(study: Study, tuning: Tuning) -> dict[str, Any]:
    """Return those values of a run that its trials would move, and that the study varies.

    A key of --vary is free, and so is one that an earlier `tune` has chosen.
    """
    e = tuning.given
    keys = [STEP_SIZE]
    if e.has_auto_rounds:
        keys.append(BATCH)
        if e.method_keys.local_steps != 1:  # A single step is never tuned.
            keys.append(local_steps_key(e))
    free = [*tuning.varied, *study.tuning.tuned_keys.get(e.method_keys.name, [])]
    fixed = [key for key in keys if key not in free and e.by_key.get(key, "auto") != "auto"]
    return {key: e.by_key[key] for key in fixed if _is_varied(study, e, key)}


def _is_varied(study: Study, e: Experiment, key: str) -> bool:
    """Whether another run has another value. Across methods, a step size or a default is not a comparison."""
    others = [run.experiment for run in study.runs]
    if key == STEP_SIZE or origin_of(e, key.removeprefix("algorithm.")).source is not Source.GIVEN:
        others = [other for other in others if other.method_keys.name == e.method_keys.name]
    return any(other.by_key.get(key) != e.by_key[key] for other in others)
