"""A name or an id of a site always means that site."""

import json
from pathlib import Path

import numpy as np
import pytest

from decentral.errors import ConfigError, GraphError
from decentral.timing.network import Network

COLUMNS = {"name": ["w", "b", "t", "c"], "region": ["x", "x", "y", "y"], "lat": [0] * 4, "lon": [0, 10, 20, 30]}
IDS = ["3", "1", "4", "2"]


@pytest.fixture(autouse=True)
def empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def sites(header, options, names=()):
    rows = zip(*(COLUMNS.get(column, IDS) for column in header.split(",")), strict=True)
    Path("s.csv").write_text("\n".join([header, *(",".join(map(str, row)) for row in rows)]))
    return Network.parse(f"s.csv,coordinates{options}").links(range(3), names, 3).sites.tolist()


@pytest.mark.parametrize(
    "header", ["node_id,lat,lon", "id,name,lat,lon", "region,lat,lon,Site ID", "name,nodeId,lat,lon"]
)
def test_ids_name_the_sites(header):
    assert sites(header, ",at=1+2+3") == sites(header, "", ["1", "2", "3"]) == [1, 3, 0]
    assert sites(header, ",at=all", ["1", "2", "3"]) == [1, 3, 0]


@pytest.mark.parametrize("options", ["", ",at=w+b+c", ",at=all,spread=cyclic", ",at=t"])
@pytest.mark.parametrize("names", [["b", "c", "w"], ["1", "c", "w"]])
def test_named_agents_are_at_their_sites(options, names):
    assert sites("id,name,lat,lon", options, names) == [1, 3, 0]


def test_position_counts_only_if_no_name_matches_and_is_said(capfd):
    assert sites("name,lat,lon", ",at=c+w+b", ["p", "q", "r"]) == [3, 0, 1]
    assert 'placed by position: "p at c"' in capfd.readouterr().err
    with pytest.raises(ConfigError, match='no node for the agent "q"'):
        sites("name,lat,lon", ",at=c+w+b", ["b", "q", "w"])


@pytest.mark.parametrize("file", ["m.csv", "m.json"])
def test_the_diagonal_is_the_latency_within_a_site(file):
    Path("m.csv").write_text(",b,a\nb,4,60\na,80,200\n")
    Path("m.json").write_text(json.dumps({"nodes": ["b", "a"], "matrix": [[4, 60], [80, 200]]}))
    network = Network.parse(f"{file},weight:ms,times=round-trip,at=a+b").scaled(3)
    links = network.links(range(4), (), 4)
    latency = links.routes(np.array([0, 1, 2, 3, 0]), np.array([1, 2, 3, 0, 0])).latency
    np.testing.assert_allclose(latency, 1.5e-3 * np.array([200, 80, 4, 60, 0]))
    assert links.all_to_all(np.ones((4, 4)))[0] == pytest.approx(0.3)


def test_a_matrix_must_match_its_nodes():
    Path("m.json").write_text(json.dumps({"nodes": ["a", "b", "c"], "matrix": [[0, 1], [1, 0]]}))
    with pytest.raises(GraphError, match="needs 3 rows of 3"):
        Network.parse("m.json,weight:ms")
