"""Every registered method has the properties of `check_properties`, and each property catches its fault."""

from dataclasses import dataclass

import pytest

from decentral import algorithms
from decentral.algorithms.choco_sgd import ChocoSGD
from decentral.algorithms.lt_admm import LTADMM
from decentral.errors import ConfigError
from decentral.testing import ContractError, check_properties
from decentral.testing.properties import PROPERTIES
from tests.all_cases import ALL_CASES

WITHOUT_NETWORK = {"network": "it is tested with the defaults"}
WITH_NETWORK = ["lt-admm-cc", "lead", "fedavg"]
"""A search and a training take seconds, so these methods stand for their families."""
if ALL_CASES:
    WITH_NETWORK = algorithms.NAMES


def violated(method, exceptions, **parameters):
    try:
        check_properties(method, exceptions=exceptions, **parameters)
    except ContractError as error:
        assert "It raised" not in str(error)
        return {message.partition(":")[0] for message in error.broken}
    return set()


@pytest.mark.parametrize("name", algorithms.NAMES)
def test_a_method_lacks_exactly_the_listed_properties(name):
    assert violated(name, WITHOUT_NETWORK) == set(algorithms.load(name).lacking_properties)


@pytest.mark.parametrize("name", WITH_NETWORK)
def test_a_method_trains_a_network_with_its_defaults(name):
    assert violated(name, dict.fromkeys(["rest", "shift", "renumbering"], "they are tested above")) == set()


@pytest.mark.core
@pytest.mark.parametrize(
    ("name", "parameters"),
    [
        *[("lt-admm-cc", {"form": form, "penalty": 2.5, "relaxation": 0.7}) for form in "ABCDE"],
        ("lt-admm", {"penalty": 2.5, "relaxation": 0.7}),
        ("lead", {"warm_start": True}),
        ("lead", {"local_steps": 3, "momentum": 0.5}),
        ("cedas", {"warm_start": True, "local_steps": 3, "momentum": 0.5}),
        ("choco-sgd", {"compressor": {"name": "top-k", "k": 5}}),
        ("dyna-cold", {"compressor": "absolute"}),
        ("dpdc3", {"compressor": "absolute"}),
        ("diloco", {"compress_down": True}),
        ("fedavg", {"sends": "change"}),
        ("primal-dual", {"delay": True}),
    ],
)
def test_variants_have_the_properties(name, parameters):
    assert violated(name, WITHOUT_NETWORK, **parameters) == set()


@dataclass(frozen=True)
class ZeroEdges(LTADMM):
    def init(self, x, hood, oracle):
        state = super().init(x, hood, oracle)
        state.z[...] = 0
        return state


@dataclass(frozen=True)
class FavorsAgentZero(ChocoSGD):
    def round(self, s, k, hood, oracle):
        s.x[0] -= 0.1 * oracle(s.memory, s.x, k)[0]
        return super().round(s, k, hood, oracle)


def test_each_property_catches_its_fault(no_search):
    """A search would find a dual step with which even the first method trains the network."""
    assert violated(ZeroEdges, {}) == {"rest", "shift", "network"}
    assert violated("choco-sgd", WITHOUT_NETWORK, zero_references=True) == {"rest", "shift"}
    assert violated(FavorsAgentZero, WITHOUT_NETWORK) == {"renumbering"}


@pytest.mark.core
def test_a_registered_name_gets_its_exceptions(monkeypatch):
    monkeypatch.delitem(PROPERTIES, "network")
    assert violated("deepsqueeze", None) == set()


def test_an_unknown_exception_is_refused():
    with pytest.raises(ConfigError, match='did you mean "shift"'):
        check_properties("lead", exceptions={"shifts": "a typing error"})
