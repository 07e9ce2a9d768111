"""Run jobs on ranks that talk over TCP, and print for each the bytes that their sockets have sent beside its record."""

import json
import os
import socket
import struct
import warnings
from contextlib import ExitStack, suppress
from functools import partial
from unittest.mock import patch

import numpy as np

import decentral
from decentral.autotune.candidate import Candidate
from decentral.autotune.search import search
from decentral.neighborhood.ranks import Ranks

ranks = Ranks.start()
BYTES_RECEIVED = 128  # the offset of tcpi_bytes_received in Linux's struct tcp_info
D = 1000
JOB = {
    "rounds": 5,
    "graph": "ring:4",
    "problem": {"name": "logistic", "l2": 0.1},
    "data": {"path": "all.npz"},
    "algorithm": {"name": "nids", "step_size": 0.01},
    "record": {"metrics": ["grad_norm_sq"]},
}
SITES = {"data": {"path": "site{agent}.npz"}, "algorithm": "nids"}


def socket_bytes():
    total = 0
    for name in os.listdir("/proc/self/fd"):
        with suppress(OSError):
            if os.readlink(f"/proc/self/fd/{name}").startswith("socket:"):
                with socket.socket(fileno=os.dup(int(name))) as one:
                    info = one.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, BYTES_RECEIVED + 8)
                    total += struct.unpack_from("Q", info, BYTES_RECEIVED)[0]
    return int(ranks.sum(np.array([float(total)]))[0])


def search_in_vain(step_size, *arguments):
    search(*arguments)
    return Candidate({"step_size": step_size}, 50.0)


def measure(name, *runs, steps=()):
    """`runs` are the keys of each call, which resumes the one before. `steps` are the step sizes of the attempts."""
    with ExitStack() as stack:
        if steps:
            stack.enter_context(patch("decentral.autotune.search.search", partial(search_in_vain, steps[0])))
            stack.enter_context(patch("decentral.autotune.draft.safer", lambda *given: {"step_size": steps[given[-1]]}))
            stack.enter_context(patch("decentral.autotune.plan.MAX_RESTARTS", len(steps) - 1))
        before = socket_bytes()
        for k, keys in enumerate(runs):
            outcome = decentral.run(JOB | keys | {"name": name}, resume=k > 0)
    measured = socket_bytes() - before
    if ranks.rank == 0:
        print(
            json.dumps({"name": name, "measured": measured, "record": decentral.report.Run.read(outcome.folder).record})
        )


def write_files():
    rng = np.random.default_rng(0)
    X = rng.normal(size=(200, D)) / 10
    y = rng.integers(2, size=200)
    np.savez("all.npz", X=X, y=y)
    np.save("x0.npy", rng.normal(size=(4, 50 * D)))
    for agent in range(4):
        np.savez(f"site{agent}.npz", X=X[agent::4, :300], y=y[agent::4])


def main():
    warnings.simplefilter("ignore")
    ranks.share(write_files)
    measure("one-file", {})
    measure("resume", SITES, SITES | {"rounds": 10})
    measure("restart", SITES | {"rounds": 30}, steps=(1e9, 0.01))
    large = {"problem": {"name": "consensus", "d": 50 * D}, "data": {}, "algorithm": "d-psgd", "rounds": 1}
    measure("starting-points", large | {"x0": "x0.npy", "algorithm": {"name": "d-psgd", "step_size": 0.1}})
    stalling = {"data": {"name": "breast-cancer", "split": "sorted"}, "graph": "ring:6", "algorithm": "nids"}
    stalling |= {"rounds": "auto", "problem": {"name": "logistic", "l2": 0.01}, "target": {"grad_norm_sq": 1e-12}}
    measure("kept-attempt", stalling, steps=(8.0, 1e9))


if __name__ == "__main__":
    main()
