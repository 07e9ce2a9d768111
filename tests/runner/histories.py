"""Two small jobs, values for each key that declares a role, and the things that may happen to a run."""

import os
import resource
import signal
from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass
from pathlib import Path

import decentral
from decentral.runner import Silent
from tests.support.watching import run_or_stop

HELPER = "SCALE = 1.5\n"
JOB = """
from dataclasses import dataclass
import numpy as np
import helper
from decentral.interventions import Intervention
from decentral.state import Agents

@dataclass
class Last:
    gradient: Agents

@dataclass
class Smoothed(Intervention):
    def init(self, x, hood):
        return Last(np.zeros_like(x))

    def gradient(self, g, at):
        at.state.gradient[at.rows] = (at.state.gradient[at.rows] + g) / 2
        return at.state.gradient[at.rows]

def data():
    random = np.random.default_rng(0)
    rows = helper.SCALE * random.normal(size=(75, 3))
    return rows, (rows[:, 0] + random.normal(size=75) > 0).astype(int)

def wide_data():
    rows, labels = data()
    return np.tile(rows, 100) / 10, labels

def task():
    import torch
    from decentral.torch import Task

    samples = list(zip(*map(torch.tensor, data())))
    model = torch.nn.Sequential(torch.nn.BatchNorm1d(3), torch.nn.Dropout(0.1), torch.nn.Linear(3, 2)).double()
    return Task(
        model,
        samples[:24],
        test=samples[24:36],
        loss=lambda model, batch: torch.nn.functional.cross_entropy(model(batch[0]), batch[1]),
        metrics=lambda model, batch: {"margin": model(batch[0]).softmax(1).gather(1, batch[1][:, None]).mean()},
        maximize=["margin"],
    )
"""
BATCHES = {"name": "sgd", "batch": 4, "replacement": False}
COMMON = {"rounds": 10, "x0": 0.25, "graph": {"topology": "star", "agents": 3}}
CONVEX = COMMON | {"data": {"name": "job.py:data", "test": 0.2}, "record": {"checkpoint": 3, "best": "test_loss"}}
TASK = COMMON | {"problem": {"task": "job.py:task"}, "record": {"checkpoint": 3, "best": "test_loss", "every": 1}}
ADMM = {"name": "lt-admm-cc", "step_size": 1.5, "local_steps": 2, "compressor": "quantize:4", "estimator": BATCHES}
WIDE = CONVEX | {"data": {"name": "job.py:wide_data", "test": 0.2}}
COMPLETE = {"graph": {"topology": "complete", "agents": 3}}
IN_PARTS = {"parts": 2, "delay": True, "step_size": 0.03, "local_steps": 2, "estimator": BATCHES}
JOBS = {
    "convex": [
        CONVEX | {"algorithm": ADMM},
        CONVEX | {"algorithm": {"name": "cedas", "warm_start": True, "estimator": BATCHES}},
        WIDE | {"algorithm": {"name": "diloco", **IN_PARTS}},
        WIDE | {"algorithm": {"name": "lt-admm-cc-inner", **IN_PARTS}},
        WIDE | COMPLETE | {"algorithm": {"name": "lt-admm-cc-inner", **IN_PARTS, "exchange": "mean", "delay": 3}},
        CONVEX | {"algorithm": ADMM | {"step_size": 0.5, "estimator": {"name": "saga", "batch": 16}}, "extrapolate": True},
        # These have a search, for their length and for their target. The last evaluates its rows in batches.
        CONVEX | {"algorithm": {"name": "d-psgd"}, "target": {"grad_norm_sq": 1e-9}},
        CONVEX | {"algorithm": {"name": "nids"}, "record": {"checkpoint": 3}},
        CONVEX | {"algorithm": {"name": "led", "estimator": "saga"}, "rounds": "auto", "target": {"gap_worst": 1e-4}},
    ],
    "task": [
        TASK | {"algorithm": {"name": "lt-admm-cc-inner", "step_size": 0.3, "compressor": "eden:4", "estimator": BATCHES}},
        TASK | {"algorithm": {"name": "lead", "step_size": 0.9, "estimator": BATCHES}, "x0": "model"},
        TASK | {"algorithm": {"name": "all-reduce", "step_size": 0.3, "delay": True, "estimator": BATCHES}},
    ],
}  # fmt: skip


