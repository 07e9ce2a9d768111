"""`Experiment.method` builds a built-in method once, and a user's at every call."""

import pytest

import decentral

pytestmark = pytest.mark.core

OWN = """
from dataclasses import dataclass
from decentral.compressors import Quantize

@dataclass(frozen=True)
class Mine(Quantize):
    pass
"""


def test_a_built_in_method_is_shared_until_its_table_changes():
    first, second = (decentral.configure(algorithm={"name": "lead", "step_size": 0.5}, seed=seed) for seed in (1, 2))
    assert first.method()[0] is second.method()[0]
    second.algorithm["step_size"] = 0.25
    assert [e.method()[0].step_size for e in (first, second)] == [0.5, 0.25]


def test_a_users_component_is_not_shared(tmp_path):
    (tmp_path / "mine.py").write_text(OWN)
    e = decentral.configure(algorithm={"name": "lead", "compressor": {"name": f"{tmp_path}/mine.py:Mine"}})
    assert e.method()[0].compressor is not e.method()[0].compressor
