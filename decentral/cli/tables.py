"""The tables and closing lines of `study`, `tune` and `prune`."""

import sys
import textwrap
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from decentral.cli.printing import duration, value_text
from decentral.errors import ConfigError, counted
from decentral.experiment import marks, shell
from decentral.experiment.named_run import NamedRun
from decentral.logs import byte_text
from decentral.report.reading.groups import groups, in_words
from decentral.report.reading.runs import Run
from decentral.report.reading.targets import target_text
from decentral.report.reading.tuned import COST_GOALS
from decentral.report.tables.compare import WIDTH, number
from decentral.report.tables.comparison import Comparison
from decentral.runner.resuming.resume import done
from decentral.study import notes
from decentral.study.grid import Estimate, Planned, Study, estimates
from decentral.study.trials import Tuning
from decentral.study.tuned_study import TunedStudy
from decentral.study.tuning import failure_notes, spent, write_results

if TYPE_CHECKING:
    from decentral.torch.pruning import Pruned

COLUMNS = 6
"""Maximum number of varied keys that get a column each in the plan of a study."""


def _print_table(left: Iterable[str], right: Iterable[str], rows: Iterable[Iterable[str]], *last: str) -> None:
    """Print a table with left-aligned columns, then right-aligned ones, then the left-aligned `last`."""
    from rich.console import Console  # 20 ms, and most studies print no table
    from rich.table import Column, Table
    from rich.text import Text

    before, after = ([Column(Text(name), overflow="fold") for name in names] for names in (left, last))
    numbers = [Column(Text(name), justify="right") for name in right]
    table = Table(*before, *numbers, *after, box=None, pad_edge=False, header_style="bold")
    for row in rows:
        table.add_row(*map(Text, row))
    Console(width=None if sys.stdout.isatty() else WIDTH).print(table)


def print_plan(planned: Sequence[Planned], workers: int) -> None:
    """Print the estimated cost of the unfinished runs of a study. Runs that differ only in their seed share a line.

    Raises ConfigError if all of them are invalid for the same reason.
    """
    pending = [run for run in planned if not done(NamedRun(run.experiment))]
    if len(pending) < len(planned):
        print(f"{len(planned) - len(pending)} of {len(planned)} runs are already finished")
    if not pending:
        return
    runs = [({k: v for k, v in run.varied.items() if k != "seed"}, cost) for run, cost in estimates(pending)]
    if len(errors := {cost.why for _, cost in runs}) == 1 and any(errors):
        raise ConfigError(*errors)
    keys = list(dict.fromkeys(key for varied, _ in runs for key in varied))
    as_cases = len(keys) > COLUMNS
    lines: dict[tuple[str, ...], list[Estimate]] = {}
    for varied, cost in runs:
        case = ", ".join(in_words(key, varied[key]) for key in sorted(varied, key=lambda key: key.count(".")))
        cells = (case,) if as_cases else tuple(value_text(varied.get(key, "")) for key in keys)
        lines.setdefault(cells, []).append(cost)
    rows = [
        [*cells, str(1 + len(others)), *([cost.why] if cost.why else [duration(cost.seconds), byte_text(cost.bytes)])]
        for cells, (cost, *others) in lines.items()
    ]
    _print_table(["case"] if as_cases else keys, ["runs", "time each", "bytes each"], rows)
    time = duration(sum(cost.seconds for _, cost in runs) / workers)
    sent = byte_text(sum(cost.bytes for _, cost in runs))
    print(f"\nestimate  {len(runs)} runs, {time} with {workers} in parallel, at most {sent} sent between agents")


def print_study(study: Study, ended: Counter[str], runs: int, comparison: Comparison | None, others: int) -> None:
    """Print the outcome of a study.

    Args:
        study: The study.
        ended: The number of ended runs by status.
        runs: The number of planned runs.
        comparison: That of the runs which have begun, if there are any.
        others: The number of runs in the folder that the study no longer has.
    """
    folder = study.folder
    words = {
        "target": "reached the target",
        "finished": "ran all rounds",
        "stopped early": "stopped early",
        "diverged": "diverged",
        "failed": "failed",
        "refused": "refused",
    }
    counts = [f"{ended[status]} {text}" for status, text in words.items() if ended[status]]
    if missing := runs - ended.total():
        counts.append(f"{missing} unfinished (continue with --resume)")
    print(f"outcome   {counted(runs, 'run')}: {', '.join(counts) or 'the study has fewer runs than parts'}")
    if comparison:
        for line in notes.lines(study, comparison):
            print(f"          {line}")
    if others == 1:
        print(f"          1 run of an earlier version of the study remains in {folder}; reports ignore it")
    elif others:
        print(f"          {others} runs of an earlier version of the study remain in {folder}; reports ignore them")
    if ended:
        print(f"table     {folder / 'study.csv'}")
    if ended.total() > ended["failed"] + ended["refused"]:
        print(f"next      {shell.command('compare', folder, *study.options)}")
        print(f"          {shell.command('report', folder, *study.options)}")


