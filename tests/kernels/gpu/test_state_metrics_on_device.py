"""Metrics of the state and `compression_error` have the values of the CPU on a device, and leave its run as it is."""

import numpy as np
import pytest

import decentral
from decentral.neighborhood.ranks import Ranks
from tests.support.state_metrics import UNUSUAL, named


@pytest.mark.parametrize("method", [UNUSUAL[i] for i in (0, 3, 5, 7)], ids=str)
def test_a_device_records_the_values_of_the_cpu(cuda, no_search, tmp_path, method):
    def run(device, metrics):
        keys = {"rounds": 2, "graph": "complete:4", "problem": {"name": "quadratic", "d": 9}, "out": str(tmp_path)}
        e = decentral.configure(**keys, algorithm=method, device=device, metrics=["consensus", *metrics])
        return decentral.run(e, ranks=Ranks(), try_remedies=False)

    metrics = ["compression_error", *named("size", "models", "apart")]
    expected, found = run("cpu", metrics), run("cuda", metrics)
    assert expected.row["compression_error"] > 0
    for name in ("compression_error", "size", "models", "apart"):
        np.testing.assert_allclose(found.trace[name], expected.trace[name], rtol=1e-6, atol=1e-20)
    assert found.x.tobytes() == run("cuda", []).x.tobytes()
