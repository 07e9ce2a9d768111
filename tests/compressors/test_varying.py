"""Sparsifiers with a varying number of entries: which they keep, and that only those are sent and counted."""

from itertools import product

import networkx as nx
import numpy as np
import pytest

from decentral import configure, setup
from decentral.compressors import CWMP, TopK
from decentral.errors import ConfigError
from decentral.neighborhood import HEADER
from decentral.testing import check_algorithm
from tests.cases import hood_of

pytestmark = pytest.mark.core


def round_trip(compressor, v, key):
    return compressor.decode(compressor.encode(v, key), v.shape[1], v.dtype)


@pytest.mark.parametrize("exponent", [0, 1, 2])
def test_where_all_cost_the_same_cwmp_is_top_k(vectors, key_of, exponent):
    v = vectors(40)
    equal = CWMP(fraction=0.3, costs=(0.1, 0.1), exponent=exponent)
    assert (round_trip(equal, v, key_of(len(v))) == round_trip(TopK(k=12), v, key_of(len(v)))).all()
    assert (
        equal.delta(40) == TopK(k=12).delta(40)
        and (round_trip(CWMP(fraction=1.0, costs=(1.0, 7.0)), v, key_of(len(v))) == v).all()
    )


def test_cwmp_buys_what_is_worth_most(key_of):
    """It stays within its budget, and adding the largest dropped entry would match the best possible selection."""
    v = np.random.default_rng(0).standard_normal((50, 9))
    c = CWMP(fraction=0.4, costs=(2.0, 6.0, 20.0), layers=(2, 4, 3))
    kept, prices, masks = round_trip(c, v, key_of(50)), c.prices(9), np.array(list(product((0, 1), repeat=9)))
    assert prices.tolist() == [1, 1, 3, 3, 3, 3, 10, 10, 10] and c == CWMP(0.4, (2.0, 6.0, 20.0), (2, 4, 3))
    assert ((kept != 0) @ prices <= 0.4 * 44).all() and len({np.count_nonzero(row) for row in kept}) > 2
    best = ((v**2) @ masks[masks @ prices <= 0.4 * 44].T).max(axis=1)
    assert ((kept**2).sum(axis=1) + ((v - kept) ** 2).max(axis=1) >= best).all()
    assert (round_trip(CWMP(0.4, (1.0, 3.0, 10.0), (4, 8, 6)), v, key_of(50)) == kept).all()


@pytest.mark.parametrize("exponent", [0, 1, 2])
def test_a_message_spends_its_budget(exponent, key_of):
    """Less than the cost of one entry is left over. With exponent 0, it is top-k until the budget is spent."""
    v = np.random.default_rng(0).standard_normal((50, 40))
    c = CWMP(fraction=0.3, costs=(1.0, 5.0), exponent=exponent)
    kept = round_trip(c, v, key_of(50))
    spent = (kept != 0) @ c.prices(40)
    assert (spent <= 36).all() and (spent > 36 - 5).all()
    if exponent == 0:
        for row, sent in zip(v, kept, strict=True):
            assert (sent == round_trip(TopK(k=np.count_nonzero(sent)), row[None], key_of(1))).all()


def test_a_mean_counts_what_is_sent():
    hood, c = hood_of(nx.cycle_graph(3)), CWMP(fraction=0.2, costs=(1.0, 4.0))
    v = np.zeros((3, 20))
    v[0, :10], v[1, 10:], v[2] = 1, 1, 1  # 10 cheap ones; 2 dear ones; 10 cheap ones
    mean = hood.mean(hood.to_neighbors(c, v, 0))
    assert (mean[0, :10] == 2 / 3).all() and np.count_nonzero(mean) == 12
    places = 3 + 2 + 3  # bytes of a bitmap, of two places
    assert hood.wire_bytes - hood.down_bytes == 3 * (HEADER + 4) + 22 * 8 + places and hood.down_bytes == 3 * (
        HEADER + 160
    )
    assert hood.ideal_bits == 22 * (64 + 5) + 3 * 20 * 64


@pytest.mark.slow
def test_rows_of_varying_length_have_the_same_bits_in_every_layout():
    check_algorithm("sa-pef", compressor={"name": "cwmp", "costs": [1, 2], "fraction": 0.6})


def test_neighbors_expect_rows_of_one_length(tmp_path):
    with pytest.raises(ConfigError, match="cwmp sends rows of varying length.*LEAD"):
        setup(configure(algorithm="lead", compressor="cwmp", graph="ring:4", problem="quadratic", out=str(tmp_path)))


def test_layers_of_another_model_are_refused(tmp_path):
    costly = {"name": "cwmp", "costs": [1, 2], "layers": [3, 4]}
    with pytest.raises(ConfigError, match="layers add up to 7, and the model has 10 entries"):
        setup(
            configure(
                algorithm="ef",
                compressor=costly,
                graph="ring:4",
                problem={"name": "quadratic", "d": 10},
                out=str(tmp_path),
            )
        )
