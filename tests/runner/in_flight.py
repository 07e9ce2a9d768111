"""Runs on several ranks in which something happens while a message is in flight. Each must end like one process.

The functions are COLLECTIVE. `keys` are further keys of the configuration, such as the device.
"""

import os
import signal

import numpy as np

import decentral
from decentral import algorithms, experiment
from decentral.autotune import search
from decentral.autotune.candidate import Candidate
from decentral.neighborhood import Neighborhood
from decentral.neighborhood.ranks import Ranks
from decentral.runner.running.attempt import Attempt
from decentral.state import rows
from tests.support.watching import run_or_stop

QUANTIZED = {"compressor": "quantize:7", "reference_step": 0.8, "local_steps": 2, "dual_step": 0.05, "relaxation": 0.5}
STREAMING = {
    "all-reduce": {"name": "all-reduce", "delay": True},
    "compressed all-reduce": {"name": "all-reduce", "delay": True, "optimizer": "sgd", "compressor": "quantize:7"},
    "diloco": {"name": "diloco", "delay": True, "local_steps": 2},
    "diloco in parts": {"name": "diloco", "delay": True, "local_steps": 1, "parts": 3, "compressor": "eden:4"},
    "inner in parts": {"name": "lt-admm-cc-inner", "delay": True, "parts": 3, "compressor": "eden:4"},
    "late diloco": {"name": "diloco", "delay": 2, "local_steps": 1, "parts": 3, "compressor": "eden:4"},
    "late inner": {"name": "lt-admm-cc-inner", "delay": 3, "parts": 3, "compressor": "eden:4"},
    "common model": {"name": "lt-admm-cc-inner", "exchange": "mean", "delay": 2, "parts": 3, "outer_momentum": 0.5},
}
"""The methods that overlap a mean, or send parts. The checkpoints of the events fall inside a cycle of three parts."""
DEFERRING = {
    **{f"form {form}": {"name": "lt-admm-cc", "form": form, **QUANTIZED} for form in "ABCDE"},
    "lt-admm": {"name": "lt-admm"},
    "inner": {"name": "lt-admm-cc-inner", "delay": True},
    "primal-dual": {"name": "primal-dual", "delay": True},
    "beer": {"name": "beer", "compressor": "quantize:7"},
    "momentum-tracking": {"name": "momentum-tracking"},
}
"""The methods whose exchange ends in the next round."""


def row_spacing(method):
    """A row waits for a common model, so no event may fall on one."""
    if method["name"] == "diloco" or "exchange" in method:
        return 7
    return 1


def configured(folder, method, **keys):
    """An irregular graph, and starting points that differ if the method allows it."""
    table = {
        "out": str(folder),
        "rounds": 12,
        "graph": {"topology": "lollipop", "agents": 8},
        "problem": {"name": "quadratic", "d": 40},
        "x0": "random",
        "algorithm": {"step_size": 0.01, **method},
        "record": {"every": row_spacing(method)},
    }
    if algorithms.load(method["name"]).common:
        table["x0"] = 0.5
    if "parts" in method:
        table["problem"] = {"name": "least-squares", "l2": 0.1}
        table["data"] = {"name": "synthetic", "features": 600, "samples": 4}
    if "exchange" in method:  # Only five agents have a range.
        table |= {"graph": "complete:8", "x0": 0.5, "data": table["data"] | {"features": 3700}}
    return experiment.parse(table | keys)


def is_in_flight(hood):
    if hood.ranks > 1 and hood._means_in_flight():
        return True
    return hood.will_send or any(exchange.under_way for exchange in hood._exchanges.values())


def after_round(monkeypatch, k, happen=lambda: None):
    """Call `happen` after round k of a run on several ranks. The returned list says whether a message was in flight."""
    seen = []
    between_rounds = Attempt._between_rounds

    def spy(attempt, must_save):
        if attempt.k == k and attempt.ranks.size > 1:
            seen.append(is_in_flight(attempt.hood))
            happen()
        return between_rounds(attempt, must_save)

    monkeypatch.setattr("decentral.runner.running.attempt.HEARTBEAT", 0.0)  # as if the rounds were slow
    monkeypatch.setattr(Attempt, "_between_rounds", spy)
    return seen


def shared(folder):
    return Ranks.start().share(lambda: {"folder": str(folder)})["folder"]


def arrays_of(folder, k):
    with np.load(folder / "checkpoint" / f"round-{k}.npz") as file:
        return {name: file[name] for name in file if file[name].dtype.kind == "f"}


