"""The variant of LT-ADMM-CC in the tutorial, taken from its page."""

from pathlib import Path

import numpy as np
import pytest

import decentral
from decentral.neighborhood.ranks import Ranks
from decentral.state import rows
from decentral.storage.records import read_run_record
from tests.documents.examples import blocks

GUIDE = Path(__file__).parents[2] / "docs/tutorials/compare.md"
CODE = next(block.code for block in blocks(GUIDE) if block.file == "damped.py")
JOB = {"graph": "star:7", "rounds": 40, "published": True, "compressor": "quantize:4", "estimator": "saga"}


@pytest.fixture
def damped(tmp_path):
    (tmp_path / "damped.py").write_text(CODE)
    return f"{tmp_path}/damped.py:Damped"


def test_it_is_short_and_needs_no_settle():
    assert len(CODE.splitlines()) <= 25 and "settle" not in CODE


def test_with_the_feedback_of_form_a_it_has_the_values_and_the_models_of_its_parent(damped, tmp_path):
    """The target keeps the trials short. Near the optimum, the two would round to other levels of the quantizer."""
    job = JOB | {"target": {"grad_norm_sq": 1e-4}, "out": tmp_path}
    parent = decentral.run(decentral.configure(algorithm="lt-admm-cc", **job))
    same = decentral.run(decentral.configure(algorithm=damped, feedback=1.0, **job))
    chosen, inherited = (read_run_record(outcome.folder).parameters for outcome in (parent, same))
    assert inherited == chosen | {"name": damped, "feedback": 1.0}
    assert parent.record["sources"]["step_size"][0] == "search" and parent.rounds > 20
    assert np.allclose(same.x, parent.x, rtol=0, atol=1e-12)
    assert same.row["wire_bytes"] == parent.row["wire_bytes"]


def test_it_resumes(damped, tmp_path, no_search):
    whole = decentral.run(decentral.configure(algorithm=damped, out=tmp_path / "whole", **JOB))
    decentral.run(decentral.configure(algorithm=damped, out=tmp_path, **JOB | {"rounds": 15}))
    resumed = decentral.run(decentral.configure(algorithm=damped, out=tmp_path, **JOB), resume=True)
    assert read_run_record(resumed.folder).sources["step_size"][0] == "checkpoint"
    assert np.array_equal(resumed.x, whole.x)


@pytest.mark.mpi
def test_it_has_the_same_bits_on_ranks(damped):
    experiment = decentral.configure(algorithm=damped, **JOB)
    alone, shared = (decentral.setup(experiment, ranks=ranks, formulas=True) for ranks in (Ranks(), None))
    *_, (_, whole) = decentral.rounds(alone)
    *_, (_, own) = decentral.rounds(shared, complete=False)
    expected = {name: array for name, _, array in rows(whole)}
    for name, kind, array in rows(own):
        if kind in ("agents", "known", "arcs"):
            assert array.tobytes() == expected[name][getattr(shared.hood, kind)].tobytes(), name
    shared.close()
