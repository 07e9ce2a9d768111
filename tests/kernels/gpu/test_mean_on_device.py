"""exchange = "mean" averages on the device, with the bits of the CPU."""

import numpy as np
import pytest

from decentral.algorithms.common_model import Averager
from decentral.compressors import build
from decentral.compressors.eden import Eden
from decentral.errors import NonFiniteError, TransportError
from decentral.kernels import gpu
from decentral.neighborhood.error_tally import ErrorTally
from tests.kernels.gpu import strict
from tests.support.common_model import Exchanges, resumed_on_another_device

CASES = {
    "padding": {"agents": 3, "d": 2700},
    "agents without a range": {"agents": 5, "d": 1100, "dtype": "float64", "codec": Eden(3)},
    "block gains": {"agents": 4, "d": 3072, "codec": Eden(1), "has_exponents": False, "momentum": 0.0},
    "short rows": {"agents": 2, "d": 400, "codec": Eden(4)},
    "quantize": {"agents": 3, "d": 2700, "codec": build({"name": "quantize", "bits": 4})},
    "top-k": {"agents": 2, "d": 1100, "codec": build({"name": "top-k", "k": 40})},
}


@pytest.mark.parametrize("case", CASES)
def test_the_exchanges_have_the_bits_of_the_cpu_and_one_process_fetches_nothing(cuda, case):
    expected = Exchanges(**CASES[case]).arrays()
    exchanges = Exchanges(**CASES[case], device=cuda)
    before = strict.counts["fetched"]
    found = exchanges.arrays()
    assert strict.counts["fetched"] == before
    for name, array in expected.items():
        assert array is None or cuda.fetch(found[name])[0].tobytes() == array.tobytes(), name


def test_each_pass_of_eden_is_one_kernel(cuda):
    exchanges = Exchanges(3, 2700, has_exponents=False, device=cuda)
    with gpu.recording() as launched:
        exchanges.send(0)
        exchanges.pull(0)
    assert launched == [f"common_{name}<float, 2>" for name in ("send", "average", "pull")]


def test_the_errors_are_tallied_as_on_the_cpu(cuda):
    tallies = []
    for device in None, cuda:
        exchanges = Exchanges(3, 2700, device=device)
        exchanges.hood.tally = ErrorTally(np.zeros(3))
        exchanges.send(0)
        tallies.append(exchanges.hood.tally.of_agents)
    assert tallies[0].all()
    np.testing.assert_array_equal(*tallies)


def test_the_next_fetch_reports_bad_entries_and_damaged_messages(cuda, monkeypatch):
    exchanges = Exchanges(3, 2700, device=cuda)
    exchanges.send(0)
    exchanges.hood.fetch()
    exchanges.state.received[:, 4:8] = 255
    exchanges.pull(0)
    with pytest.raises(TransportError, match="scale"):
        exchanges.hood.fetch()

    exchanges = Exchanges(3, 2700, device=cuda)
    exchanges.x[1, -1] = np.inf
    exchanges.send(1)
    with pytest.raises(NonFiniteError, match="agent 1 would send"):
        exchanges.hood.fetch()

    def damaging(averager, payloads, *fields, reply=Averager.reply):
        payloads[1, 0, 4:8] = 255
        return reply(averager, payloads, *fields)

    monkeypatch.setattr(Averager, "reply", damaging)
    exchanges.send(0)
    with pytest.raises(TransportError, match="scale"):
        exchanges.hood.fetch()


@pytest.mark.parametrize("devices", [("cpu", "cuda"), ("cuda", "cpu")], ids=" to ".join)
def test_a_run_resumes_on_the_other_device(cuda, tmp_path, devices):
    resumed, straight = resumed_on_another_device(tmp_path, *devices)
    np.testing.assert_allclose(resumed.x, straight.x, rtol=1e-9)
