"""The exchanges of a common model, without a local step."""

import signal
from unittest.mock import patch

import numpy as np

import decentral
from decentral.algorithms.common_model import CommonModel, CommonState
from decentral.algorithms.inner_dual import LocalGains
from decentral.algorithms.parts import part_sizes
from decentral.compressors.eden import Eden
from tests.support.watching import run_or_stop

TWO_BITS = Eden(2)


class Exchanges:
    def __init__(self, agents, d, dtype="float32", codec=TWO_BITS, has_exponents=True, momentum=0.5, device=None):
        experiment = decentral.configure(graph=f"complete:{agents}", problem="consensus", dtype=dtype)
        self.hood = decentral.setup(experiment, formulas=True).hood
        if device is not None:
            self.hood.to_device(device)
            decentral.kernels.device = device  # The set-up has selected the CPU.
        give = self.hood.give
        self.model = CommonModel(codec, 1.0, has_exponents, 2, momentum)
        layout = self.model.layout(d, self.hood)
        arrays = {name: give(np.zeros((agents, width), kind)) for name, (width, kind) in layout.items()}
        self.state = CommonState(common=give(np.zeros((agents, d), dtype)), **arrays)
        rng = np.random.default_rng(0)
        x, dual, v = rng.standard_normal((3, agents, d), dtype)
        self.x, self.dual = give(x), give(dual)
        gains = rng.random((agents, -(-d // 256)), dtype)
        gains[:, 0] = 0
        self.gains = LocalGains(*map(give, (gains, np.exp(4 * v), np.ones_like(gains))))

    def send(self, k):
        self.model.send(self.state, self.x, self.gains, k, self.hood)()

    def pull(self, k, mask=None):
        self.model.pull(self.state, self.x, self.dual, k, self.hood, mask)

    def arrays(self):
        for k in range(4):
            self.send(k)
            self.pull(k)
        self.model.pull(self.state, None, self.dual, 0, self.hood)
        size = part_sizes(self.x.shape[1], 2)[0]
        self.pull(0, mask=self.hood.give((np.arange(size)[None] % 3 > 0).astype(self.x.dtype)))
        return vars(self.state) | {"x": self.x, "dual": self.dual}


def resumed_on_another_device(folder, first, second):
    """Return a run that changes its device while two exchanges are in flight, and the same run on the CPU."""
    method = {"name": "lt-admm-cc-inner", "step_size": 0.01, "exchange": "mean", "delay": 2, "parts": 2}
    table = {
        "graph": "complete:3",
        "problem": {"name": "least-squares", "l2": 0.1},
        "data": {"name": "synthetic", "features": 1300, "samples": 4},
        "algorithm": method | {"compressor": "eden:2", "outer_momentum": 0.5},
        "rounds": 9,
        "out": f"{folder}/moved",
    }
    send = CommonModel.send
    rounds = []

    def send_until_stopped(model, state, x, gains, k, hood):
        rounds.append(k)
        if k == 4:
            signal.raise_signal(signal.SIGTERM)
        return send(model, state, x, gains, k, hood)

    with patch.object(CommonModel, "send", send_until_stopped), patch("decentral.runner.running.attempt.HEARTBEAT", 0):
        assert run_or_stop(decentral.parse(table | {"device": first})).rounds == 5
        resumed = decentral.run(table | {"device": second}, resume=True)
    assert rounds == list(range(9))
    return resumed, decentral.run(table | {"out": f"{folder}/straight"})
