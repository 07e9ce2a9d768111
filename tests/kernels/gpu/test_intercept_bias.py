"""A run on a device measures the same bias of a model without an intercept as one on the CPU."""

import pytest

import decentral
from decentral.errors import RunWarning
from tests.support.device import cuda, stand_in  # noqa: F401


def test_the_bias_is_measured_on_the_host(cuda, tmp_path):  # noqa: F811
    keys = {"data": {"name": "diabetes", "scale": "standard"}, "problem": "least-squares", "graph": "ring:4"}
    keys |= {"algorithm": "nids", "step_size": 0.05, "rounds": 2, "out": str(tmp_path)}
    for device in ("cpu", "cuda"):
        with pytest.warns(RunWarning, match=r"no intercept.* about 1.5e\+02 off"):
            decentral.run(keys | {"device": device})
