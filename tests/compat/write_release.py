"""Write the archive of the checked-out version, and add it to the table of commits."""

import argparse
import shutil
import subprocess
import sys
import tempfile
from contextlib import chdir
from pathlib import Path

import decentral
from tests.compat import archives
from tests.compat.example_runs import write_runs
from tests.compat.own_data_runs import write_own_data_runs
from tests.compat.released_pickles import write_pickles
from tests.compat.released_training import RESIZED, cases_of
from tests.support.mpirun import mpirun

HERE = Path(__file__).parent
ROOT = HERE.parents[1]


def output_of(*command: str | Path) -> str:
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    if done.returncode != 0:
        sys.exit(f"{done.stderr}Nothing was written.")
    return done.stdout


def train(action: str, version: str, ranks: int) -> None:
    status, _, errors = mpirun(ranks, str(HERE / "released_training.py"), action, version, str(ranks), seconds=600)
    if status != 0:
        sys.exit(f"{errors}Nothing was written.")


def write_states(version: str) -> None:
    rank_counts: set[int] = set()
    for case in cases_of(version).values():
        rank_counts.update(case.ranks)
    for ranks in sorted(rank_counts, reverse=True):  # A case may continue a state of more ranks.
        train("write", version, ranks)
    for ranks in RESIZED.get(version, {}):
        train("write-resized", version, ranks)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.compat.write_release", description=__doc__)
    parser.parse_args()
    version = decentral.__version__
    if version in archives.VERSIONS or archives.archive_path(version).exists():
        parser.error(f"{version} is already archived: raise decentral.__version__ for a new release")
    if output_of("git", "status", "--porcelain", "decentral", "topologies"):
        parser.error("decentral/ or topologies/ has uncommitted changes: commit them first")
    commit = output_of("git", "rev-parse", "HEAD").strip()

    with tempfile.TemporaryDirectory() as folder, chdir(folder):
        write_states(version)
        Path("runs").mkdir()
        with chdir("runs"):
            write_runs()
        Path("own-data").mkdir()
        with chdir("own-data"):
            write_own_data_runs()
        Path("pickles").mkdir()
        with chdir("pickles"):
            write_pickles()
            shutil.rmtree("results")
        archives.pack(Path(folder), version)
    with archives.COMMITS.open("a") as table:
        table.write(f"{version},{commit}\n")
    print(f"wrote {archives.archive_path(version)}")


if __name__ == "__main__":
    main()