def each(key, *values, **needed):
    """Return an edit for each value of a key. `needed` has keys of the same table that it cannot do without."""
    table = key.rpartition(".")[0]
    return {key: [{key: value} | {f"{table}.{name}": needed[name] for name in needed} for value in values]}


EDITS = {
    "rounds": [{"rounds": rounds, "epochs": None} for rounds in (14, 0, 5, 6, 21, "auto")],
    "max_rounds": [{"max_rounds": limit, "rounds": "auto", "epochs": None} for limit in (9, 5, 21, None)],
    "epochs": [{"epochs": epochs, "rounds": None} for epochs in (12, 2, 3.5, 7)],
    "target": [{"target": target} for target in ({"test_loss": 0.3}, {"test_loss": 0.55}, {"consensus": 1e-4}, None)],
    **each("record.early_stopping", 9, 1, 2, 4, None, best="test_loss"),
    **each("record.every", 2, 1, 3, 4, None),
    **each("record.best", "loss", "test_loss", None),
    **each("record.metrics", ["loss"], ["test_loss", "consensus"], None),
    **each("record.final", "mean", "agents"),
    **each("record.checkpoint", 2, 4, None),
    **each("record.log_every", 3),
    **each("record.adaptive", True, False),
    **each("schedule.a", 0.9, None, b=2.0),
    **each("schedule.b", 8.0, 20.0),
    **each("schedule.exponent", 0.5, b=8.0),
    **each("schedule.warm_up", 3, "30%", None),
    **each("schedule.milestones", [8], [12], None),
    **each("schedule.factor", 0.5, milestones=[8]),
    **each("schedule.cosine", 20, 10, None),
    **each("schedule.linear", "100%", 12, None),
    **each("schedule.final", 0.0, cosine=20),
    **each("algorithm.cosine", 20, None),
    **each("algorithm.warm_up", 3, None),
    **each("algorithm.decay", 0.1, None),
    **each("algorithm.label", "Ours", None),
    **each("sweep", ["step_size"], None),
    **each("problem.micro_batch", 2, None),
    **each("problem.eval_batch", 5, None),
    **each("problem.workers", 1, None),
    **each("problem.clip_norm", 0.5, None),
    **each("problem.loss_samples", 4, None),
    **each("problem.gradient_samples", 4, None),
    **each("transport.placement", "cyclic"),
    **each("transport.timeout", 30.0),
    **each("transport.threads", 1),
    **each("transport.device_buffers", "no"),
    **each("transport.patience", 2.0, None),
    **each("seed", 1, None),
    **each("dtype", "float32", None),
    **each("x0", -0.5),
    **each("published", True, None),
    **each("extrapolate", "auto", True, None),
    "newton_finish": [
        {"newton_finish": value, "record.best": None, "record.early_stopping": None} for value in (True, False, None)
    ],
    **each("faults", [{"round": 4, "agents": [2]}], [{"round": 6, "agents": [1]}], None),
    **each("graph.topology", "path"),
    **each("graph.agents", 4),
    **each("graph.seed", 5),
    **each("graph.label", "Campus", None),
    **each("graph.weights", "lazy"),
    **each("network.loss", 0.2, None),
    **each("network.burst", 2.0, loss=0.2),
    **each("network.sleep", 0.2, None),
    **each("network.retransmit", True, loss=0.2),
    **each("network.delay", 2, [0, 3], None),
    **each("network.noise", 1e-3, None),
    **each("network.intervention", "job.py:Smoothed", None),
    **each("network.attackers", [1], None),
    **each("time.t_g", 0.5),
    **each("time.t_c", 0.0),
    **each("time.t_server", 2.0),
    **each("time.bandwidth", 1e3),
    **each("time.latency", 0.5),
    **each("time.agent_bandwidth", 1e3),
    **each("time.speed", [1.0, 2.0, 3.0]),
    **each("time.bandwidth_unit", "kbit", bandwidth=1e3),
    **each("time.latency_unit", "ms", latency=0.5),
    "graph.params": [{"graph.params.active": 0.5}],
    "algorithm": [
        {"algorithm.step_size": 0.2},
        {"algorithm.delay": True},
        {"algorithm.parts": 1},
        {"algorithm.gains": "block"},
        {"algorithm.delay": 2},
        {"algorithm.edge_update": "plain"},
        {"algorithm.edge_update": "slow-dual"},
        {"algorithm.estimator": {"name": "saga", "sampling": "smoothness"}},
        {"algorithm.exchange": "mean", "algorithm.outer_momentum": 0.5, "graph.topology": "complete"},
        {"algorithm.factors": {"step_size": 0.5}},
    ],
    "problem": [{"problem.l1": 0.01}, {"problem.precondition": True}],
    "data": [{"data.weighting": "samples"}, {"data.intercept": "free"}, {"data.objective": "pooled"}],
}
"""For each key with a role, edits that set it. The first differs from every job. None removes a key."""
NOT_EDITED = {
    "name": "another name has no stored runs",
    "objective": "a configuration has it as data.objective",
    "out": "nor has another folder",
    "device": "the tests of the GPU's stand-in resume on the CPU",
    "transport.on_loss": "it needs ranks that die; see test_losses.py",
    "record.tensorboard": "the core tests have no TensorBoard; see test_second_thoughts.py",
    "record.log": "it needs a file of its own; see test_training_log.py",
    "problem.task": "the histories edit its files",
    "problem.params": "the job takes none",
    "data.fewest_rows": "it needs sites on several ranks; see tests/data/test_leaks.py",
    "data.encoding": "it needs a text file; see tests/data/test_released_reading.py",
}


