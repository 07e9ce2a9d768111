"""A verdict on thinned rows is that of the same runs with a row in every round, or it names no winner.

The studies are drawn. Their errors fall at a constant rate, and some have noise.
"""

import re
from collections import Counter
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from decentral.report import Run
from decentral.report.tables.comparison import compared
from decentral.report.tables.graph_verdict import graph_verdict
from tests.all_cases import repetitions

ROUNDS, LEVEL = 400, 1e-4
WINNERS = re.compile(
    r"(?:^|\. )(?P<methods>[A-C](?:(?:, | and )[A-C])*) (?:each )?(?:needs?|has|have) the (?P<what>[a-z, ]+?)(?= on |\.| after)"
    r"|By (?P<cost>[^,]+), the best graphs? (?:is|are) (?P<graphs>\w+(?:(?:, | and )(?:ring|star|torus))*)"
)


def made(method, graph, seed, errors, sent=8):
    rounds = np.arange(len(errors), dtype=float)
    trace = dict.fromkeys(("round", "gradients", "seconds", "modelled_seconds"), rounds)
    trace |= {"wire_bytes": 4 * sent * rounds, "gap": errors}
    config = f'seed = {seed}\nalgorithm.name = "{method}"\ngraph.topology = "{graph}"\n'
    record = {"status": "finished", "label": method, "graph": {"agents": 4, "edges": 4}}
    return Run(Path(f"{method}-{graph}-{seed}"), config, record, trace)


def drawn_study(rng):
    runs, noise = [], rng.choice([0, 0, 0.1, 0.3])
    methods, seeds = "ABC"[: rng.integers(2, 4)], rng.integers(1, 4)
    for graph in ["ring", "star", "torus"][: rng.integers(1, 4)]:
        for method in methods:
            needed, sent = rng.choice([60, 100, 100, 300]) * rng.uniform(0.92, 1.08), rng.choice([8, 8, 24])
            for seed in range(seeds):
                errors = LEVEL ** (np.arange(ROUNDS + 1) / needed) * rng.lognormal(0, noise, ROUNDS + 1)
                runs.append(made(method, graph, seed, errors, sent))
    return runs


def thinned(run, every):
    return replace(run, trace={name: column[::every] for name, column in run.trace.items()})


def winners(comparison):
    """Return the winners that the text names, by cost, and the rows with bold cells, by column and graph."""
    found = {}
    for text in (comparison.verdict(), *graph_verdict(comparison)):
        for claim in WINNERS.finditer(text):
            if claim["graphs"]:
                found["graph", claim["cost"]] = claim["graphs"]
            for cost in re.findall("bytes|rounds|gradients|gap", claim["what"] or ""):
                found["method", cost] = claim["methods"]
    for column in comparison.columns:
        for row, cell in zip(comparison.rows, column.cells, strict=True):
            if cell.is_best:
                found.setdefault(("bold", column.key, row.group.where), []).append(row.label)
    return found


def test_thinned_studies_name_the_winners_of_their_twins_or_none():
    seen = Counter()
    for seed in range(repetitions(30, 300)):
        rng = np.random.default_rng(seed)
        whole = drawn_study(rng)
        every = {method: rng.choice([1, 2, 5, 16]) for method in "ABC"}
        twins = [thinned(run, every[run.label]) for run in whole]
        budget = rng.choice([f"rounds={rng.integers(3, 200)}", f"bytes={rng.integers(100, 2000)}"])
        for kind, aim in (("target", {"to": {"gap": LEVEL}}), ("budget", {"at": str(budget)})):
            right, said = winners(compared(whole, **aim)), winners(compared(twins, **aim))
            assert said.items() <= right.items(), (seed, aim)
            seen.update((kind, key[0], key in said) for key in right)
    assert len(seen) == 12
    assert sum(count for (_, _, is_said), count in seen.items() if is_said) > seen.total() / 2


@pytest.mark.core
@pytest.mark.parametrize(("needed", "every", "bold"), [(159, 1, "AB"), (159, 5, ""), (165, 5, ""), (166, 5, "A")])
def test_a_win_needs_a_lead_beyond_the_tie_and_the_spacing(needed, every, bold):
    steps = {"A": np.arange(200) < 155, "B": np.arange(200) < needed}
    runs = [thinned(made(method, "ring", 0, 1e-9 + misses), every) for method, misses in steps.items()]
    found = winners(compared(runs, {"gap": LEVEL}))
    assert "".join(found.get(("bold", "rounds", ""), "")) == bold
    assert found.get(("method", "rounds")) == {"A": "A"}.get(bold)


@pytest.mark.core
@pytest.mark.parametrize(
    ("at", "said"),
    [
        ("rounds=30", "By gap after 30 rounds, the runs do not decide between A and B."),
        ("rounds=32", "A has the lowest gap after 32 rounds."),
        ("rounds=190", "A has the lowest gap after 190 rounds."),
    ],
)
def test_a_budget_between_two_rows_needs_a_lead_in_both(at, said):
    faster, slower = (made(name, "ring", 0, rate ** np.arange(200)) for name, rate in (("A", 0.9), ("B", 0.92)))
    assert compared([thinned(faster, 16), slower], at=at).verdict() == said


@pytest.mark.core
@pytest.mark.parametrize(
    ("methods", "data", "contests"), [("AB", "x", "methods"), ("A", "xy", "settings"), ("AB", "xy", "pairs of method")]
)
def test_the_verdict_on_graphs_says_what_it_counts(methods, data, contests):
    runs = []
    for name in data:
        for graph, rate in (("ring", 0.9), ("star", 0.5)):
            for method in methods:
                run = made(method, graph, 0, rate ** np.arange(200))
                runs.append(replace(run, config=f'{run.config}data.name = "{name}"\n'))
    assert f"the best graph is star for all {contests}" in graph_verdict(compared(runs, {"gap": LEVEL}))[0]
