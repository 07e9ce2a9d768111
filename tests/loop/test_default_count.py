"""A user's own loop has no target to end it."""

import numpy as np

import decentral


def test_a_loop_on_own_data_without_a_length_has_1000_rounds(tmp_path):
    X = np.random.default_rng(0).normal(size=(20, 2))
    job = {"graph": "path:2", "data": (X, X[:, 0] > 0), "algorithm": "nids", "step_size": 0.1, "out": str(tmp_path)}
    assert decentral.setup(job).rounds == 1000
