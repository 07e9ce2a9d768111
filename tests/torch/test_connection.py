"""The graph and the method that `join` builds."""

import pytest

import decentral
from decentral import logs
from decentral.errors import ConfigError, RunWarning
from decentral.neighborhood.ranks import Ranks

pytest.importorskip("torch", reason="PyTorch is not installed")


def test_pairs_warns_of_a_large_star():
    from decentral.torch.loop.ranks.connection import connect

    experiment = decentral.configure(graph="star:24", algorithm={"name": "pairs", "step_size": 1.0})
    with logs.listening(logs.to_warnings), pytest.warns(RunWarning, match='can diverge.*"one-peer"'):
        connect(experiment, Ranks.start(), 300).hood.close()


def test_uniform_weights_are_refused():
    from decentral.torch.loop.ranks.connection import connect

    experiment = decentral.configure(graph={"topology": "star:5", "weights": "uniform"}, algorithm="lt-admm-cc-inner")
    with pytest.raises(ConfigError, match='join does not support graph.weights = "uniform"'):
        connect(experiment, Ranks.start(), 300)


@pytest.mark.core
@pytest.mark.parametrize(
    ("name", "released"),
    [
        (
            "lt-admm-cc",
            {
                "dual_step": 0.0032879776328052198,
                "reference_step": 0.2768361581920904,
                "relaxation": 0.22787805398035965,
            },
        ),
        ("lead", {"dual_step": 1.0, "mixing_step": 0.20369515011547346, "reference_step": 0.2768361581920904}),
        ("cedas", {"dual_step": 1.0, "mixing_step": 0.20369515011547346, "reference_step": 0.2768361581920904}),
        ("cold", {"mixing_step": 0.0766382584825561}),
    ],
)
def test_saved_states_keep_the_formulas_of_their_release(name, released):
    """The values are those that 0.5.0 computes."""
    from decentral.torch.loop.choice.defaults_migration import with_first_formulas
    from decentral.torch.loop.ranks.connection import connect

    table = {"name": name, "step_size": 1.0, "compressor": "quantize:4"}
    experiment = decentral.configure(graph="star:5", algorithm=table)
    connection = connect(experiment, Ranks.start(), 3000)
    connection.hood.close()
    method = with_first_formulas(connection.method, experiment.algorithm, connection.facts)
    assert {key: getattr(method, key) for key in released} == released
    assert method != connection.method


def test_only_a_new_training_measures_the_error_of_top_k():
    from decentral.torch.loop.choice.defaults_migration import formula_marks, with_formulas
    from decentral.torch.loop.ranks.connection import connect

    table = {"name": "lead", "step_size": 1.0, "compressor": "top-k:300"}
    experiment = decentral.configure(graph="star:5", algorithm=table)
    connection = connect(experiment, Ranks.start(), 3000)
    connection.hood.close()

    def method_of(saved):
        return with_formulas(formula_marks(saved), connection.method, experiment.algorithm, connection.facts)

    released = method_of({"first_formulas": False, "block_gains": False})
    assert (released.mixing_step, released.reference_step) == (1.0, 0.5)
    assert method_of(formula_marks(None)) == method_of(None)
    assert method_of(None).reference_step < 0.1
