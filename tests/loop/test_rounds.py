"""A set-up is a value, and `rounds` is the only loop over rounds."""

import ast
import dataclasses
from pathlib import Path

import numpy as np
import pytest

import decentral
from decentral import algorithms, experiment
from decentral.autotune import search
from decentral.errors import ConfigError
from decentral.loop import Setup
from decentral.problems.linear_models import Logistic

TABLE = {
    "rounds": 30,
    "graph": {"topology": "ring", "agents": 5},
    "data": {"name": "synthetic", "rows": 100, "features": 7},
    "algorithm": {
        "name": "lead",
        "compressor": {"name": "quantize", "bits": 4},
        "estimator": {"name": "saga", "batch": 2},
    },
}


@pytest.mark.core
def test_a_loop_of_ones_own_has_the_numbers_of_a_run(tmp_path: Path) -> None:
    chosen = experiment.parse({**TABLE, "out": str(tmp_path)})
    made = decentral.setup(chosen)
    ks, iterates = [], []
    for k, state in decentral.rounds(made):
        ks.append(k)
        iterates.append(state.x.copy())
    assert ks == list(range(31))
    outcome = decentral.run(chosen)
    np.testing.assert_array_equal(iterates[-1], outcome.x)
    assert (
        made.hood.wire_bytes == outcome.row["wire_bytes"] and made.oracle.evaluations.mean() == outcome.row["gradients"]
    )
    assert made.f_star == outcome.record["problem"]["f_star"] and made.facts.L == outcome.record["problem"]["L"]


def test_the_same_problem_for_another_method(tmp_path: Path) -> None:
    made = decentral.setup(experiment.parse(TABLE))
    for _ in decentral.rounds(made, 3):
        pass
    # a number in the place of "auto"
    assert dataclasses.replace(made, method=algorithms.build({"name": "nids"})).method.step_size > 0
    other = dataclasses.replace(made, method=algorithms.build({"name": "nids", "step_size": 0.1}))
    assert other.problem is made.problem
    *_, (k, state) = decentral.rounds(other)
    nids = {"name": "nids", "step_size": 0.1, "estimator": {"name": "saga", "batch": 2}}
    chosen = experiment.parse({**TABLE, "out": str(tmp_path), "algorithm": nids})
    outcome = decentral.run(chosen)
    np.testing.assert_array_equal(state.x, outcome.x)
    assert k == 30 and other.hood.wire_bytes == outcome.row["wire_bytes"]  # counted from its own start


def test_every_method_keeps_the_numbers_that_it_was_tuned_to() -> None:
    """`Setup` tunes what it is given, which may be tuned."""
    ring, line = (
        decentral.setup(experiment.parse({**TABLE, "graph": {"topology": graph}})).facts
        for graph in ("ring:5", "path:5")
    )
    for name in algorithms.NAMES:
        facts = line if algorithms.load(name).trees else ring
        tuned = algorithms.build({"name": name}).tuned(facts)
        assert tuned.tuned(facts) == tuned


def test_runs_of_one_process_share_what_does_not_depend_on_the_method(tmp_path: Path) -> None:
    def made(**more: object) -> decentral.Setup:
        return decentral.setup(experiment.parse({**TABLE, **more}))

    first = made()
    second = made(algorithm={"name": "nids"}, rounds=5, record={"metrics": ["loss"]})
    assert second.problem is first.problem and second.graph is first.graph and second.f_star is None
    assert made(algorithm={"name": "nids"}).f_star == first.f_star is not None
    assert made(seed=1).problem is not first.problem
    file = tmp_path / "own.csv"
    values = []
    for scale in (1, 2):  # a file counts by its content
        file.write_text("label,a\n" + "".join(f"{i % 2},{scale * (i % 7)}\n" for i in range(20)))
        values.append(made(data={"name": "file", "path": str(file)}).data.dataset.X.max())
    assert values[1] == 2 * values[0]


def test_an_error_leaves_nothing_half_made() -> None:
    for _ in range(2):
        with pytest.raises(ConfigError, match="needs a test set"):
            decentral.setup(experiment.parse({**TABLE, "record": {"metrics": ["test_loss"]}}))


def test_methods_are_run_in_one_place() -> None:
    """`.round(` of anything but NumPy, tensors, a base class and a method's own recursion is called once in the package."""
    found = []
    for path in sorted(Path(decentral.__file__).parent.rglob("*.py")):
        for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
            if isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute) and node.func.attr == "round":
                owner = ast.unparse(node.func.value)
                if node.args and owner not in ("np", "super()") and not owner.endswith("._recursion"):
                    found.append(f"{path.name}: {ast.unparse(node)}")
    assert found == ["loop.py: method.round(state, k - setup.first, hood, gradients)"]


def test_a_compressor_that_is_still_to_be_measured_is_refused() -> None:
    made = decentral.setup(experiment.parse(TABLE))
    method = algorithms.build({"name": "lead", "compressor": "auto"})
    with pytest.raises(ConfigError, match="is measured by decentral.setup"):
        next(decentral.rounds(dataclasses.replace(made, method=method)))


def test_the_optimum_is_found_where_rounding_takes_the_least_curvature_below_zero(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    found = Logistic.constants
    monkeypatch.setattr(Logistic, "constants", lambda self: (found(self)[0], np.full(self.n, -1e-17), found(self)[2]))
    made = decentral.setup(experiment.parse({**TABLE, "seed": 9, "algorithm": {"name": "extra", "step_size": 0.1}}))
    assert made.f_star is not None and 0 < made.f_star < np.log(2)


def test_another_seed_inherits_what_it_does_not_change(monkeypatch: pytest.MonkeyPatch) -> None:
    """The optimum and the steps, which take longest; not where the problem or the data of an agent are others."""
    tried: list[object] = []
    choose = search.search
    monkeypatch.setattr(search, "search", lambda *given: (tried.append(given), choose(*given))[1])

    def made(l2: float, split: str, seed: int) -> Setup:
        table = {"data": {"name": "wine", "split": split}, "problem": {"name": "softmax", "l2": l2}, "seed": seed}
        return decentral.setup(
            experiment.parse({**table, "graph": {"topology": "ring:5"}, "algorithm": {"name": "nids"}})
        )

    first, same = made(0.1, "sorted", 0), made(0.1, "sorted", 1)
    assert len(tried) == 1 and same.method == first.method and same.f_star == first.f_star
    assert made(0.2, "sorted", 1).f_star != first.f_star and len(tried) == 2
    others = made(0.2, "iid", 1), made(0.2, "iid", 2)
    assert len(tried) == 4 and others[0].f_star != others[1].f_star


def test_a_setup_does_not_change_after_its_construction() -> None:
    made = decentral.setup(experiment.parse(TABLE), formulas=True)
    with pytest.raises(dataclasses.FrozenInstanceError):
        made.rounds = 3
    shorter = made.amended(rounds=3)
    assert (made.rounds, shorter.rounds) == (30, 3)
    assert shorter.method is made.method and shorter.choice is made.choice
