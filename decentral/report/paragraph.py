"""The set-up of a comparison as one paragraph for a paper. It is plain text, which each format escapes."""

import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path

from decentral import algorithms
from decentral.errors import counted
from decentral.report.reading.groups import Group, in_words, problem_text, quoted, range_in_words
from decentral.report.reading.keys import is_factor, key_in_words
from decentral.report.reading.own_names import plain_name
from decentral.report.reading.runs import Run, maximized, title_of
from decentral.report.reading.tuned import Tuned, how_tuned
from decentral.report.tables.comparison import Comparison
from decentral.report.tables.differences import ABSENT, STEP, TUNED, chosen_in_plain_words
from decentral.report.tables.notes import network_notes
from decentral.report.tables.rows import is_timed
from decentral.report.wording import HOW_COUNTED, how_timed, metric_in_words, target_in_words

MOST_NAMED = 12
"""A longer series ends with the number of its other items."""
SCALINGS = {
    "standard": "scaled to mean 0 and variance 1",
    "unit": "scaled to norm 1 in each sample",
    "maxabs": "scaled to a largest magnitude of 1",
}
PARTITIONS = {
    "iid": "at random",
    "sorted": "in the order of their labels",
    "dirichlet": "in Dirichlet-distributed shares of each class",
    "balanced-dirichlet": "in balanced Dirichlet-distributed shares of each class",
    "classes": "by class",
    "group": "by group",
    "as the data says": "as the data set assigns them",
}
GRADIENTS = {"sgd": "minibatch", "saga": "SAGA", "svrg": "SVRG", "l-svrg": "loopless SVRG"}
GOALS = {"modelled": "modelled time", "measured": "measured seconds"}
HOW_CHOSEN = {
    ABSENT: "",
    TUNED: "tuned",
    "fixed": "fixed in advance",
    "partly automatic": "partly fixed in advance and partly chosen automatically",
    "automatic": "chosen automatically in each run",
}


def paragraph(comparison: Comparison) -> str:
    """Describe the problem, data, graphs, methods, tuning and seeds of the runs that have recorded a round."""
    runs = [run for run in comparison.runs if run.rows]
    together = [row.group for row in comparison.rows]
    if not runs:
        return ""
    sentences = [
        *_problems(runs),
        *_data(runs),
        *_graphs(runs),
        *_methods(runs),
        *_step_sizes(runs),
        _seeds(together),
        *_stopping(runs),
        HOW_COUNTED[comparison.traffic],
        *_time(comparison),
        *_lead_and_cedas(runs),
    ]
    return " ".join(sentences)


def _series(texts: Iterable[str], last: str = "and") -> str:
    """Join the distinct texts as in "A, B and C"."""
    items = [text for text in dict.fromkeys(texts) if text]
    if len(items) > MOST_NAMED:
        items = [*items[: MOST_NAMED - 1], f"{len(items) - MOST_NAMED + 1} more"]
    if len(items) < 2:
        return "".join(items)
    return f"{', '.join(items[:-1])} {last} {items[-1]}"


def _by(runs: Iterable[Run], name: Callable[[Run], str]) -> dict[str, list[Run]]:
    found: dict[str, list[Run]] = {}
    for run in runs:
        found.setdefault(name(run), []).append(run)
    return found


def _amount(values: Iterable[object], noun: str) -> str:
    """Return a text such as "1 edge" or "15 to 22 edges", or "" without a value."""
    amount = range_in_words(values)
    if amount in ("", "1"):
        return amount and f"1 {noun}"
    return f"{amount} {noun}s"


def _problems(runs: Sequence[Run]) -> Iterator[str]:
    texts = []
    for description, same in _by(runs, lambda run: problem_text(run) or run.run_record.problem.name).items():
        loss, _, details = description.partition(", ")
        size = _amount((run.run_record.problem.d or None for run in same), "parameter")
        texts.append(_with_details(loss, [details, size]))
    if any(texts):
        yield f"The problem is {_series(texts, 'or')}."


def _with_details(name: str, details: Iterable[str]) -> str:
    if text := ", ".join(filter(None, details)):
        return f"{name} ({text})"
    return name


def _data(runs: Sequence[Run]) -> Iterator[str]:
    """Describe the data sets and their partitions. A problem that makes its own data has neither."""
    runs = [run for run in runs if run.run_record.data.name not in ("", "generated")]
    if not runs:
        return
    data_sets = []
    for name, same in _by(runs, _data_name).items():
        facts = [run.run_record.data for run in same]
        details = [
            _amount((data.rows or None for data in facts), "training sample"),
            _amount((data.test or None for data in facts), "test sample"),
            _amount((data.features for data in facts if not data.text), "feature"),
        ]
        if any(data.scale in SCALINGS for data in facts):
            details.append(_series((SCALINGS.get(data.scale or "", "not scaled") for data in facts), "or"))
        data_sets.append(_with_details(name, details))
    yield f"The data set is {_series(data_sets, 'or')}."
    partitions = []
    for split, same in _by(runs, lambda run: run.run_record.data.split).items():
        name, _, parameters = split.removesuffix(")").partition("(")
        if name == "sorted" and same[0].run_record.data.text:
            name = "in the order of their roles"
        sizes = range_in_words(holding.samples for run in same for holding in run.run_record.data.agents)
        partitions.append(_with_details(PARTITIONS.get(name, name), [parameters, sizes and f"{sizes} per agent"]))
    if any(partitions):
        yield f"The training samples are divided {_series(partitions, 'or')}."


