"""The balanced Dirichlet partition."""

from typing import Any

import numpy as np
import pytest

from decentral import data
from decentral.data import Dataset, split
from decentral.errors import DataError

pytestmark = pytest.mark.core

NAME = "balanced-dirichlet"


@pytest.fixture(scope="module")
def digits() -> Dataset:
    return data.load("digits")


def counts(dataset: Dataset, agents: int, seed: int, **parameters: Any) -> np.ndarray:
    """(agents, classes): the rows that each agent has of each class."""
    owner = split(dataset, agents, seed, NAME, **parameters)
    return np.bincount(owner * 10 + dataset.indices(), minlength=agents * 10).reshape(agents, 10)


@pytest.mark.slow
@pytest.mark.parametrize("alpha", [0.001, 0.1, 1.0])
@pytest.mark.parametrize("agents", [1, 7, 11, 16, 100])
def test_each_agent_has_half_the_mean_size_and_stops_filling_at_the_mean(
    digits: Dataset, agents: int, alpha: float
) -> None:
    table, mean = counts(digits, agents, 3, alpha=alpha), len(digits.y) / agents
    assert table.sum() == len(digits.y) and table.sum(axis=1).min() >= mean / 2 - 1
    before = np.cumsum(table, axis=1) - table
    assert before[table > 0].max() < mean + 1


def test_each_pool_has_its_share_of_the_rows(digits: Dataset) -> None:
    sizes = counts(digits, 16, 0, alpha=0.1, pool=6).sum(axis=1)
    np.testing.assert_allclose(np.add.reduceat(sizes, [0, 6, 12]), np.array([6, 6, 4]) / 16 * len(digits.y), atol=1)


def test_a_small_alpha_concentrates_the_classes(digits: Dataset) -> None:
    tables = [counts(digits, 16, 0, alpha=alpha) for alpha in (0.01, 0.1, 1000)]
    largest = [(table.max(axis=1) / table.sum(axis=1)).mean() for table in tables]
    assert largest[0] > largest[1] > 0.4 and largest[2] < 0.15


def test_the_seed_decides(digits: Dataset) -> None:
    first, again, other = (split(digits, 8, seed, NAME) for seed in (1, 1, 2))
    assert (first == again).all() and (first != other).any()


def test_one_row_per_agent(digits: Dataset) -> None:
    assert sorted(split(data.load("digits", rows=12), 12, 0, NAME)) == list(range(12))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "parameters", "message"),
    [
        ("digits", {"alpha": 0}, "split.alpha = 0: give a number from 0.001"),
        ("digits", {"pool": 1}, "split.pool = 1: give the number of agents in a pool"),
        ("digits", {"pool": 2.5}, "split.pool = 2.5"),
        ("diabetes", {}, '"balanced-dirichlet" partitions by class, and this data has regression targets'),
        ("breast-cancer", {"alpha": 0.001}, "divided 2 classes so that each of 10 agents .* give a larger split.alpha"),
    ],
)
def test_errors(name: str, parameters: dict[str, Any], message: str) -> None:
    with pytest.raises(DataError, match=message):
        split(data.load(name), 10, 0, NAME, **parameters)
