"""Random training scripts, and short ones for the situations in which a fault is likely.

The seeds are fixed, so a correct `join` never fails. DECENTRAL_SCRIPTS=COUNT or COUNT:FIRST_SEED chooses others.
"""

import os
import sys
import threading
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import count
from pathlib import Path

import numpy as np
import pytest

from tests.all_cases import repetitions
from tests.support.mpirun import MPIRUN, mpirun

pytest.importorskip("torch", reason="PyTorch is not installed")

from decentral.torch.loop.ranks.membership import SHORT_GAP
from tests.torch.models import RANK, RANKS
from tests.torch.random_scripts import (
    Average,
    BadBatch,
    Change,
    Edit,
    LoadWeights,
    Meet,
    Resume,
    Rewind,
    RollBack,
    Save,
    Script,
    Second,
    Setup,
    Snapshot,
    Train,
    Way,
    draw,
    draw_harmless,
    uninterrupted,
)
from tests.torch.script_runner import Record, Run, difference, violations

SCRIPTS = repetitions(3, 12)
PATIENCE = 60
"""The seconds after which a run is taken to hang."""

Check = Callable[[Script, str], None]


def seeds() -> range:
    number, _, first = os.environ.get("DECENTRAL_SCRIPTS", str(SCRIPTS)).partition(":")
    begin = int(first or 0)
    return range(begin, begin + int(number))


@contextmanager
def ending_the_job(run: Run, title: str, capfd: pytest.CaptureFixture[str]) -> Iterator[None]:
    """End all ranks if this one raises or hangs, because the others may wait for it."""
    from mpi4py import MPI

    def abort(reason: str) -> None:
        with capfd.disabled():
            print(f"\n{title}\nrank {RANK}, {run.where}: {reason}", file=sys.stderr, flush=True)
            MPI.COMM_WORLD.Abort(1)

    timer = threading.Timer(PATIENCE, abort, [f"no end after {PATIENCE} s"])
    timer.start()
    try:
        yield
    except Exception:
        abort(traceback.format_exc())
    finally:
        timer.cancel()


@pytest.fixture
def check(shared: Path, small_buckets: None, capfd: pytest.CaptureFixture[str]) -> Check:
    """A function that runs a script and its uninterrupted form. If something does not hold, it fails on all ranks."""
    from mpi4py import MPI

    numbers = count()

    def records_of(script: Script, title: str) -> list[Record]:
        run = Run(script, shared / str(next(numbers)))
        with ending_the_job(run, title, capfd):
            return MPI.COMM_WORLD.allgather(run.execute())

    def check(script: Script, name: str) -> None:
        title = f"{name} on {RANKS} ranks:\n{script}"
        records = records_of(script, title)
        found = violations(records, script.setup)
        if plain := uninterrupted(script):
            expected = records_of(plain, f"{title}\nin its uninterrupted form:\n{plain}")
            found += [f"uninterrupted, {violation}" for violation in violations(expected, plain.setup)]
            for rank in range(RANKS):
                if path := difference(records[rank].trace, expected[rank].trace, "trace"):
                    found.append(f"rank {rank} has other bits than in the uninterrupted run, at {path}")
        if found:
            pytest.fail("\n".join([title, *found[:6]]), pytrace=False)

    return check


@pytest.mark.mpi
@pytest.mark.parametrize("seed", seeds())
def test_a_random_script(seed: int, check: Check) -> None:
    check(draw(seed, RANKS), f"DECENTRAL_SCRIPTS=1:{seed}")