def _data_name(run: Run) -> str:
    name = run.data_name
    if name == "file" and (path := run.settings.get("data.path")):
        return Path(str(path)).name
    return "that of the task" if name == "task" else name


def _graphs(runs: Sequence[Run]) -> Iterator[str]:
    if with_server := [run for run in runs if run.uses_server]:
        agents = _amount((run.run_record.graph.agents for run in with_server), "agent")
        yield f"In {_series(quoted(run.label) for run in with_server)}, a server coordinates {agents}."
    runs = [run for run in runs if not run.uses_server and run.graph_name]
    graphs = _by(runs, lambda run: f"{run.graph_name} {_family(run)}")
    if graphs:
        subject = "The graphs are" if len(graphs) > 1 else "The graph is"
        yield f"{subject} {_series(map(_graph, graphs.values()))}."
    mixing = [run for run in runs if run.uses_weights]
    if weights := _series((run.run_record.graph.weights or "" for run in mixing), "or"):
        whose = f" of {_series(quoted(run.label) for run in mixing)}" if len(mixing) < len(runs) else ""
        yield f"The mixing matrix{whose} has {weights.replace('metropolis', 'Metropolis')} weights."
    for key, event in (("network.loss", "A message is lost"), ("network.sleep", "An agent skips a round")):
        probabilities = sorted({run.settings.get(key, 0.0) for run in runs})
        if any(probabilities):
            yield f"{event} with probability {_series((f'{value:g}' for value in probabilities), 'or')}."


def _family(run: Run) -> str:
    return plain_name(re.sub(r",seed=\d+", "", run.run_record.graph.name))


def _graph(runs: Sequence[Run]) -> str:
    """Describe one graph, or the graphs that the seeds have drawn from one family."""
    facts = [run.run_record.graph for run in runs]
    details = []
    if runs[0].settings.get("graph.label") and not str(runs[0].settings.get("graph.topology")).startswith("file:"):
        details.append(_family(runs[0]))
    if len({graph.name for graph in facts}) > 1:
        details.append("a new one for each seed")
    if facts[0].messages is not None:
        details.append("time-varying")
    details += [_amount((graph.agents for graph in facts), "agent"), _amount((graph.edges for graph in facts), "edge")]
    if gap := range_in_words((run.run_record.graph.gap for run in runs if run.uses_weights), digits=2):
        details.append(f"spectral gap {gap}")
    if any(run.run_record.lost for run in runs):
        details.append("after the loss of agents")
    return _with_details(runs[0].graph_name, details)


def _by_method(runs: Sequence[Run], describe: Callable[[Sequence[Run]], str]) -> str:
    """Return the text that `describe` gives the runs of all methods, or else one such as "x for A and B; y for C"."""
    methods = _by(runs, lambda run: run.label)
    names: dict[str, list[str]] = {}
    for method, own in methods.items():
        names.setdefault(describe(own), []).append(quoted(method))
    if len(names) == 1:
        return next(iter(names))
    return "; ".join(f"{text} for {_series(own)}" for text, own in names.items() if text)


def _methods(runs: Sequence[Run]) -> Iterator[str]:
    titles = [quoted(title_of(own)) for own in _by(runs, lambda run: run.label).values()]
    yield f"We {'compare' if titles[1:] else 'run'} {_series(titles)}."
    yield f"Messages are {_by_method(runs, lambda own: _series(map(_compression, own), 'or'))}."
    yield f"The agents use {_by_method(runs, _work)}."


def _compression(run: Run) -> str:
    record = run.run_record
    if run.is_isolated:
        return "not sent"
    method = run.built_in_method
    may_encode = method is None or isinstance(method, algorithms.PowerGossip | algorithms.Pairs)
    if may_encode and "compressor" not in record.parameters:
        return "encoded by the method itself"
    table = dict(record.parameters.get("compressor") or {})
    name = table.pop("name", "identity")
    if name == "identity":
        return "uncompressed"
    details = [in_words(key, value) for key, value in table.items() if value is not None]
    return f"compressed by {_with_details(plain_name(name), details)}"


