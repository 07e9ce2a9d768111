"""Step sizes on "auto": their quality over fixed cases, and the properties of the search."""

import dataclasses
import math
from collections import Counter

import numpy as np
import pytest

import decentral
from decentral import experiment, runner
from decentral.autotune import constants, plan, surrogate
from decentral.autotune.scorer import Trials
from decentral.loop import Setup
from decentral.problems.reference import optimum
from tests.autotune.cases import quantile, rounds_to_target

LOGISTIC = {
    "problem": {"name": "logistic", "l2": 0.01},
    "data": {"name": "breast-cancer", "split": "sorted"},
    "graph": {"topology": "ring:8"},
}
QUADRATIC = {"problem": {"name": "quadratic", "d": 10, "mu": 0.5, "L": 1.0}}
# The rounds to the target by case number.
REFERENCE = {
    0: 114, 2: 91, 3: 486, 5: 238, 6: 101, 7: 840, 10: 548, 12: 185, 13: 83, 14: 98, 16: 158, 19: 179, 20: 128,
    22: 154, 24: 84, 25: 23, 27: 68, 28: 241, 30: 963, 31: 406, 33: 625, 35: 303, 37: 162, 39: 2430, 40: 178,
    41: 420, 42: 386, 46: 116, 48: 26, 49: 2426, 52: 175, 53: 183, 54: 254, 55: 68, 57: 108, 59: 174, 62: 888,
    68: 301, 72: 575, 75: 203,
}  # fmt: skip


def parsed(**tables: object) -> experiment.Experiment:
    return experiment.parse({"rounds": 3000, **tables})


def rounds_to(prepared: Setup, digits: float = 8) -> float:
    """Return the rounds in which the largest squared gradient norm of an agent's model falls by these digits."""
    first = None
    for k, state in decentral.rounds(prepared, 3000):
        error = np.square(prepared.problem.evaluate(state.x)[1]).sum(axis=1).max()
        first = first or error
        if error < 10**-digits * first:
            return k
    return math.inf


@pytest.mark.long
def test_quantiles_of_the_rounds_to_the_target() -> None:
    """Rounding may send the search another way in any one case, so only quantiles are bounded. A miss counts as inf."""
    ratios = {number: rounds_to_target(number) / rounds for number, rounds in REFERENCE.items()}
    median, p90, p95 = (quantile([*ratios.values()], share) for share in (0.5, 0.9, 0.95))
    assert median < 1.05 and p90 < 1.25 and p95 < 2, {number: ratio for number, ratio in ratios.items() if ratio > 1.05}


@pytest.mark.core
@pytest.mark.parametrize("target", [{}, {"gap": 1e-8}, {"grad_norm_sq": 1e-4, "consensus": 1e-10}], ids=str)
def test_the_expected_rounds_are_those_of_the_run(tmp_path, target: dict) -> None:
    e = parsed(algorithm={"name": "nids"}, graph={"topology": "ring:16"}, target=target, out=str(tmp_path), **QUADRATIC)
    messages: list[str] = []
    prepared = decentral.setup(e, optimum=False, say=messages.append)
    needed = decentral.run(e).rounds if target else rounds_to(prepared, 10)
    assert int(messages[-1].split("expects ")[1].split()[0]) == pytest.approx(needed, abs=2)


def test_eight_bits_get_the_step_sizes_of_no_compression() -> None:
    """The variance of 8-bit quantization is negligible, and that of 2 bits is not."""

    def chosen(compressor: object) -> tuple[float, float]:
        prepared = decentral.setup(
            parsed(algorithm={"name": "lead", "compressor": compressor}, **LOGISTIC), optimum=False
        )
        return prepared.method.step_size, prepared.method.mixing_step

    two, eight = (chosen({"name": "quantize", "bits": bits}) for bits in (2, 8))
    assert eight == pytest.approx(chosen("identity")) and eight != pytest.approx(two)


def test_reference_step_stays_stable_if_a_message_has_one_entry() -> None:
    """With λ = 2/(1 + ω) the h_i of DIANA do not converge to the gradients, which a short trial does not reveal."""
    data = {"name": "synthetic", "features": 128, "samples": 60, "shift": 1.0}
    one = {"name": "diana", "compressor": {"name": "rand-k", "k": 1}}
    e = parsed(algorithm=one, problem={"name": "logistic", "l2": 0.1}, data=data, graph={"topology": "ring:8"})
    assert decentral.setup(e, optimum=False).method.reference_step * 128 < 1.6


def test_float32_runs_get_the_steps_of_float64() -> None:
    one, other = (
        decentral.setup(parsed(algorithm={"name": "nids"}, dtype=t, **LOGISTIC), optimum=False)
        for t in ("float32", "float64")
    )
    assert one.method.step_size == pytest.approx(other.method.step_size, rel=0.1)


