"""The study that `decentral tune` makes of stored runs."""

from collections.abc import Sequence
from typing import Any

from decentral.errors import ConfigError
from decentral.experiment import load
from decentral.experiment.parsing import written_table
from decentral.report.reading.groups import groups
from decentral.report.reading.runs import LISTED, Run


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
        table = written_table(load(file, overrides))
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