def assert_like_one_process(outcome, folder, method, saved_at=(), **keys):
    """Compare the models, the costs in the trace, the last checkpoint and those of the rounds `saved_at`."""
    if Ranks.start().rank > 0:
        return
    alone = decentral.run(configured(folder / "alone", method, **keys), ranks=Ranks(), try_remedies=False)
    assert outcome.status == alone.status == "finished"
    np.testing.assert_array_equal(outcome.x, alone.x)
    for column in ("wire_bytes", "modelled_seconds"):
        traces = [np.genfromtxt(run.folder / "trace.csv", delimiter=",", names=True) for run in (outcome, alone)]
        np.testing.assert_array_equal(traces[0][column], traces[1][column])
    for k in (*saved_at, outcome.rounds):
        np.testing.assert_equal(arrays_of(outcome.folder, k), arrays_of(alone.folder, k))


def checkpoint(folder, monkeypatch, method, **keys):
    keys |= {"record": {"every": row_spacing(method), "checkpoint": 5}}
    monkeypatch.setattr(Attempt, "_save", lambda self, keep, save=Attempt._save: save(self, keep=9))
    seen = after_round(monkeypatch, 5)
    outcome = decentral.run(configured(shared(folder), method, **keys))
    assert seen == [True]
    assert_like_one_process(outcome, folder, method, saved_at=(5, 10), **keys)


def interrupt(folder, monkeypatch, method, who=None, **keys):
    """SIGTERM reaches the rank `who`, or all ranks. Return the round after which the run has stopped."""

    def send_signal():
        if who in (None, Ranks.start().rank):
            os.kill(os.getpid(), signal.SIGTERM)

    seen = after_round(monkeypatch, 4, send_signal)
    chosen = configured(shared(folder), method, **keys)
    stopped = run_or_stop(chosen)
    assert seen == [True] and stopped.status == "interrupted"
    assert_like_one_process(decentral.run(chosen, resume=True), folder, method, **keys)
    return stopped.rounds


def schedule(folder, monkeypatch, method, **keys):
    keys |= {"schedule": {"warm_up": 3, "cosine": 12}}
    seen = after_round(monkeypatch, 6)
    outcome = decentral.run(configured(shared(folder), method, **keys))
    assert seen == [True]
    assert_like_one_process(outcome, folder, method, **keys)


def lost_agent(folder, monkeypatch, method, **keys):
    keys |= {"faults": [{"round": 6, "agents": [1]}]}
    seen = after_round(monkeypatch, 5)
    outcome = decentral.run(configured(shared(folder), method, **keys))
    assert seen == [True]
    assert_like_one_process(outcome, folder, method, **keys)


def restart(folder, monkeypatch, method, **keys):
    """The search returns a step size with which the models grow beyond all bounds before the first rows are written."""
    monkeypatch.setattr(search, "search", lambda *_: Candidate({"step_size": 3.0}, 1e5, None))
    monkeypatch.setattr("decentral.runner.running.attempt.FLUSH", np.inf)
    method = method | {"step_size": "auto"}
    keys |= {"rounds": 40}
    seen = after_round(monkeypatch, 31)  # Its row fills the buffer of the metrics.
    outcome = decentral.run(configured(shared(folder), method, **keys), try_remedies=False)
    assert len(seen) > 1 and all(seen)
    assert_like_one_process(outcome, folder, method, **keys)


def states_of(setup, complete):
    """The arrays of each state. A loop that may leave messages in flight settles only in some rounds."""
    states = {}
    for k, state in decentral.rounds(setup, complete=complete):
        assert is_in_flight(setup.hood) == (not complete and 0 < k < 12)
        if not complete and k % 5 == 0:
            setup.hood.settle()
        if k % 5 == 0 or k == 12:
            states[k] = {name: setup.hood.take(array).copy() for name, _, array in rows(state)}
    return states


def own_loop(folder, monkeypatch, method, **keys):
    setup = decentral.setup(configured(folder, method, **keys))
    expected = states_of(setup, complete=True)
    for k, _ in decentral.rounds(setup, complete=False):
        if k == 3:
            break  # The next loop finds a message in flight.
    np.testing.assert_equal(states_of(setup, complete=False), expected)
    setup.close()


def gradients_beside_messages(folder, monkeypatch, method):
    """Return whether each gradient of a run was computed between the start of an exchange and its end."""
    hoods = []
    beside = []
    turn = Neighborhood.turn
    gradient = decentral.estimators.Oracle.__call__

    def noting_turn(hood, k):
        hoods[:] = [hood]
        return turn(hood, k)

    def noting_gradient(oracle, *arguments):
        beside.append(any(map(is_in_flight, hoods)))
        return gradient(oracle, *arguments)

    monkeypatch.setattr(Neighborhood, "turn", noting_turn)
    monkeypatch.setattr(decentral.estimators.Oracle, "__call__", noting_gradient)
    keys = {"graph": {"topology": "path", "agents": 8}, "x0": "zero", "record": {"every": 12}}
    decentral.run(configured(shared(folder), method, **keys), try_remedies=False)
    return beside


EVENTS = [checkpoint, interrupt, schedule, lost_agent, own_loop]
