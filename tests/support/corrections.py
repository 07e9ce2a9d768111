"""The invariant of LT-ADMM-CC on a GPU, for the stand-in and for the real CuPy."""

import numpy as np

import decentral

EXACT_CASES = [("A", "quantize:4"), ("E", "quantize:4"), ("E", "top-k:10")]


def assert_corrections_sum_to_zero(form, compressor):
    method = {"name": "lt-admm-cc", "form": form, "compressor": compressor, "local_steps": 2, "step_size": 0.01}
    table = {"graph": "star:4", "data": {"name": "breast-cancer", "split": "sorted"}, "algorithm": method}
    setup = decentral.setup(decentral.parse(table | {"device": "cuda"}), formulas=True)
    hood = setup.hood
    for k, state in decentral.rounds(setup, 4):
        if form == "A":
            corrections = hood.take(hood.degree * state.x - hood.total(state.z))
        else:
            corrections = hood.take(state.dual - state.p)
        assert np.abs(corrections.sum(axis=0)).max() < 1e-14
        assert k == 0 or np.abs(corrections).max() > 1e-3
