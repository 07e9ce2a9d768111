"""Each host has its own copy of the job. The copies must agree, and the data should not."""

import sys
from pathlib import Path

import numpy as np
import pytest

import decentral
from decentral.errors import ConfigError, RunWarning
from decentral.experiment.assembly import build_graph
from decentral.neighborhood.ranks import HEAD, Ranks
from decentral.preparation import inputs, sites
from tests.support.hosts import NAME, lab

FILES = {
    "job.toml": """
rounds = 3
graph = "file:ring.edges"
algorithm = { name = "method.py:Method", step_size = 0.01 }
data = { path = "rows{agent}.csv" }
record = { metrics = ["loss"] }
""",
    "ring.edges": "".join(f"{i} {(i + 1) % 9}\n" for i in range(9)),
    "method.py": "from parts.base import Method\ntry:\n    import extra\nexcept ImportError:\n    pass\n",
    "parts/base.py": "from decentral import algorithms\nMethod = type(algorithms.build({'name': 'd-psgd'}))\n",
    "extra.py": "\n",
    **{f"rows{i}.csv": f"x,label\n{i}.5,0\n-1.5,1\n2.5,1\n" for i in range(9)},
}


def write(folder=Path(), line_end="\n"):
    (folder / "parts").mkdir(parents=True, exist_ok=True)
    for name, text in FILES.items():
        (folder / name).write_text(text, newline="\n" if name.endswith(".csv") else line_end)


@pytest.fixture(autouse=True)
def own_copy(tmp_path, monkeypatch):
    folder = tmp_path / str(Ranks.start().rank)
    write(folder)
    monkeypatch.chdir(folder)


@pytest.mark.mpi
@pytest.mark.parametrize("path", ["rows{agent}.csv", "rows0.csv"])
@pytest.mark.parametrize(
    ("file", "text", "message"),
    [
        ("method.py", FILES["method.py"] + "x = 1", "method.py .* differs between host"),
        ("parts/base.py", FILES["parts/base.py"] + "x = 1", "parts/base.py .* differs between host"),
        ("extra.py", None, "extra.py .* but not on host"),
        ("job.toml", FILES["job.toml"].replace("0.01", "0.02"), "algorithm.step_size = 0.02 differs between host"),
    ],
    ids=["named", "imported", "missing", "key"],
)
def test_another_copy_is_refused(file, text, message, path):
    if Ranks.start().rank == 1:
        Path(file).unlink()
        if text:
            Path(file).write_text(text)
    with pytest.raises(ConfigError, match=f"rank 1: {message}"):
        decentral.run(decentral.load("job.toml", [f'data.path="{path}"']))


@pytest.mark.mpi
def test_line_ends_are_no_difference():
    ranks = Ranks.start()
    if ranks.rank == 1:
        write(line_end="\r\n")
    e = decentral.load("job.toml")
    outcome = decentral.run(e)
    assert outcome.status == "finished"
    assert len(set(ranks.all_gather(outcome.own_folder.name))) == 1
    assert e.digest == decentral.load("job.toml").digest  # The run has left the configuration as it was.


def test_a_record_accepts_code_with_other_line_ends():
    record = decentral.run("job.toml").run_record
    write(line_end="\r\n")
    assert not inputs.changed_code(decentral.load("job.toml"), record)


@pytest.mark.parametrize("where", ["alone", pytest.param("on ranks", marks=pytest.mark.mpi)])
def test_an_empty_test_file_means_no_test_samples(where):
    for agent in range(8):
        Path(f"test{agent}.csv").touch()
    Path("test8.csv").write_text(FILES["rows3.csv"])
    own, common = (
        decentral.run(decentral.load("job.toml", [f'data.test="{name}"', 'record.metrics=["test_loss"]']))
        for name in ("test{agent}.csv", "test8.csv")
    )
    assert own.row["test_loss"] == pytest.approx(common.row["test_loss"])


def test_a_run_is_not_continued_on_swapped_files():
    decentral.run(decentral.load("job.toml", ["record.checkpoint=1"]))
    Path("rows0.csv").write_text(FILES["rows1.csv"])
    Path("rows1.csv").write_text(FILES["rows0.csv"])
    with pytest.warns(RunWarning, match="rows{agent}.csv changed since .* not continued"):
        decentral.run(decentral.load("job.toml", ["rounds=5"]), resume=True)


@pytest.mark.mpi
def test_an_agent_does_not_move_to_another_file():
    ranks = Ranks.start()
    if ranks.rank == 1:
        Path("rows0.csv").write_text(FILES["rows1.csv"])
    e = decentral.load("job.toml")
    hashes = sites.hashed(e, ranks).sites
    with pytest.raises(ConfigError, match="agent 0 has moved to host"):
        sites.load(e, hashes, ranks, build_graph(e), (np.arange(9) + 1) % ranks.size)


@pytest.mark.mpi
def test_shared_messages_arrive_on_both_sides_of_the_head():
    ranks = Ranks.start()
    for length in range(HEAD - 30, HEAD):  # The encoding adds a few bytes.
        content = {"text": "x" * length}
        assert ranks.share(content.copy) == content


def test_hosts_with_private_disks_are_named(tmp_path, monkeypatch):
    disks = tmp_path / "disks"
    status, _, err = lab("up", "2", "--disks", str(disks))
    if status == 2:
        pytest.skip(err)
    try:
        monkeypatch.chdir(disks)
        second = disks / f"{NAME}2"
        write(disks / f"{NAME}1")
        write(second)
        (second / "extra.py").write_text("x = 1")
        command = ("run", "-n", "2", sys.executable, "-m", "decentral", "run", "job.toml")
        status, _, err = lab(*command)
        assert status == 2 and f"extra.py (of algorithm.name) differs between host {NAME}2" in err, err

        write(second, "\r\n")
        (second / "rows8.csv").write_text(FILES["rows0.csv"])
        status, out, err = lab(*command)
        assert status == 0 and f"agents 0 on {NAME}1, 8 on {NAME}2 have the same data" in out + err, out + err
    finally:
        lab("down")
