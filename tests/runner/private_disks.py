"""Scenarios for four ranks, which change between working directories as if these were their hosts' disks."""

import errno
import json
import os
import random
import shutil
import signal
import sys
import time
import warnings
from contextlib import chdir, contextmanager
from functools import partial
from pathlib import Path
from unittest.mock import patch

import numpy as np
import pytest

import decentral
from decentral.autotune.candidate import Candidate
from decentral.errors import ConfigError
from decentral.neighborhood.ranks import Ranks
from decentral.runner.progress import Silent
from decentral.storage import npz
from decentral.storage.models import latest_models
from decentral.storage.records import read_arrays, read_run_record
from tests.all_cases import repetitions
from tests.runner.kill_points import without_repeats
from tests.support.watching import run_or_stop

ranks = Ranks.start()
ROOT = Path.cwd()
USUAL = "abbc"
"""The disk of each rank."""
KEYS = {
    "rounds": 6,
    "graph": "ring:6",
    "data": {"name": "synthetic", "test": 0.2},
    "algorithm": {
        "name": "lt-admm-cc",
        "step_size": 0.05,
        "dual_step": 0.09,
        "reference_step": 1.0,
        "relaxation": 0.5,
        "compressor": "quantize:4",
        "estimator": {"name": "saga"},
    },
    "record": {"every": 1, "checkpoint": 2, "best": "test_loss", "metrics": ["test_loss"]},
}
FOLDER = decentral.configure(**KEYS).folder


class Watch(Silent):
    def __init__(self, stop=None):
        self.stop_at = stop
        self.first = None

    def start(self, record, first, last):
        self.first = first

    def progress(self, k, row):
        if k == self.stop_at:
            self.stop_at = None
            os.kill(os.getpid(), signal.SIGINT)


def run(disks=USUAL, keys=KEYS, **how):
    ranks.comm.Barrier()
    disk = ROOT / disks[ranks.rank]
    disk.mkdir(exist_ok=True)
    with chdir(disk):
        return run_or_stop(keys, ranks=ranks, **how)


def once(action):
    ranks.comm.Barrier()
    if ranks.rank == 0:
        action()
    ranks.comm.Barrier()


def files():
    ranks.comm.Barrier()
    return {path: path.read_bytes() for path in ROOT.glob("?/results/*/**/[!.]*") if path.is_file()}


def resume(disks=USUAL, keys=KEYS, first=None):
    """Every disk ends with the models of one process, and with the parts of its own ranks."""
    watch = Watch()
    folder = Path("results", run(disks, keys, resume=True, watch=watch).folder.name)
    if ranks.rank:
        return
    assert first in (None, watch.first), watch.first
    alone = decentral.run(keys, ranks=Ranks())
    for disk in set(disks):
        copy = disk / folder
        expected = alone.x
        if disk != disks[0]:
            expected = sum(alone.x)[None] / len(alone.x)
        record = read_run_record(copy)
        assert record.status == alone.status
        assert bool(latest_models(copy, record).agents) == (disk == disks[0])
        np.testing.assert_array_equal(read_arrays(copy / "final.npz")["x"], expected)
        np.testing.assert_allclose(*(read_arrays(one / "best.npz")["x"] for one in (copy, folder)), atol=1e-14)
        for name in ("trace.csv", "best.npz", "config.toml"):
            assert (copy / name).read_bytes() == (disks[0] / folder / name).read_bytes()
        assert len(list(copy.glob("checkpoint/*"))) == 1 + disks.count(disk)


def stop(disks=USUAL):
    assert run(disks, force=True, watch=Watch(stop=3)).rounds == 4


def other_layouts():
    npz.PIECE = 64
    for before, after in [(USUAL, USUAL), (USUAL, "cabb"), (USUAL, "bdca"), ("aaaa", USUAL)]:
        stop(before)
        resume(after, first=4)
    assert list(("c" / FOLDER).glob("unused/*/final.npz")) or ranks.rank  # of the run before the last
    resume("bcaa", first=6)
    resume("cbba", KEYS | {"rounds": 9}, first=6)