@pytest.mark.parametrize("table, why", [
    ({"name": "lead", "step_size": 0.1, "mixing_step": 0.5, "reference_step": 0.5}, 'no step size is "auto"'),
    ({"name": "choco-sgd"}, "an error floor"), ({"name": "lead", "estimator": "sgd", "step_size": 0.1}, "an error floor"),
], ids=lambda v: v if isinstance(v, str) else v["name"])  # fmt: skip
def test_when_formulas_stay(table: dict, why: str) -> None:
    e = parsed(algorithm=table, graph={"topology": "ring:8"}, rounds=299, **QUADRATIC)
    prepared = decentral.setup(e, optimum=False)
    assert (
        why in plan.make_plan(dataclasses.replace(prepared, method=e.method()[0], facts=None), prepared.facts, {}).why
    )
    tuned = e.method()[0].tuned(prepared.facts)
    assert {f.name: getattr(prepared.method, f.name) for f in dataclasses.fields(tuned)} == vars(tuned)


def test_the_surrogate_is_as_flat_as_the_losses_at_their_optimum() -> None:
    """The wine data are separable, so the curvature keeps falling long after the gradient has become small."""
    e = parsed(
        problem={"name": "softmax", "l2": 1e-4},
        data={"name": "wine"},
        graph={"topology": "ring:4"},
        algorithm={"name": "nids"},
    )
    prepared = decentral.setup(e, optimum=False, formulas=True)
    path = surrogate.lbfgs_path(prepared.problem, prepared.start[0], prepared.facts.L, 0.0, 100)
    found = surrogate.fit(prepared.problem, path, 16, 16, is_convex=True).curvatures[:-1]
    exact = np.linalg.eigvalsh(prepared.problem.hessian(optimum(prepared.problem, prepared.hood, 1e-12)[0]) / 4)
    assert found[-1] == pytest.approx(exact[-1], rel=0.05) and found[0] < 2 * exact[0]


@pytest.mark.parametrize("algorithm, target", [
    ({"name": "lt-admm"}, {}),
    ({"name": "lt-admm-cc", "form": "A", "compressor": {"name": "rand-k", "fraction": 0.85}}, {"grad_norm_sq": 1e-10}),
    ({"name": "fedavg", "compressor": "quantize:4"}, {"grad_norm_sq": 1e-6}),
    ({"name": "diana", "compressor": "quantize:2", "estimator": {"name": "l-svrg", "batch": 8}}, {"grad_norm_sq": 1e-6}),
], ids=["exact", "coarse", "bias", "sampled"])  # fmt: skip
def test_a_search_keeps_to_its_budget(monkeypatch: pytest.MonkeyPatch, algorithm: dict, target: dict) -> None:
    """Without the budget, each of these searches would take seconds."""
    rounds = Counter()
    readings = Trials._readings

    def counted(trials, method, seed):
        k = 0
        for reading in readings(trials, method, seed):
            rounds[trials.prices.round] += reading.k - k
            k = reading.k
            yield reading

    monkeypatch.setattr(Trials, "_readings", counted)
    monkeypatch.setattr(plan, "SEARCH_SECONDS", 0.9)
    table = {"problem": {"name": "softmax", "l2": 1e-3}, "data": {"name": "digits"}, "graph": {"topology": "torus:16"}}
    assert decentral.setup(parsed(algorithm=algorithm, target=target, **table), optimum=False).expected is not None
    assert 0 < max(price * count for price, count in rounds.items()) < 1.5 * plan.SEARCH_SECONDS


@pytest.mark.parametrize("samples", [10, 40], ids=["their span", "principal directions"])
def test_projecting_wide_data_preserves_the_smoothness(monkeypatch: pytest.MonkeyPatch, samples: int) -> None:
    monkeypatch.setattr(surrogate, "MAX_HESSIAN_ENTRIES", 4000)
    data = {"name": "synthetic", "features": 600, "samples": samples, "scale": "unit"}
    e = parsed(algorithm={"name": "lead", "compressor": {"name": "rand-k", "k": 500}}, **LOGISTIC | {"data": data})
    prepared = decentral.setup(e, optimum=False)
    narrow = surrogate.reduced_problem(lambda agents, every: prepared.problem, prepared.problem, prepared.facts)
    assert narrow.d <= constants.WIDTH and narrow.constants()[0].max() == pytest.approx(prepared.facts.L)
    assert prepared.expected is not None and rounds_to(prepared) < 2 * prepared.expected


def test_a_search_that_runs_out_of_budget_keeps_its_best_candidate(monkeypatch: pytest.MonkeyPatch) -> None:
    """This happens on large, dense graphs, where rounds are expensive."""
    monkeypatch.setattr("decentral.autotune.plan.SEARCH_SECONDS", 0.1)
    prepared = decentral.setup(parsed(algorithm={"name": "lead", "compressor": "quantize"}, **LOGISTIC), optimum=False)
    assert prepared.expected is not None and rounds_to(prepared) < 3000


