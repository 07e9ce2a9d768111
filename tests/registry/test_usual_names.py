"""An unknown name leads to the same method, or to none."""

import pytest

from decentral import algorithms
from decentral.errors import ConfigError

pytestmark = pytest.mark.core


@pytest.mark.parametrize(
    "asked, remark",
    [
        ("dsgt", ' (did you mean "diging"?)'),
        ("Gradient Tracking", ' (did you mean "diging"?)'),
        ("local_sgd", ' (did you mean "fedavg"?)'),
        ("EDAS", ' (did you mean "exact-diffusion"?)'),
        ("ad-psgd", " (it is not implemented)"),
        ("mudag", ""),
    ],
)
def test_usual_names(asked, remark):
    with pytest.raises(ConfigError) as raised:
        algorithms.load(asked)
    assert f'"{asked}"{remark}; known' in str(raised.value)
