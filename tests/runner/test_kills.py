"""kill -9 at random moments, in set-up and while a file is written too: the run goes on to the bits of an undisturbed one.

DECENTRAL_KILLS=100 python -m pytest -s tests/runner/test_kills.py -k killed     # how many
DECENTRAL_KILLS=20 python -m pytest -s tests/runner/test_kills.py -k hosts       # runs in which hosts are lost for good
"""

import os
import random
import signal
import subprocess
import sys
import time
from collections import Counter
from contextlib import suppress
from pathlib import Path

import numpy as np
import pytest

from decentral import experiment, runner
from decentral.storage.records import read_final, read_record, read_trace
from tests.commands import TEXT
from tests.support import hosts as emulated
from tests.support.mpirun import APART, MPIRUN, environment
from tests.support.processes import children, family

SCRIPT = Path(__file__).parents[2] / "launch" / "mpirun.sh"
KILLS = int(os.environ.get("DECENTRAL_KILLS", "1"))
"""The kills for each way of writing checkpoints."""
SETS = ["rounds=1000", "record.checkpoint=10", "algorithm.name=lead", "algorithm.estimator.name=saga"]
SETS += ["algorithm.compressor.name=quantize"]


@pytest.mark.parametrize("how", [("-m", "decentral"), APART], ids=["one file", "a part for each rank"])
def test_killed_runs_go_on_to_the_same_bits(how, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """On three ranks by themselves, under `mpirun.sh --restarts`; where there is no MPI, in one process with --resume."""
    monkeypatch.chdir(tmp_path)
    # A killed mpirun leaves a folder there, which stops any later mpirun that gets the same process ID.
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    Path("small.toml").write_text(TEXT)
    straight = runner.run(experiment.load("small.toml", [*SETS, "out=straight"]))
    launcher = [] if MPIRUN is None else ["bash", str(SCRIPT), "--restarts", "1000", "-n", "3"]
    draw, kills, ended, found = random.Random(7), 0, 0, Counter[str]()
    while kills < KILLS or not ended:
        sets = [*SETS, f"out=run{ended}"]
        folder = experiment.load("small.toml", sets).folder
        command = [*launcher, sys.executable, *how, "run", "small.toml", "--resume", *(f"--set={key}" for key in sets)]
        process = subprocess.Popen(
            command, env=environment(), text=True, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE
        )
        while kills < KILLS and process.poll() is None:
            begun = time.time()
            if draw.random() < 0.8:  # else also before there is a folder
                while process.poll() is None and not (
                    (folder / ".lock").exists() and (folder / ".lock").stat().st_mtime > begun
                ):
                    time.sleep(0.002)
            time.sleep(draw.uniform(0, 1.5))
            victims = family(process.pid)
            if launcher:  # the script begins anew what mpirun and its ranks are
                victims = next((job for child in children(process.pid) if len(job := family(child)) > 3), [])
                if draw.random() < 0.5:  # mpirun ends the others; else all at once, as a machine is lost
                    victims = victims[1:] and [draw.choice(victims[1:])]
            if not victims or process.poll() is not None:
                continue
            for victim in victims:
                with suppress(ProcessLookupError):
                    os.kill(victim, signal.SIGKILL)
            kills += 1
            record = read_record(folder) or {"status": "nothing"}
            found[
                "while a file was written" if list(folder.rglob(".*.part*")) else f"run.json: {record['status']}"
            ] += 1
        _, err = process.communicate(timeout=120)
        if process.returncode == -signal.SIGKILL:
            continue
        # who is killed after the outcome was said has ended all the same
        assert process.returncode in (0, 128 + signal.SIGKILL), err
        ended += 1
        np.testing.assert_array_equal(read_final(folder / "final.npz"), straight.x)
        trace = read_trace(folder / "trace.csv")
        exact = {"round", "gradients", "wire_bytes", "ideal_bits", "vectors", "modelled_seconds"}
        for name, column in straight.trace.items():
            if name in exact:
                np.testing.assert_array_equal(trace[name], column, name)
            elif name != "seconds":  # sums over ranks
                np.testing.assert_allclose(trace[name], column, rtol=1e-6, atol=1e-12, err_msg=name)
    print(f"\n{kills} kills, {ended} runs that ended, all with the same bits; {dict(found)}")


@pytest.mark.usefixtures("three_hosts")
def test_hosts_that_stay_away_are_left_out() -> None:
    """One or two of three, at random moments: the others go on with the ranks that they have room for, to the same bits."""
    sets = [*SETS, "graph.agents=8"]
    straight = runner.run(experiment.load("small.toml", [*sets, "out=straight"]))
    draw, found = random.Random(7), Counter[str]()
    for number in range(KILLS):
        assert emulated.lab("up", "3")[0] == 0
        chosen = experiment.load("small.toml", [*sets, f"out=run{number}"])
        command = ["run", "--restarts", "5", "-n", "8", sys.executable, "-m", "decentral", "run", "small.toml"]
        process = emulated.start(*command, *(f"--set={key}" for key in [*sets, f"out=run{number}"]))
        awaited, lost = (
            draw.choice(["", ".lock", "trace.csv", "checkpoint"]),
            draw.sample([2, 3], draw.choice([1, 1, 2])),
        )
        while process.poll() is None and not (chosen.folder / awaited).exists():
            time.sleep(0.002)
        for host in lost:
            time.sleep(draw.uniform(0, 2))
            over = process.poll() is not None or (read_record(chosen.folder) or {}).get("status") == "finished"
            assert emulated.lab("down", f"{emulated.NAME}{host}")[0] == 0
        _, err = process.communicate(timeout=300)
        np.testing.assert_array_equal(read_final(chosen.folder / "final.npz"), straight.x, err)
        record = read_record(chosen.folder) or {}
        left = {f"{emulated.NAME}{host}" for host in {1, 2, 3} - set(lost)}
        if not over:
            assert process.returncode == 0 and set(record["hosts"]) == left and "no answer from" in err, err
        found[f"{len(lost)} lost{' when all was over' * over}, {record['ranks']} ranks at the end"] += 1
        print(number, awaited, lost, record["ranks"], flush=True)
    print(f"\n{dict(found)}")
