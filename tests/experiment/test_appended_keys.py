"""A top-level key that is appended to a file lands in its last table."""

import pytest

import decentral
from decentral.errors import TOP_LEVEL_KEYS, ConfigError
from decentral.experiment.schema import TABLES, TOP_KEYS


def test_all_top_level_keys_get_the_hint():
    assert set(TOP_LEVEL_KEYS) == set(TOP_KEYS)


@pytest.mark.parametrize("table", ["algorithm", "algorithm.estimator", "problem", *TABLES])
def test_the_message_says_where_the_key_belongs(table):
    with pytest.raises(ConfigError, match='the top-level key "rounds" must precede'):
        decentral.parse({"algorithm": {"name": "lead", "estimator": {"name": "full"}}}, [f"{table}.rounds=10"])