def print_tuned(tunings: Sequence[Tuning], command: str) -> None:
    """Print the result of `tune`, and write its files with `write_results`."""
    study_file, study_folder = write_results(tunings, command)
    goal, labels = tunings[0].goal, [tuning.name for tuning in tunings]
    labels = [t.base.label or (t.base.method_keys.name if labels.count(t.name) > 1 else t.name) for t in tunings]
    rows, marked = [("method", "untuned", "tuned", "ratio", "with")], []
    for label, tuning in zip(labels, tunings, strict=True):
        first, best = tuning.done()[0], tuning.best
        ratio = (
            f"{best['cost'] / first['cost']:.2f}" if first["reached"] and first["cost"] and goal in COST_GOALS else "-"
        )
        mark = marks.mark([Run.read(best["folder"]).described]) if Path(best["folder"]).is_dir() else ""
        marked.append((label, mark))
        rows.append((marks.short(label, mark), spent(tuning, first), spent(tuning, best), ratio, _values_text(tuning)))
    widths = [max(map(len, column)) + 2 for column in zip(*rows, strict=True)]
    indent = sum(widths[:-1])
    for *cells, text in rows:
        lines = textwrap.wrap(text, max(WIDTH - indent, 24), break_long_words=False, break_on_hyphens=False)
        print("".join(map(str.ljust, cells, widths)) + ("\n" + " " * indent).join(lines))
    for line in marks.footnotes(marked):
        print(textwrap.fill(line, WIDTH))
    for label, tuning in zip(labels, tunings, strict=True):
        if not tuning.best["set"]:
            print(f"{label}: no trial was better, so the study below runs it once per seed, as it is configured")
        for note in _tuning_notes(tuning):
            print(f"{label}: {note}")
    print(f"files     {tunings[0].folder}/best-*.toml: the best configuration of each method")
    maximize = tunings[0].best.get("maximize", [])
    until = (
        f"to reach {target_text(tunings[0].base.target, maximize)}" if goal in COST_GOALS else "after the last round"
    )
    verb = "minimize"
    if goal in maximize:
        verb = "maximize"
    print(f"Each method had {tunings[0].trials} trials to {verb} {goal} {until}.")
    if not any(tuning.varied or tuning.base.has_auto_rounds for tuning in tunings):
        print("Only step sizes were tuned. To tune other keys, add e.g. --vary algorithm.local_steps=1,2,5")
    print("The best trial may be overfitted to its seed. Compare tuned and untuned runs on five other seeds:")
    options = [*tunings[0].options]
    if goal in COST_GOALS[1:]:
        options += ["--sort", goal]
    print(f"next      {shell.command('study', study_file)}")
    print(f"          {shell.command('compare', study_folder, *options)}")
    print(f"          {shell.command('report', study_folder, *tunings[0].options)}")


def _values_text(tuning: Tuning) -> str:
    values = {path: number(v) if isinstance(v, int | float) else v for path, v in tuning.values.items()}
    text = ", ".join(f"{path.partition('.')[2]} {value}" for path, value in values.items())
    return text if tuning.best["set"] else f"nothing better than {text}"


def print_tuned_study(tuned: TunedStudy, file: Path) -> None:
    """Print the best trial of each method in each setting."""
    done = [tuning for tuning in tuned.tunings if tuning not in tuned.refused]
    # The first trials differ only in what the study varies, so their groups name method and setting.
    firsts = {tuning.done()[0]["folder"]: tuning for tuning in done}
    rows, notes = [], []
    for group in groups([Run.read(folder) for folder in firsts if Path(folder).is_dir()]):
        tuning = firsts[str(group.runs[0].folder)]
        costs = [spent(tuning, trial) for trial in (tuning.done()[0], tuning.best)]
        rows.append([group.label, group.where, *costs, _values_text(tuning)])
        name = " on ".join(filter(None, [group.label, group.where]))
        notes += [f"{name}: {note}" for note in _tuning_notes(tuning)]
    _print_table(["method", "setting"], ["untuned", "tuned"], rows, "with")
    notes += [f"{tuning.name} was not tuned: {why}" for tuning, why in tuned.refused.items()]
    for note in dict.fromkeys(notes):
        print(note)
    print(f"Each had {done[0].trials} trials for {done[0].goal}. The best now run with {len(tuned.seeds)} new seeds.")
    print(f"study     {file}", flush=True)


def _tuning_notes(tuning: Tuning) -> Iterator[str]:
    trials, best = tuning.done(), tuning.best
    yield from failure_notes(tuning)
    if best.get("lucky"):
        yield "no trial stayed at the target in a longer run; the one shown reaches it first"
    elif trials[0].get("lucky"):
        yield "the untuned step sizes did not stay at the target"
    if rejected := sum(trial.get("lucky", False) and trial["cost"] < best["cost"] for trial in trials.values()):
        yield f"{rejected} of the cheaper trials did not stay at the target, or cost more with other seeds"
    for edge in tuning.at_edge:
        yield f"{edge} is at the end of the range of --vary; a value beyond it may be better"
    for path in tuning.lacks:
        yield f"it has no {path}, which was varied for the other methods"
    if tuning.untried:
        yield tuning.untried
    if left := tuning.left:
        yield f"{', '.join(left)} {'was' if len(left) == 1 else 'were'} not tuned: add --vary {left[0]}=…"


def print_pruned(found: Sequence[Pruned]) -> None:
    """Print the fraction of weights kept in each layer, and the metrics of each model. The first model is unpruned."""
    dense, kept = found[0], {model.sparsity: model.kept for model in found[1:]}
    layers = ([name, *(f"{fractions[name]:.1%}" for fractions in kept.values())] for name in dense.kept)
    _print_table(["layer"], [f"kept at {sparsity}" for sparsity in kept], layers)
    print()
    models = ([m.method or "none", m.sparsity, *(f"{v:.4g}" for v in m.metrics.values()), m.path.name] for m in found)
    _print_table(["method", "sparsity"], dense.metrics, models, "parameters")
    from decentral.torch.pruning import readings

    print()
    for note in readings(model.method for model in found):
        print(f"note      {note}")
    print(f"folder    {dense.path.parent}")