def edited(table, edit):
    """Return a copy of a configuration with the dotted keys of `edit`."""
    table = deepcopy(table)
    for key, value in edit.items():
        *path, last = key.split(".")
        inner = table
        for name in path:
            inner = inner.setdefault(name, {})
        inner.pop(last, None)
        if value is not None:
            inner[last] = value
    return table


def write_job():
    Path("job.py").write_text(JOB)
    Path("helper.py").write_text(HELPER)


def limit_files(size):
    hard = resource.getrlimit(resource.RLIMIT_FSIZE)[1]
    resource.setrlimit(resource.RLIMIT_FSIZE, (hard if size is None else size, hard))


class Crash(Exception):
    pass


@dataclass(frozen=True)
class Mishap:
    """What happens to a run in round `at`: "nothing", "stop", "crash", or "full disk" for three rounds."""

    what: str = "nothing"
    at: int = 0


class Observer(Silent):
    """Notes where a run starts and what it says, and brings about its mishap."""

    def __init__(self, mishap):
        self.mishap = mishap
        self.first = None
        self.every = None
        self.end = None
        self.said = []
        self.has_stopped = False

    def say(self, sentence):
        self.said.append(sentence)

    def start(self, record, first, rounds):
        self.every = record["every"]
        self.end = rounds
        if self.first is None:
            self.first = first

    def progress(self, k, row):
        what, at = self.mishap.what, self.mishap.at
        if what == "full disk":
            limit_files(0 if at <= k < at + 3 else None)
        elif what == "crash" and k >= at:
            raise Crash
        elif what == "stop" and k >= at and not self.has_stopped:
            self.has_stopped = True
            os.kill(os.getpid(), signal.SIGINT)


def run(table, mishap=None, out="used", **flags):
    """Return the outcome, which is None after a crash, and the observer."""
    observer = Observer(mishap or Mishap())
    try:
        with suppress(Crash):
            experiment = decentral.parse(table | {"out": out})
            return run_or_stop(experiment, watch=observer, try_remedies=False, **flags), observer
    finally:
        limit_files(None)
    return None, observer
