"""Methods on drawn changing graphs, with lost messages and sleeping agents."""

import numpy as np
import pytest

import decentral
from decentral import compressors
from decentral.algorithms import LEAD, LTADMM, NIDS, DynaCOLD
from decentral.errors import ConfigError
from decentral.experiment import memory
from decentral.neighborhood.ranks import Ranks
from decentral.testing.components import ContractError
from tests.all_cases import covering
from tests.support.drawn_graphs import ADMM, METHODS, ROUNDS, SEEDS, Drawn


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("name", METHODS)
def test_the_iterates_are_those_of_a_loop_over_agents_and_arcs(name, seed, tmp_path):
    Drawn.of(seed).compare(name, tmp_path)


@pytest.mark.parametrize(("name", "seed"), covering(METHODS, SEEDS))
def test_a_resumed_run_has_the_same_bits(name, seed, tmp_path):
    Drawn.of(seed).resumes_with_the_same_bits(name, tmp_path, Ranks())


@pytest.mark.mpi
@pytest.mark.parametrize(("name", "seed"), covering(METHODS, SEEDS[::-1]))
def test_ranks_have_the_same_bits(name, seed, tmp_path):
    Drawn.of(seed).resumes_with_the_same_bits(name, tmp_path, Ranks.start())


def job(algorithm, graph="one-peer:8", **keys):
    return {"algorithm": algorithm, "graph": graph, "problem": {"name": "quadratic", "d": 4}} | keys


@pytest.mark.parametrize(
    ("name", "keys"),
    [
        ("lead", {"graph": "matchings:6"}),
        ("cedas", {"graph": "ring:6", "network": {"sleep": 0.3}}),
        ("cold", {"graph": "ring:6", "network": {"loss": 0.3, "retransmit": False}}),
    ],
)
def test_a_variant_with_searched_step_sizes_is_exact(name, keys, tmp_path, short_search):
    keys = keys | {"rounds": 2000, "target": {"grad_norm_sq_worst": 1e-16}, "out": str(tmp_path)}
    outcome = decentral.run(job({"name": name, "compressor": "quantize:4"}, **keys))
    assert outcome.status == "target" and outcome.record["sources"]["step_size"][0] == "search"
    assert "on changing edges" in outcome.record["variant"]


@pytest.mark.parametrize("network", [{}, {"loss": 0.3}])
def test_a_static_graph_with_retransmission_is_no_variant(network, tmp_path):
    method = {"name": "lead"} | METHODS["lead"]
    outcome = decentral.run(job(method, "ring:6", network=network, rounds=5, out=str(tmp_path)), try_remedies=False)
    assert not outcome.record["variant"] and outcome.record.get("retransmits", False) == bool(network)


@pytest.mark.parametrize(
    "name", [name for name in compressors.NAMES if name != "auto" and not compressors.load(name).varying]
)
def test_every_compressor_keeps_the_sum_of_the_dual_variables(name):
    compressor = {"name": name} | ({"k": 2} if name.endswith(("-k", "-k-quantize")) and name != "block-top-k" else {})
    method = {"name": "lead", "compressor": compressor} | METHODS["lead"]
    setup = decentral.setup(job(method, "ring:4,active=0.3", rounds=ROUNDS), optimum=False)
    *_, (_, state) = decentral.rounds(setup, ROUNDS)
    assert np.abs(state.dual.sum(axis=0)).max() < 1e-12 < np.abs(state.dual).max()


@pytest.mark.parametrize("name", ["lead", "lt-admm", "lt-admm-cc"])
def test_a_round_encodes_only_the_arcs_that_it_uses(name, monkeypatch):
    setup = decentral.setup(job({"name": name} | METHODS[name], "matchings:16", rounds=3), optimum=False)
    rows, encode = set(), setup.hood._encode
    monkeypatch.setattr(setup.hood, "_encode", lambda kind, c, v, *rest: rows.add(len(v)) or encode(kind, c, v, *rest))
    list(decentral.rounds(setup, 3))
    assert rows == {16}


def test_the_memory_check_counts_the_references_of_all_arcs(monkeypatch, tmp_path):
    """One reference for each of the 40 · 39 arcs takes 2.5 MB. A round doubles that."""
    keys = {
        "problem": {"name": "least-squares"},
        "data": (np.eye(80, 200), np.linspace(0, 1, 80)),
        "rounds": 2,
        "out": str(tmp_path),
    }
    method = {"name": "lead"} | METHODS["lead"]
    monkeypatch.setattr(memory, "available_memory", lambda: 4e6)
    decentral.setup(job(method, "complete:40") | keys, optimum=False)
    for changes in {"graph": "matchings:40"}, {"graph": "complete:40", "network": {"sleep": 0.1}}:
        with pytest.raises(ConfigError, match="most of it for the state"):
            decentral.setup(job(method) | keys | changes, optimum=False)


class FalseClaim(LEAD):
    changing = True


class NeedsAllEdges(NIDS):
    changing = True

    def round(self, s, k, hood, oracle):
        s.x += 0.01 * (hood.degree - hood.whole.degree)
        return super().round(s, k, hood, oracle)


class ReadsReferences(DynaCOLD):
    edgewise = True


@pytest.mark.parametrize(
    ("method", "reason"),
    [
        (FalseClaim, "would read what was not sent"),
        (ReadsReferences, "each arc has a reference of its own"),
        (NeedsAllEdges, "declares an exact method"),
    ],
)
def test_a_false_claim_is_found(method, reason):
    with pytest.raises(ContractError, match=f"with lost messages.*{reason}"):
        decentral.check_algorithm(method)
    if method is not NeedsAllEdges:
        with pytest.raises(ConfigError, match=reason):
            list(decentral.rounds(decentral.setup(job({"name": method}), formulas=True, optimum=False), 1))


class Forgetful(LTADMM):
    def round(self, s, k, hood, oracle):
        return super().round(s, k, hood, oracle)


class Mindful(Forgetful):
    asynchronous = True


def test_a_subclass_is_told_what_it_loses():
    def said(name, **keys):
        lines = []
        decentral.setup(job({"name": name} | ADMM, **keys), optimum=False, say=lambda *line: lines.append(str(line)))
        return " ".join(line for line in lines if "inherit" in line)

    note = said(Forgetful, graph="ring:4")
    assert "asynchronous = True, step_units = (), takes_masses = True" in note and "lost messages" not in note
    assert "sends lost messages again" in said(Forgetful, graph="ring:4", network={"loss": 0.1})
    with pytest.raises(ConfigError, match="set asynchronous = True in the class"):
        said(Forgetful)
    assert "asynchronous" not in said(Mindful, network={"loss": 0.1})
    assert not said("lt-admm")