@pytest.mark.mpi
@pytest.mark.parametrize("seed", seeds())
def test_a_harmless_edit_leaves_the_training_as_it_is(
    seed: int, shared: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    traces = []
    for script in draw_harmless(seed, RANKS):
        run = Run(script, shared)
        with ending_the_job(run, str(script), capfd):
            traces.append([value for value in run.execute().trace if isinstance(value, float)])
    edited, plain = np.array(traces)
    assert np.linalg.norm(edited - plain) < 0.02 * np.linalg.norm(plain), script.setup
    assert "loaded" not in capfd.readouterr().err


def train(iterations: int, on_rank_0: int | None = None) -> Train:
    first = iterations if on_rank_0 is None else on_rank_0
    return Train((first, *[iterations] * (RANKS - 1)))


LONG_GAP = SHORT_GAP + RANKS + 2
SAVE = Save((0,) * RANKS)
RECOMMENDED = Setup("lt-admm-cc", "complete", delay=2, parts=2, exchange="mean", compressor="eden:2", masked=True)
DIRECTED = {
    "edits are exported, also while they travel": Script(
        RECOMMENDED,
        [train(5), Edit(Change.ONE_ENTRY, Way.DATA), Average(), train(3), Edit(Change.PRUNE, Way.DATA), Average()],
    ),
    "a guard fires, and the script rolls back in two ways": Script(
        RECOMMENDED, [BadBatch(1, "nan"), RollBack(Way.BOTH), RollBack(Way.DATA, loads_optimizers=False)]
    ),
    "parts are saved in mid-cycle, after a wait with swapped weights": Script(
        Setup("lt-admm-cc", optimizer="RMSprop", second=Second.DISJOINT, delay=True, parts=2),
        [train(5, on_rank_0=2), Average(swapped=True), train(2), SAVE, train(1), Resume(), train(3)],
    ),
    "a resumed rank waits before its second optimizer has stepped": Script(
        Setup("primal-dual", second=Second.DISJOINT, every=2),
        [train(5), SAVE, Resume(), train(2, on_rank_0=0), Meet(), train(2)],
    ),
    "an exchange follows a resume before the second optimizer has stepped": Script(
        Setup("primal-dual", second=Second.SHARED, every=3), [train(4), SAVE, Resume(), train(3)]
    ),
    "a state from before the second optimizer is loaded": Script(
        Setup("primal-dual", second=Second.DISJOINT), [Snapshot(), train(2), Rewind(), train(3)]
    ),
    "weights are loaded and saved before the first step": Script(
        Setup("primal-dual"), [LoadWeights(), SAVE, Resume(), train(2)]
    ),
    "a rank waits with swapped weights before its first step": Script(
        Setup("primal-dual"), [train(2, on_rank_0=0), Average(swapped=True), train(2)]
    ),
    "a save with delay follows a wait with swapped weights": Script(
        Setup("primal-dual", delay=True), [train(3, on_rank_0=2), Average(swapped=True), SAVE, train(2)]
    ),
    "a rank returns to a resumed team": Script(
        Setup("primal-dual"), [train(3), train(LONG_GAP, on_rank_0=0), SAVE, Resume(), train(2)]
    ),
    "a resumed rank replaces the team": Script(
        Setup("primal-dual"),
        [train(3), train(LONG_GAP, on_rank_0=0), SAVE, Resume(), train(0, on_rank_0=2), Meet(), train(2)],
    ),
    "a rank waits with swapped weights after a save with delay": Script(
        Setup("primal-dual", delay=True), [train(3), SAVE, train(2, on_rank_0=0), Average(swapped=True), train(2)]
    ),
}


@pytest.mark.mpi
@pytest.mark.parametrize("name", DIRECTED)
def test_a_directed_script(name: str, check: Check) -> None:
    check(DIRECTED[name], name)


@pytest.mark.skipif(MPIRUN is None, reason="needs mpirun")
@pytest.mark.warm
@pytest.mark.long
def test_the_directed_scripts_on_two_ranks() -> None:
    """The pass on three ranks runs these and the random ones."""
    arguments = "-m", "pytest", "-q", "-p", "no:cacheprovider", "--with-mpi", "-m", "mpi", "-k", "directed", __file__
    status, out, err = mpirun(2, *arguments, seconds=300)
    assert status == 0, out + err
    assert " passed" in out