def missing_parts():
    stop()
    before = files()
    with pytest.raises(ConfigError, match=r"round 4 on host0, which needs round-4.\w+ of host host3 \(missing"):
        run("abbd", resume=True)
    with pytest.raises(ConfigError, match=r"round 4 on host[12], which needs round-4.\w+ of host host0"):
        run("dbbc", resume=True)
    with pytest.raises(ConfigError, match="of host host3"):
        run("abbb", KEYS | {"rounds": 9}, resume=True)
    on_b = latest_models("b" / FOLDER, read_run_record("b" / FOLDER))
    assert on_b.agents == [2, 3, 4] and len(list(on_b.rows("x"))) == 3, on_b
    assert files() == before

    once(lambda: shutil.copytree("c" / FOLDER / "checkpoint", "b" / FOLDER / "checkpoint", dirs_exist_ok=True))
    resume("abbb", first=4)

    stop()
    once(lambda: next(("c" / FOLDER).glob("checkpoint/round-4.????????")).write_bytes(b"damage"))
    resume(first=2)
    assert len(list(("b" / FOLDER).glob("unused/*/round-4.*"))) == 3

    stop()
    once(lambda: shutil.copytree("c", "e"))
    stop()
    with pytest.raises(ConfigError, match="of host host3"):  # It has the parts of the run before.
        run("abbe", resume=True)

    resume()
    for disk in "abc":
        once(lambda disk=disk: shutil.copytree(disk / FOLDER / "checkpoint", "all/checkpoint", dirs_exist_ok=True))
    models = latest_models(Path("all"), read_run_record("a" / FOLDER))
    np.testing.assert_array_equal(list(models.rows("x")), read_arrays("a" / FOLDER / "final.npz")["x"])
    resume("fbbc", first=0)
    assert list(Path("c").glob("results/.outdated/*/1/final.npz"))


def replacement():
    def as_of_another_version():
        for path in ROOT.glob("?/results/*/run.json"):
            path.write_text(path.read_text().replace(decentral.__version__, "0.16.0"))

    run()
    once(as_of_another_version)
    before = files()
    assert run(watch=Watch(stop=3)).status == "interrupted"
    assert before.items() <= files().items()
    resume(first=4)
    ranks.comm.Barrier()
    for disk in "abc":
        assert sorted(os.listdir(Path(disk, "results"))) == [".outdated", FOLDER.name]
        assert read_run_record(Path(disk, "results/.outdated", FOLDER.name, "1")).version == "0.16.0"


def full_disk():
    replace = os.replace

    def full(source, target):
        if Path.cwd().name == "b" and any(map(target.match, patterns)):
            raise OSError(errno.ENOSPC, "full")
        replace(source, target)

    for patterns, first in [(["final.npz"], 6), (["final.npz", "round-[46].*"], 2), (["final.npz", "*-6.npz"], 6)]:
        with patch.object(os, "replace", full):
            outcome = run(force=True)
        assert outcome.status == "failed" and outcome.why.startswith(("host1: ", "host2: ")), patterns
        resume(first=first)


def other_endings():
    resume(keys=KEYS | {"target": {"test_loss": 0.68}, "rounds": 50})
    keys = KEYS | {"faults": [{"round": 2, "agents": [0]}]}
    run(keys=keys, watch=Watch(stop=4))
    resume("cbab", keys, first=5)


@contextmanager
def snapshots():
    """Copy this rank's disk after each rename and deletion. The names of the copies sort by time."""

    def followed(change):
        def change_and_copy(*arguments):
            change(*arguments)
            if not Path(arguments[-1]).name.startswith("."):
                shutil.copytree(".", ROOT / "states" / f"{time.monotonic_ns():020}{Path.cwd().name}")

        return change_and_copy

    with patch.object(os, "replace", followed(os.replace)), patch.object(os, "unlink", followed(os.unlink)):
        yield


def kill_points():
    """Resume from every state that two disks go through, in a forced run that replaces a stopped one."""

    def restore():
        for disk, state in latest.items():
            shutil.rmtree(disk)
            shutil.copytree(state, disk)

    stop("ab")
    latest = {disk: f"before-{disk}" for disk in "ab"}
    once(lambda: [shutil.copytree(*pair) for pair in latest.items()])
    with snapshots():
        run("ab", force=True)
    ranks.comm.Barrier()
    for state in sorted(ROOT.glob("states/*")):
        if len(without_repeats([latest[state.name[-1]], state])) == 1:
            continue
        latest[state.name[-1]] = state
        for disks in ("ab", "ba"):
            indexes = [path for disk in disks for path in (latest[disk] / FOLDER).glob("checkpoint/*.npz")]
            once(restore)
            is_done = read_run_record(latest[disks[0]] / FOLDER).status == "finished"
            resume(disks, first=None if is_done else max((int(path.stem[-1]) for path in indexes), default=0))


def stored_rounds():
    """Return the round and the parts of each index on any disk, also in unused/, as NumPy reads them."""
    found = {}
    for path in ROOT.glob("?/results/*/**/round-*.npz"):
        with np.load(path) as file:
            facts = json.loads(str(file["facts"]))
        found[path] = facts["round"], facts["parts"]
    return found


