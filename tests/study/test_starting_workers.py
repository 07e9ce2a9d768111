"""Ctrl-C stops a study or a tuning even if it arrives in a hook of `fork`, where Python ignores exceptions."""

import subprocess
import sys

import pytest

SCRIPT = """
import multiprocessing, os, signal, sys, threading, time
import decentral
from decentral.study.workers import in_child

job = {"graph": "ring:4", "problem": "quadratic", "rounds": 10**7, "algorithm": {"name": "nids", "step_size": 1e-9}}
parent = os.getpid()

def press_ctrl_c():
    if os.getpid() == parent:
        os.kill(parent, signal.SIGINT)
        time.sleep(0.05)

signal.signal(signal.SIGINT, signal.default_int_handler)
threading.Thread(target=time.sleep, args=(100,), daemon=True).start()  # It receives what the main thread blocks.
os.register_at_fork(after_in_parent=press_ctrl_c)
for start in (
    lambda: decentral.run_study(job | {"name": "seeds", "study": {"seeds": 4}}, workers=2, quiet=True),
    lambda: decentral.tune(decentral.configure(**job, target={"gap": 1e-9}), trials=2, workers=2),
    lambda: in_child(abs, [1, 2]),
):
    try:
        start()
    except KeyboardInterrupt:
        print("stopped, with", len(multiprocessing.active_children()), "children left")
"""


def test_ctrl_c_during_a_fork_stops_the_work_and_its_workers(tmp_path):
    pytest.importorskip("optuna")
    result = subprocess.run([sys.executable, "-c", SCRIPT], cwd=tmp_path, capture_output=True, text=True, timeout=100)
    assert result.stdout.count("stopped, with 0 children left") == 3, result.stderr
    assert "Traceback" not in result.stderr
