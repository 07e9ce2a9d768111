"""A study and its comparison name the keys that were dropped, that differ, and that have no effect."""

import pytest

from decentral.report import groups, read_runs, table
from decentral.report.tables.differences import differences
from decentral.study import grid
from tests.support.cautions import cautions

LEAD = 'name = "lead", step_size = 0.05, mixing_step = 0.5, reference_step = 1.0'
DEFAULTS = "another choice starts from its own defaults."


@pytest.fixture
def written(tmp_path):
    def write(text):
        file = tmp_path / "s.toml"
        file.write_text(f'rounds = 4\nout = "{tmp_path}"\n{text}')
        return file

    return write


@pytest.fixture
def ran(written, command, tmp_path):
    def run(text):
        assert command("study", written(text), "--workers", "1").status == 0
        return read_runs(tmp_path / "s")

    return run


@pytest.mark.parametrize(
    ("shared", "study", "notes"),
    [
        (
            'algorithm = { name = "lead", step_size = 0.05 }',
            'vary.algorithm.name = ["lead", "cedas", "nids"]',
            [f"algorithm.step_size = 0.05 for CEDAS, NIDS: {DEFAULTS}"],
        ),
        (
            'algorithm = { name = "lead", compressor = { name = "quantize", bits = 4 } }',
            'vary.algorithm.name = ["lead", "cedas", "nids"]',
            ["algorithm.compressor for NIDS: there is no such key."],
        ),
        (
            'algorithm = "lead"',
            'vary.algorithm = { name = ["lead", "nids"], local_steps = [2, 3] }',
            ["algorithm.local_steps for NIDS: there is no such key."],
        ),
        (
            'algorithm = "lead"',
            'vary.algorithm.compressor = { name = ["quantize", "identity"], bits = [2, 3] }',
            ["algorithm.compressor.bits for identity: there is no such key."],
        ),
        (
            'algorithm = { name = "lead", estimator = { name = "saga", batch = 7 } }',
            'vary.algorithm.estimator.name = ["saga", "sgd", "full"]',
            [f"algorithm.estimator.batch = 7 for full: {DEFAULTS}"],
        ),
        (
            'algorithm = { name = "lead", step_size = 0.05 }',
            'vary.algorithm = [{ name = "nids" }, { name = "lead", step_size = 0.1 }]',
            [f"algorithm.step_size = 0.05 for NIDS: {DEFAULTS}"],
        ),
        (
            'algorithm = "lead"\ngraph = { topology = "erdos-renyi", agents = 8, params.p = 0.5 }',
            'vary.graph.topology = ["erdos-renyi", "ring"]',
            [f"graph.params.p = 0.5 for ring: {DEFAULTS}"],
        ),
        (
            'algorithm = { name = "lead", step_size = 0.05, estimator = "saga" }',
            'vary.algorithm = { name = ["lead", "cedas"], step_size = [0.1], estimator.batch = [3] }',
            [],
        ),
    ],
)
def test_dropped_keys_are_named(written, shared, study, notes):
    graph = "" if "graph" in shared else 'graph = "ring:4"'
    plan = grid.load(written(f"{graph}\n{shared}\n[study]\n{study}"))
    assert list(plan.dropped) == [f"The study drops {note}" for note in notes]


def test_study_and_comparison_print_a_dropped_key(written, command, tmp_path):
    file = written(
        'graph = "ring:4"\nproblem = "quadratic"\nalgorithm = { name = "nids", step_size = 0.05 }\n'
        '[study.vary]\nalgorithm.name = ["nids", "extra"]'
    )
    note = "The study drops algorithm.step_size = 0.05 for EXTRA"
    assert note in command("study", file, "--workers", "1").out
    assert note in command("compare", tmp_path / "s").out
    assert not cautions(table([run for run in read_runs(tmp_path / "s") if run.label == "NIDS"]))


def test_a_study_ends_with_the_notes_of_its_comparison(written, command):
    file = written(
        'graph = "ring:4"\nproblem = "quadratic"\nalgorithm = { name = "d-psgd", step_size = 0.05 }\n'
        "faults = [{ round = 2, agents = [1] }]\nstudy.seeds = 1"
    )
    assert "lost 1 agent" in command("study", file, "--workers", "1").out


def test_labels_have_sizes_and_options_of_graphs(ran):
    runs = ran(
        f'problem = "quadratic"\nalgorithm = {{ {LEAD} }}\n[study.vary]\n'
        'graph = [{ topology = "ring:5" }, { topology = "torus:3x3" }, { topology = "erdos-renyi:6", params.p = 0.9 }]'
    )
    assert [group.label for group in groups(runs)] == [
        "LEAD (ring, agents=5)",
        "LEAD (torus:3x3, agents=9)",
        "LEAD (erdos-renyi, agents=6, p=0.9)",
    ]


def test_keys_that_vary_together_or_between_methods_are_all_named(ran):
    runs = ran(
        'graph = "ring:4"\nalgorithm.name = "nids"\n[study]\nvary.algorithm.mixing_step = [1.0]\ncases = [\n'
        '{ algorithm = { step_size = 0.1, estimator = { name = "saga", batch = 3 } } },\n'
        '{ algorithm = { step_size = 0.2, estimator = { name = "sgd", batch = 5 } } },\n'
        '{ algorithm = { name = "extra", step_size = 0.2, estimator = { name = "sgd", batch = 7 } } }]'
    )
    labels = [group.label for group in groups(runs)]
    assert labels == ["NIDS (step_size=0.1, saga, batch=3)", "NIDS (step_size=0.2, sgd, batch=5)", "EXTRA"]
    assert differences(groups(runs)).lines["EXTRA"][:2] == ("sgd", "7")


def test_methods_that_ignore_the_graph_or_its_weights(ran):
    runs = ran(
        'problem = "quadratic"\ngraph.agents = 5\n[study.vary]\nalgorithm.step_size = [0.1]\n'
        'algorithm.name = ["nids", "lt-admm", "fedavg"]\ngraph.weights = ["metropolis", "lazy"]'
    )
    text = " ".join(cautions(table(runs)))
    assert "LT-ADMM on" in text and "ignores the mixing weights" in text
    assert "the server of FedAvg does not use the graph's edges or weights" in text and "NIDS" not in text


def test_a_varied_key_does_not_leak_into_a_varied_table(written):
    vary = '[study.vary]\ngraph = [{ topology = "star:4" }]\n"graph.weights" = ["lazy", "uniform"]'
    study = grid.load(written(f'algorithm = "nids"\n{vary}'))
    assert "uniform" not in repr(study.runs[0])
