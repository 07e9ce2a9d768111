"""LT-ADMM-CC with AdamW and exchange = "mean": its equations, its invariant, and its keys."""

from dataclasses import replace

import numpy as np
import pytest

import decentral
from decentral import algorithms
from decentral.algorithms.base import PLAIN
from decentral.algorithms.common_model import Averager, Ranges
from decentral.compressors import Identity
from decentral.errors import ConfigError
from decentral.kernels.entry_gains import WITHDRAWN

pytestmark = pytest.mark.core
AGENTS, D, RATE = 3, 1400, 0.01
PARTS = {1: [slice(0, D)], 2: [slice(0, 768), slice(768, D)], 3: [slice(0, 512), slice(512, 1024), slice(1024, D)]}
MEAN = {"name": "lt-admm-cc-inner", "exchange": "mean", "step_size": RATE}


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)  # `configure` stores the data below results/.


def lossy(v):
    return 0.04 * np.tanh(v / 0.05)


class Lossy(Identity):
    """It is smooth, so that rounding cannot flip a code."""

    def encode(self, v, key):
        return super().encode(lossy(v), key)


def set_up(method, **keys):
    rng = np.random.default_rng(0)
    X = rng.normal(size=(4 * AGENTS, D)) * np.exp(rng.normal(size=D)) / 30
    data = {"X": X, "y": 5 * rng.normal(size=len(X)), "agent": np.repeat(range(AGENTS), 4)}
    data["intercept"] = False
    problem = {"name": "least-squares", "l2": 0.1, "precondition": False}
    experiment = decentral.configure(algorithm=MEAN | method, agents=AGENTS, problem=problem, data=data, **keys)
    return decentral.setup(experiment, optimum=False)


def block_means(a):
    """Give each entry the mean of its block."""
    blocks = np.split(a, range(256, a.shape[1], 256), axis=1)
    return np.hstack([0 * block + block.mean(axis=1, keepdims=True) for block in blocks])


