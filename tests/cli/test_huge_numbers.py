"""A number that is too large for a float, or for `int`, gets one short message before anything is built."""

import pytest

import topologies

SETTINGS = [
    "graph=ring:{}",
    "graph=torus:{}x2",
    "graph=erdos-renyi:{},p=0.5",
    "algorithm.compressor=quantize:{}",
    "device=cuda:{}",
]


@pytest.fixture(autouse=True)
def no_graph_is_built(monkeypatch):
    def fail(*arguments):
        pytest.fail("the graph would fill the memory")

    monkeypatch.setattr(topologies, "_call", fail)


@pytest.mark.parametrize("digits", [400, 5000])
@pytest.mark.parametrize("setting", SETTINGS)
def test_a_short_form(setting, digits, command, config):
    overrides = "--set", "graph.agents=", "--set", "algorithm=lead", "--set", setting.format("9" * digits)
    status, _, message = command("run", config, *overrides)
    assert status == 2
    assert f"a number of {digits} digits" in message
    assert len(message) < 200


@pytest.mark.parametrize("key", ["graph.agents", "data.features", "algorithm.step_size"])
def test_an_integer(key, command, config):
    status, _, message = command("run", config, "--set", f"{key}={'9' * 400}")
    assert status == 2
    assert "more than 120 digits" in message


def test_a_product_of_rows_and_columns(command):
    side = "9" * 100
    status, _, message = command("show", f"torus:{side}x{side}")
    assert status == 2
    assert "more than 120 digits" in message


def test_rows_and_columns_count_toward_the_memory(command, config):
    grid = "--set", "graph=grid", "--set", "graph.agents=", "--set", "graph.params={rows=1000000,cols=1000000}"
    status, _, message = command("run", config, *grid)
    assert status == 2
    assert "of memory" in message
