"""A column says which node has a row, by name."""

import json
from pathlib import Path
from typing import Any

import networkx as nx
import numpy as np
import pandas
import pytest

import decentral
from decentral.errors import ConfigError, DataError
from decentral.experiment import parse

pytestmark = pytest.mark.core

STAR = "Paris,Lyon\nParis,Nice\nParis,Brest\n"
SITES = ["Paris"] * 7 + ["Lyon"] * 4 + ["Nice"] * 3 + ["Brest"] * 2
METHOD = {"name": "d-psgd", "step_size": 0.1}


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def configured(values: list[Any], column: str = "site", edges: str = STAR, graph: str = "g.csv", **keys: Any) -> Any:
    Path("g.csv").write_text(edges)
    Path("d.csv").write_text(f"a,{column},label\n" + "".join(f"{i / 7},{v},{i % 2}\n" for i, v in enumerate(values)))
    data = {"path": "d.csv", **({"group": "site"} if column == "site" else {}), **keys}
    return parse({"rounds": 2, "graph": graph, "algorithm": METHOD, "data": data, "problem": {"precondition": False}})


def holdings(e: Any) -> tuple[dict[str, int], str]:
    """The rows of each node, and all messages."""
    logged: list[str] = []
    setup = decentral.setup(e, say=logged.append, optimum=False)
    names = setup.graph.names or map(str, range(setup.graph.n_agents))
    return dict(zip(names, setup.problem.sizes.tolist(), strict=True)), "\n".join(logged)


@pytest.mark.parametrize(("column", "keys"), [("site", {}), ("site", {"split": "group"}), ("agent", {})])
def test_each_node_gets_its_rows(column: str, keys: dict[str, str]) -> None:
    sizes, logged = holdings(configured(SITES, column, **keys))
    assert sizes == {"Brest": 2, "Lyon": 4, "Nice": 3, "Paris": 7} and "no effect" not in logged


def test_case_and_spaces_do_not_matter_and_are_reported() -> None:
    sizes, logged = holdings(configured([" PARIS ", *SITES[1:]]))
    assert sizes["Paris"] == 7 and '"PARIS" as "Paris"' in logged


@pytest.mark.parametrize("column", ["site", "agent"])
def test_numbers_are_names_too(column: str) -> None:
    assert holdings(configured([10, 10, 10, 2, 1, 1], column, "10,1\n10,2\n"))[0] == {"1": 2, "2": 1, "10": 3}


@pytest.mark.parametrize("column", ["site", "agent"])
def test_a_misspelt_name_is_refused(column: str) -> None:
    with pytest.raises(DataError, match=r'"Brset" \(did you mean "Brest"\?\); these nodes have no rows: Brest'):
        holdings(configured([*SITES[:-2], "Brset"], column))


def test_numbers_go_to_named_nodes_only_with_a_warning() -> None:
    sizes, logged = holdings(configured([0, 1, 2, 3, 3], "agent"))
    assert sizes["Paris"] == 2 and "0 is Brest, 1 is Lyon" in logged
    with pytest.raises(DataError, match='no node is called "5"; these nodes have no rows: 0'):
        holdings(configured([1, 2, 3, 5], "agent", graph="ring:4"))


@pytest.mark.parametrize("column", ["site", "agent"])
def test_sites_may_count_from_one_on_a_family(column: str) -> None:
    sizes, logged = holdings(configured([*range(1, 11), 2, 10, 10], column, graph="ring:10"))
    assert [*sizes.values()] == [1, 2, *[1] * 7, 3] and "1 is node 0, and 10 is node 9" in logged


def test_other_groups_are_assigned_at_random_and_other_agents_are_features() -> None:
    assert "the 6 groups are assigned to the 4 agents" in holdings(configured([*"uvwxyz"], split="group"))[1]
    assert "without data.split, group i" in holdings(configured([0, 1, 2, 3], graph="ring:4", split="group"))[1]
    assert "counts as a feature" in holdings(configured([9, 240, 14, 1], "agent", graph="ring:4"))[1]


def test_rows_outside_the_largest_component_are_left_out() -> None:
    e = configured([*SITES, "Bastia"], edges=STAR + "Bastia,Ajaccio\n", graph="g.csv,component=largest")
    sizes, logged = holdings(e)
    assert e.graph.params == {"component": "largest"} and sum(sizes.values()) == 16 and "component: Bastia" in logged


def test_arrays_name_the_nodes_of_a_networkx_graph() -> None:
    X, y, graph = np.arange(6.0)[:, None], np.arange(6) % 2, nx.Graph([("n10", "n2"), ("n10", "n1")])
    e = decentral.configure(
        graph=graph, data=(X, y, ["n10"] * 3 + ["n2"] * 2 + ["n1"]), algorithm=METHOD, precondition=False
    )
    assert [*holdings(e)[0].items()] == [("n1", 1), ("n2", 2), ("n10", 3)]


def test_a_frame_with_text_columns_and_arrays() -> None:
    frame = pandas.DataFrame({"ward": [*"abab"], "age": [0.5, 0.1, 0.2, 0.3]})
    e = decentral.configure(
        graph=[("u", "v")], data=(frame, [0, 1, 1, 0], [*"uvvv"]), algorithm=METHOD, precondition=False
    )
    sizes, logged = holdings(e)
    assert sizes == {"u": 1, "v": 3} and '"ward" (2 values)' in logged


def test_a_checkpoint_of_another_partition_is_refused() -> None:
    e = configured(SITES)
    record = decentral.run(e).record
    record |= {"status": "interrupted", "data": record["data"] | {"split": "iid"}}
    (e.folder / "run.json").write_text(json.dumps(record))
    with pytest.raises(ConfigError, match='was computed with the split "iid"'):
        decentral.run(e, resume=True)