def test_a_module_gets_a_learning_rate(tmp_path) -> None:
    """Its smoothness is unknown, so several rates are tried. A rate of 0.01 would misclassify 63 % of the digits."""
    pytest.importorskip("torch", reason="PyTorch is not installed")
    (tmp_path / "net.py").write_text(
        "from torch import nn\ndef net(features, classes): return nn.Linear(features, classes)\n"
    )
    wrong = []
    for name in ("lead", "d-psgd"):
        prepared = decentral.setup(parsed(
            algorithm={"name": name, "estimator": {"name": "sgd", "batch": 16}}, graph={"topology": "ring:4"}, dtype="float32",
            problem={"name": "torch", "model": f"{tmp_path}/net.py:net", "loss": "cross-entropy"}, data={"name": "digits"},
        ))  # fmt: skip
        *_, (_, state) = decentral.rounds(prepared, 100)
        wrong.append(float(prepared.problem.error_rate(state.x.mean(axis=0, keepdims=True))[0]) / 4)
    assert max(wrong) < 0.2, wrong


@pytest.mark.core
def test_a_given_step_is_kept() -> None:
    e = parsed(algorithm={"name": "lead", "step_size": 0.2}, graph={"topology": "ring:8"}, **QUADRATIC)
    assert decentral.setup(e, optimum=False).method.step_size == 0.2


def test_other_step_sizes_are_searched_for_a_given_reference_step() -> None:
    """The given value is larger than any that the search would try."""
    method = {"name": "lead", "compressor": {"name": "rand-k", "fraction": 0.6}, "reference_step": 1.0}
    prepared = decentral.setup(parsed(algorithm=method, graph={"topology": "ring:8"}, **QUADRATIC), optimum=False)
    assert prepared.expected is not None and rounds_to(prepared) < 3000


@pytest.mark.long
def test_local_steps_suit_what_gradients_and_messages_cost(tmp_path) -> None:
    """Expensive gradients get few local steps, and expensive messages many. Both beat the default in modelled time."""

    def run(t_g: float, **keys: object) -> runner.Outcome:
        problem = {"name": "logistic", "l2": 0.1 if t_g == 1 else 0.001}
        table = {"time": {"t_g": t_g}, "target": {"grad_norm_sq": 1e-10}, "problem": problem}
        return decentral.run(parsed(algorithm={"name": "lt-admm-cc", **keys}, out=str(tmp_path), **LOGISTIC | table))

    chosen = []
    for t_g in (1.0, 1e-6):
        outcome = run(t_g, local_steps="auto", form="auto")
        assert outcome.status == "target" and outcome.row["modelled_seconds"] < run(t_g).row["modelled_seconds"]
        chosen.append(outcome.record["parameters"]["local_steps"])
    assert chosen[0] < 5 < chosen[1] and outcome.record["parameters"]["form"] == "E"


def test_local_steps_that_cannot_be_tried_are_the_default() -> None:
    messages: list[str] = []
    e = parsed(algorithm={"name": "scaffold", "local_steps": "auto", "estimator": "sgd"}, **LOGISTIC)
    prepared = decentral.setup(e, optimum=False, say=messages.append)
    assert prepared.method.local_steps == 5 and "using the default local_steps = 5" in " ".join(messages)
    assert dataclasses.replace(prepared, method=e.method()[0]).method.local_steps == 5


def test_local_steps_and_compressor_may_both_be_chosen() -> None:
    algorithm = {"name": "lt-admm-cc", "local_steps": "auto", "compressor": "auto"}
    prepared = decentral.setup(parsed(algorithm=algorithm, graph={"topology": "ring:4"}, **QUADRATIC), optimum=False)
    assert rounds_to(prepared) < 300


def test_no_rounds_are_predicted_for_a_given_step_size_that_is_too_small() -> None:
    messages: list[str] = []
    algorithm = {"name": "choco-sgd", "step_size": 0.01, "compressor": "quantize:4"}
    decentral.setup(
        parsed(algorithm=algorithm, target={"grad_norm_sq": 1e-4}, **LOGISTIC), optimum=False, say=messages.append
    )
    assert "lowest error at the end of the trials" in messages[-1]


@pytest.mark.usefixtures("short_search")
@pytest.mark.parametrize(("graph", "share"), [("star:4", 0.95), ("path:4", 1.0)])
def test_an_open_batch_shortens_the_step_where_agents_keep_their_noise(graph: str, share: float) -> None:
    """A leaf of this star gives its own model the weight 3/4, and an end of the path 2/3."""
    keys = {"graph": graph, "data": "breast-cancer", "problem": {"l2": 0.1}, "rounds": "auto"}
    keys |= {"target": {"grad_norm_sq_worst": 1e-8}, "algorithm": "nids"}
    exact, sampled = (decentral.setup(keys | {"estimator": name}, optimum=False) for name in ("full", "saga"))
    assert sampled.method.step_size == pytest.approx(share * exact.method.step_size)
