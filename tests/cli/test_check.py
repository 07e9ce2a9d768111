"""`decentral check` on ranks: the report, its parts for a large cluster, and the suggested compressor."""

import errno
import os
from contextlib import ExitStack
from pathlib import Path

import pytest

from decentral import host
from decentral.cli import cluster
from decentral.cli.cluster import folders, links, machines, transport
from decentral.cli.cluster.report import Report
from decentral.launcher import launched
from decentral.neighborhood.ranks import Ranks
from tests.commands import Command
from tests.support.mpirun import MPIRUN, mpirun

starts_ranks = pytest.mark.skipif(MPIRUN is None or launched() > 1, reason="needs mpirun, outside of mpirun")
QUICK = """
import os, sys
from decentral.cli import cluster, main
cluster.folders.PATIENCE, cluster.links.LONGEST, cluster.links.PINGS = 0, 1 << 16, 3
os.environ["DECENTRAL_DATA"] = "cache" + os.environ["OMPI_COMM_WORLD_RANK"] + "/data"
print([main(["check", *words.split()]) for words in sys.argv[1:]])
"""


@starts_ranks
def test_reports_of_two_ranks(config: Path) -> None:
    for name in "cache0", "cache1":
        Path(name).mkdir()
    cases = (
        "",
        "small.toml --set algorithm.name=lead --set algorithm.compressor=auto",
        "small.toml --set data.name=nowhere.csv --graph complete",
    )
    _, out, err = mpirun(2, "-c", QUICK, *cases, seconds=120)
    plain, configured, broken, _ = out.split("result  ")
    assert out.count("[0, 0, 1]") == 2, out + err
    for text in "1 with 2 ranks each", "thread level MULTIPLE", "results: the same on all ranks", "slowest: ":
        assert plain.count(text) == 1
    assert "data: NOT the same on" in plain and "set DECENTRAL_DATA to a shared folder" in plain
    assert "self-test     passed" in plain
    assert "ring:6: 1 link" in configured and configured.count("<- chosen") == 1
    assert "complete:2: 1 link" in broken and "set-up        FAILED" in broken and "nowhere.csv" in broken
    assert sorted(map(str, Path().rglob("*"))) == ["cache0", "cache1", "small.toml"]


@pytest.mark.parametrize(
    "words", ["--timeout 0", "--set rounds=1", "--gpu --graph ring", "missing.toml", "--graph rnig"]
)
def test_bad_arguments(command: Command, words: str) -> None:
    result = command("check", *words.split())
    assert result.status == 2 and not result.out and len(result.err.splitlines()) == 1


@pytest.mark.core
@pytest.mark.parametrize("passed", [True, False])
def test_the_gpu_decides_the_status(command: Command, monkeypatch: pytest.MonkeyPatch, capfd, passed: bool) -> None:
    monkeypatch.setattr("decentral.cli.gpu_check.check_gpu", lambda: print("report") or passed)
    assert command("check", "--gpu") == (int(not passed), "report\n", "")
    assert cluster.check_gpus(Ranks()) == passed and capfd.readouterr().out.startswith("host 1\nreport\n")


@pytest.mark.core
def test_a_report_of_a_thousand_ranks_is_short(capsys: pytest.CaptureFixture[str]) -> None:
    hosts, report = [f"node{rank // 8}" for rank in range(1000)], Report()
    own = machines.this_process(1, "Some MPI", "multiple")
    processes = [own._replace(seat=host.Seat(name, (rank % 8,)), online=8) for rank, name in enumerate(hosts)]
    processes[9] = processes[9]._replace(software=own.software | {"decentral": "0.0.1"})
    processes[17] = processes[17]._replace(software=own.software | {"NumPy": "1.0"})
    machines.report_hosts(report, processes, "srun")
    assert not report.warnings
    machines.report_software(report, processes)
    turns = links.schedule([(rank, (rank + 1) % 1000) for rank in range(1000)], hosts)
    for turn in turns:
        busy = [name for pair in turn for name in {hosts[rank] for rank in pair}]
        assert len(busy) == len(set(busy))
    measured = [links.Link(pair, 1e-5, 1e6 if pair == (15, 16) else 1e9) for turn in turns for pair in turn]
    assert len(measured) == 1000 and len(turns) <= 10
    links.report_links(report, measured, hosts, "ring", 1000)
    report.end()
    out = capsys.readouterr().out
    assert len(out.splitlines()) < 18 and max(map(len, out.splitlines())) < 300
    assert "1,000 ranks bound to 1 core each" in out and "1.0 on node2 (1 rank)" in out
    assert "slowest: 8 Mbit/s, latency 10 us, between rank 15 on node1 and rank 16 on node2" in out
    assert len(report.errors) == 1 and "0.0.1 on node1" in report.errors[0]