def resume_and_stop(disks, keys):
    """The job continues from the newest complete checkpoint of its disks, or is refused. No later one is lost."""
    ranks.comm.Barrier()
    before, all_files = stored_rounds(), files()
    usable = [path for disk in set(disks) for path in (ROOT / disk / keys_folder(keys)).glob("checkpoint/*")]
    names = {path.name for path in usable}
    complete = [before[path][0] for path in usable if path in before and names.issuperset(before[path][1])]
    newest = max(complete, default=0)
    watch = Watch(stop=newest + 2)
    try:
        run(disks, keys, resume=True, watch=watch)
    except ConfigError as error:
        assert "Nothing was deleted" in str(error), error
        assert not complete or newest < max(before[path][0] for path in usable if path in before)
        assert all_files.keys() <= files().keys()
        return "refused"
    ranks.comm.Barrier()
    if ranks.rank == 0:
        assert watch.first == newest, (watch.first, newest)
        after = list(stored_rounds().values())
        assert all(index in after for index in before.values() if index[0] > newest)
    return "resumed"


def keys_folder(keys):
    return decentral.configure(**keys).folder


def histories():
    """Hosts change their order, return with old copies, and are left out while the others go on."""
    keys = KEYS | {"rounds": 60}
    count, seed = map(int, os.environ.get("DECENTRAL_DISK_HISTORIES", f"{repetitions(3, 6)}:0").split(":"))
    outcomes = []

    def replace(target, source):
        shutil.rmtree(target, ignore_errors=True)
        shutil.copytree(source, target)

    def take_over(lost, heir):
        """The other hosts go on without one, as they do after its rank has died."""
        for path in (lost / keys_folder(keys)).glob("checkpoint/round-*.????????"):
            shutil.copy(path, heir / keys_folder(keys) / "checkpoint")

    for number in range(count):
        draw = random.Random(seed + number)
        once(lambda: [shutil.rmtree(folder) for folder in ROOT.iterdir()])
        run(draw.choice(["aaaa", USUAL]), keys, watch=Watch(stop=2))
        once(lambda: shutil.copytree("a", "old-a"))
        resume_and_stop(USUAL, keys)
        for _ in range(4):
            hosts = draw.sample("abc", 3)
            first, second, _ = hosts
            event = draw.choice(["reorder", "copy", "old copy", "lost first host"])
            if event == "copy":
                once(partial(replace, f"old-{first}", first))
            elif event == "old copy":
                copied = draw.choice(sorted(path.name[-1] for path in ROOT.glob("old-?")))
                once(partial(replace, copied, f"old-{copied}"))
            elif event == "lost first host":
                once(partial(take_over, first, second))
                resume_and_stop(2 * hosts[1:], keys)
            outcomes.append(resume_and_stop([*hosts, draw.choice(hosts)], keys))
        if outcomes[-1] == "resumed":
            x = run(USUAL, keys, resume=True).x
            if ranks.rank == 0:
                np.testing.assert_array_equal(x, decentral.run(keys | {"out": "empty"}, ranks=Ranks()).x)
    assert set(outcomes) == {"resumed", "refused"}


def best_attempt():
    """Every disk ends with the models and the trace of the first attempt, which has stalled nearer to the target."""
    keys = {"rounds": "auto", "graph": "ring:6", "algorithm": "nids", "target": {"grad_norm_sq": 1e-12}, "l2": 0.01}
    keys["data"] = {"name": "breast-cancer", "split": "sorted"}
    with (
        patch("decentral.autotune.search.search", lambda *_: Candidate({"step_size": 8.0}, 50.0, None)),
        patch("decentral.autotune.draft.safer", lambda *_: {"step_size": 1e9}),
        patch("decentral.autotune.plan.MAX_RESTARTS", 1),
    ):
        outcome = run(keys=keys)
    assert outcome.status == "diverged" and outcome.rounds == outcome.row["round"] >= 512
    if ranks.rank == 0:
        for disk in "bc":
            copy = disk / Path("results", outcome.folder.name)
            assert read_run_record(copy).kept_restart == 0
            np.testing.assert_allclose(read_arrays(copy / "final.npz")["x"][0], outcome.x.mean(axis=0), rtol=1e-12)
            assert (copy / "trace.csv").read_bytes() == (outcome.folder / "trace.csv").read_bytes()


if __name__ == "__main__":
    warnings.simplefilter("ignore")
    with patch.object(ranks, "hosts", lambda: [f"host{rank}" for rank in range(ranks.size)]):
        globals()[sys.argv[1]]()
