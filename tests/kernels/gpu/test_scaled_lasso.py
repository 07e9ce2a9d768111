"""A preconditioned run with `l1` and `box` gives the same models on a GPU."""

import numpy as np

import decentral


def test_a_preconditioned_nonsmooth_term(cuda, tmp_path):
    X = np.random.default_rng(0).normal([37, 4e4, 0], [0.7, 1e4, 1], size=(60, 3))
    keys = {"data": (X, X @ [3, 1e-4, 0]), "graph": "ring:3", "algorithm": "nids", "step_size": 0.3, "rounds": 30}
    keys["problem"] = {"name": "least-squares", "l1": 0.05, "box": [-1, 2], "precondition": True}
    one, other = (decentral.run(keys | {"device": name, "out": str(tmp_path)}) for name in ("cpu", "cuda"))
    np.testing.assert_allclose(one.x, other.x, rtol=1e-9, atol=1e-12)
    assert 1.99 < other.x[:, 0].max() <= 2