def transcription(gradient, rounds, parts, delay, local_steps, outer_momentum, dual_step):
    x, m, v, raw, dual = np.zeros((5, AGENTS, D))
    c, u, r, exponents = np.zeros((4, D))
    due = {}

    def apply(part, G, own, q):
        dual[:, part] += G * (own - q)
        u[part] = outer_momentum * u[part] + q
        x[:, part] += q + outer_momentum * u[part] - own
        c[part] += q + outer_momentum * u[part]

    for n in range(1, rounds * local_steps + 1):
        g = gradient(x)
        if n in due:
            apply(*due[n])
        m += 0.1 * (g - m)
        m_hat = m / (1 - 0.9**n)
        v += 0.05 * ((m_hat + (g - m_hat) / np.sqrt(AGENTS) + dual) ** 2 - v)
        raw += 0.05 * (block_means(g**2) - raw)
        root = np.sqrt(v / (1 - 0.95**n))
        x -= RATE * (0.01 * x + (m_hat + dual) / (root + 1e-8))
        if n % local_steps:
            continue
        cycle, number = divmod(n // local_steps - 1, parts)
        part = PARTS[parts][number]
        e = np.log2(root / block_means(root)).round().clip(-11, 4)
        renewed = np.arange(D)[part]
        if cycle == 0:
            e = np.floor(block_means(e) + 0.5)
        else:
            renewed = renewed[renewed % 256 // 8 == (cycle - 1) % 32]
        exponents[renewed] = np.ceil(e.mean(axis=0))[renewed]
        P = np.minimum(block_means(root), np.sqrt(raw / (1 - 0.95**n)))
        G = (dual_step * P.mean(axis=0) / (parts * local_steps * RATE) * 2**exponents)[part]
        own = lossy(x[:, part] - c[part])
        limit = np.sqrt(np.square(own).mean(axis=0))
        q = lossy(own.mean(axis=0) + np.clip(r[part] / G, -limit, limit))
        r[part] += G * (own.mean(axis=0) - q)
        due[n + delay] = part, G, own, q
        if not delay:
            apply(*due[n])
    return x, c, dual


@pytest.mark.parametrize(
    ("parts", "delay", "local_steps", "momentum", "dual_step"),
    [(1, 0, 1, 0, 0.25), (2, 1, 1, 0.6, 0.25), (3, 3, 1, 0, 0.25 / 3), (2, 3, 2, 0.3, 0.125)],
)
def test_it_follows_a_transcription(parts, delay, local_steps, momentum, dual_step):
    """The tolerance allows for gains in single precision."""
    setup = set_up({"parts": parts, "delay": delay, "local_steps": local_steps, "outer_momentum": momentum})
    setup = replace(setup, method=replace(setup.method, compressor=Lossy()))
    *_, (_, s) = decentral.rounds(setup, 14)
    expected = transcription(lambda x: setup.oracle(None, x, 0, 0), 14, parts, delay, local_steps, momentum, dual_step)
    for found, wanted in zip((s.x, s.common[0], s.dual), expected, strict=True):
        np.testing.assert_allclose(found, wanted, rtol=0, atol=1e-6 * np.abs(wanted).max())


@pytest.mark.slow
@pytest.mark.parametrize("keys", [{}, {"outer_momentum": 0.5}, {"optimizer": "sgd"}, {"gains": "block"}], ids=str)
def test_the_mean_of_the_dual_variables_is_the_residual_while_the_gains_change(keys):
    method = {"parts": 2, "compressor": "eden:2", "estimator": {"name": "sgd", "batch": 2}} | keys
    setup = set_up(method, rounds=1500, schedule={"warm_up": 50, "cosine": 1500, "final": 0.01})
    gains, residuals = [], []
    for k, s in decentral.rounds(setup):
        if k % 100 == 5:
            r = s.residual.reshape(AGENTS, 2, 256).transpose(1, 0, 2).ravel()[:D]
            np.testing.assert_allclose(s.dual.mean(axis=0), r, rtol=0, atol=1e-12)
            gains.append(s.gains.mean())
            residuals.append(np.abs(r).mean())
    assert max(gains) > 10 * min(gains)
    assert 1e-9 < residuals[-1] < max(residuals[:3])


@pytest.mark.slow
@pytest.mark.parametrize(("weighting", "optimum"), [("equal", 1.0), ("samples", 1.7)])
def test_it_reaches_the_optimum_of_weighted_agents(weighting, optimum):
    agent = np.repeat(range(3), [4, 4, 32])
    data = {"X": np.ones((40, 1)), "y": agent + np.resize([0.3, -0.3], 40), "agent": agent, "weighting": weighting}
    data["intercept"] = False
    method = MEAN | {"step_size": 0.03, "weight_decay": 0, "delay": True, "estimator": {"name": "sgd", "batch": 2}}
    keys = {"problem": {"name": "least-squares", "l2": 0}, "rounds": 800, "schedule": {"cosine": "100%"}}
    setup = decentral.setup(decentral.configure(algorithm=method, data=data, agents=3, **keys))
    *_, (_, s) = decentral.rounds(setup)
    np.testing.assert_allclose(s.x, optimum, atol=0.05)


@pytest.mark.parametrize(
    ("method", "keys", "said"),
    [
        ({}, {"topology": "path"}, 'the graph is path:3: give the graph "complete:3"'),
        ({"exchange": "maen"}, {}, 'did you mean "mean"'),
        ({"exchange": "neighbors", "outer_momentum": 0.5}, {}, 'give exchange = "mean"'),
        ({"outer_momentum": 1}, {}, "from 0 to below 1"),
        ({"mixing_step": 0.5}, {}, "leave it out"),
        ({"parts": 2, "delay": 3}, {}, "from 0 to 2"),
        ({"delay": -1}, {}, "from 0 to 1"),
        ({"delay": 0.5}, {}, "true or false or an integer"),
    ],
)
def test_refusals(method, keys, said):
    with pytest.raises(ConfigError, match=said):
        set_up(method, **keys)


@pytest.mark.parametrize("name", ["lt-admm-cc-inner", "diloco"])
def test_a_delay_of_one_step_is_true(name):
    one, true = (decentral.configure(algorithm={"name": name, "delay": delay}) for delay in (1, True))
    assert one.folder == true.folder


def test_a_given_dual_step_is_not_divided_by_the_delay():
    assert algorithms.build(MEAN | {"parts": 2, "delay": 2, "dual_step": 0.25}).gossip().gain_factor == 0.25


@pytest.mark.parametrize("delay", [1, 2, 3])
def test_neighbors_apply_an_exchange_after_so_many_steps(delay):
    setup = set_up({"exchange": "neighbors", "parts": 3, "delay": delay}, topology="path")
    applied = [sum(s.dual[:, part].any() for part in PARTS[3]) for _, s in decentral.rounds(setup, 6)]
    assert applied == np.clip(np.arange(7) - delay, 0, 3).tolist()


def test_a_withdrawn_gain_of_one_agent_is_a_common_gain_of_zero():
    hood = set_up({}).hood
    ranges = Ranges(PLAIN, 2 * 256 * AGENTS, AGENTS, hood.dtype)
    gains = np.ones((AGENTS, 1, 2), np.float32)
    gains[1, 0, 0] = WITHDRAWN
    payloads = PLAIN.encode(np.ones((AGENTS, ranges.width)), None).reshape(AGENTS, 1, -1)
    _, common = Averager(ranges, None, 0, np.zeros((1, ranges.width))).reply(payloads, gains)
    assert common.tolist() == [[0, 1]]