def _work(runs: Sequence[Run]) -> str:
    """Return a text such as "SAGA gradients (batch size 8) with 5 local steps per round"."""
    tables = [run.run_record.parameters for run in runs]
    estimators = [table.get("estimator") or {} for table in tables]
    names = [estimator.get("name", "full") for estimator in estimators]
    kinds = _series((GRADIENTS.get(name, plain_name(name)) for name in names), "or")
    batch = range_in_words(estimator.get("batch") or None for estimator in estimators)
    text = _with_details(f"{kinds} gradients", [batch and f"batch size {batch}"])
    steps = range_in_words(table.get("local_steps", 1) for table in tables)
    if steps == "1":
        return text
    return f"{text} with {steps} local steps per round"


def _step_sizes(runs: Sequence[Run]) -> Iterator[str]:
    if how := _by_method(runs, lambda own: _series(map(_how_chosen, own), "or")):
        yield f"The step sizes are {how}."
    factors = [key for run in runs for key in run.settings if is_factor(key)]
    for key in dict.fromkeys(factors):
        values = sorted({run.settings[key] for run in runs if key in run.settings})
        name = key_in_words(key).removesuffix(" factor")
        yield f"The {name} is then multiplied by {_series((f'{value:g}' for value in values), 'or')}."
    tunings = {run: how_tuned(run) for run in runs if run.is_tuned}
    if not any(tuning.goal for tuning in tunings.values()):
        return
    tuned = list(tunings)
    yield f"In each setting, tuning had {_by_method(tuned, lambda own: _effort([tunings[run] for run in own]))}."
    if any(run.settings.get("algorithm.step_size") == "auto" for run in tuned):
        yield "Where no trial did better, each run chose its step sizes automatically."
    seeds = {run.settings.get("seed") for run in tuned}
    if all(tuning.seeds and seeds.isdisjoint(tuning.seeds) for tuning in tunings.values()):
        yield "No trial used the seed of a reported run."


def _how_chosen(run: Run) -> str:
    way = chosen_in_plain_words(run)
    if way == TUNED and how_tuned(run).goal and not run.is_tuned:
        return "left untuned"
    return HOW_CHOSEN[way]


def _effort(tunings: Sequence[Tuned]) -> str:
    """Return a text such as "30 trials per method to minimize the bytes to the target"."""
    trials = _amount((tuning.trials or None for tuning in tunings), "trial") or "the same number of trials"
    goals = []
    for tuning in tunings:
        if tuning.metric:
            goals.append(f"optimize the final {metric_in_words(tuning.metric)}")
        elif tuning.goal:
            goals.append(f"minimize the {GOALS.get(tuning.goal, tuning.goal)} to the target")
    keys = [key.removeprefix("algorithm.") for tuning in tunings for key in tuning.keys if not STEP.fullmatch(key)]
    others = _series(keys)
    return _with_details(f"{trials} per method to {_series(goals, 'or')}", [others and f"also varying {others}"])


def _seeds(together: Sequence[Group]) -> str:
    started = [[run for run in group.runs if run.rows] for group in together]
    counts = [len(runs) for runs in started if runs]
    seeds = sorted({run.settings["seed"] for runs in started for run in runs if "seed" in run.settings})
    named = _series(map(str, seeds))
    if len(seeds) < max(counts):  # The seed of the graph or of the data varies.
        named = ""
    elif len(seeds) > 2 and seeds[-1] - seeds[0] == len(seeds) - 1:
        named = f"{seeds[0]} to {seeds[-1]}"
    return f"Each configuration runs with {_with_details(_amount(counts, 'seed'), [named])}."


def _stopping(runs: Sequence[Run]) -> Iterator[str]:
    """Say when the runs were configured to stop."""
    higher_is_better = maximized(runs)
    targets = _series((target_in_words(run.run_record.target or {}, higher_is_better) for run in runs), "or")
    lengths = _series(map(_length, runs), "or")
    if targets and lengths:
        yield f"A run ends once it reaches {targets}, or else after {lengths}."
    elif targets:
        yield f"A run ends once it reaches {targets}."
    elif lengths:
        yield f"A run has {'at most ' if any(run.run_record.stopped_early for run in runs) else ''}{lengths}."


def _length(run: Run) -> str:
    if epochs := run.settings.get("epochs"):
        return _amount([epochs], "epoch")
    rounds = run.settings.get("rounds")
    return counted(rounds, "round") if isinstance(rounds, int) else ""


def _time(comparison: Comparison) -> list[str]:
    """State the model of time, if the user has described one."""
    if not is_timed(comparison.runs):
        return []
    return how_timed(comparison.runs) + [note.in_paper for note in network_notes(comparison.runs)]


def _lead_and_cedas(runs: Sequence[Run]) -> Iterator[str]:
    """Say if LEAD and CEDAS differ only in their parameters."""
    lead = [run.label for run in runs if run.origin and type(run.built_in_method) is algorithms.LEAD]
    cedas = [run for run in runs if run.origin and type(run.built_in_method) is algorithms.CEDAS]
    if lead and cedas and not any(run.run_record.parameters.get("decay") or run.schedule for run in cedas):
        yield "With a constant step size, CEDAS is LEAD with a rescaled dual variable."