def test_a_dense_graph_is_sampled_with_all_pairs_of_hosts() -> None:
    hosts = [str(rank // 16) for rank in range(64)]
    turns = links.schedule([(a, b) for b in range(64) for a in range(b)], hosts)
    assert len(turns) == 2 * links.TURNS
    assert len({(hosts[a], hosts[b]) for turn in turns for a, b in turn}) == 10


@pytest.mark.core
def test_a_token_that_shows_late(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    answers, sees, report = [True, False, False], folders._sees, Report(prints=False)
    monkeypatch.setattr(folders, "_sees", lambda *arguments: answers.pop() and sees(*arguments))
    monkeypatch.setattr(folders, "PAUSE", 0)
    folders.report_folders(report, Ranks(), [folders.Folder("results", tmp_path / "a" / "b", "")])
    assert not answers and not report.warnings and not os.listdir(tmp_path)


@pytest.mark.core
def test_read_only_folders(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*arguments: object) -> None:
        raise OSError(errno.EROFS, "Read-only file system")

    monkeypatch.setattr(Path, "open", refuse)
    report, other = Report(prints=False), tmp_path / "other"
    other.mkdir()
    kinds = [("", False), ("Remedy", False), ("Remedy", True)]
    folders.report_folders(report, Ranks(), [folders.Folder("", tmp_path, "", *kind) for kind in kinds])
    assert report.errors == report.warnings == [f"cannot write to {tmp_path} (Read-only file system). Remedy"]
    with ExitStack() as cleanup:
        assert not folders._sees(other, folders._mark(tmp_path, cleanup))


@pytest.mark.core
@pytest.mark.parametrize("latency", [1e-5, 0.005, 0.04, 0.15])
@pytest.mark.parametrize("bandwidth", [1e6, 25e6, 125e6])
def test_the_bandwidth_of_a_distant_link(monkeypatch: pytest.MonkeyPatch, latency: float, bandwidth: float) -> None:
    window = transport.FIRST_WINDOW

    def timed(comm, peer, sends, message):
        """TCP doubles its window in each round trip until the link is full."""
        nonlocal window
        left, trips = len(message), 1
        while window < min(left, 2 * latency * bandwidth):
            left -= window
            window *= 2
            trips += 1
        if len(message) > 1 << 16:  # MPI asks the receiver first.
            trips += 1
        return trips * 2 * latency + left / bandwidth

    monkeypatch.setattr(links, "_timed", timed)
    measured = links._bandwidth(Ranks(), 1, True, latency)
    assert min(bandwidth, links.LONGEST / (2 * latency)) / 2 < measured < 1.1 * bandwidth


@pytest.mark.core
def test_tcp_restarts_are_mentioned_where_they_matter() -> None:
    def warnings(latency=0.04, bandwidth=25e6, hosts=("near", "far"), restarts=(False, True)):
        report = Report()
        transport.report_restarts(report, [links.Link((0, 1), latency, bandwidth)], hosts, restarts)
        return report.warnings

    (text,) = warnings()
    assert "pause on far." in text and "tcp_slow_start_after_idle=0" in text
    assert not warnings(latency=1e-4, bandwidth=1e9)
    assert not warnings(bandwidth=1e5)
    assert not warnings(hosts=("near", "near"))
    assert not warnings(restarts=(False, False))
