"""What `decentral run` prints: the choices, the progress toward the target, the result and the folder."""

from pathlib import Path

import pytest

from decentral.autotune import search
from decentral.autotune.candidate import Candidate
from decentral.cli.printing import Printer
from decentral.storage.run_record import RunRecord

pytestmark = pytest.mark.core

JOB = """
graph = "ring:4"
problem = "quadratic"
rounds = 3
target = { grad_norm_sq = 1e-8 }
algorithm = { name = "lt-admm-cc", step_size = 0.01, dual_step = 0.02, compressor = "quantize:8" }
"""


@pytest.fixture
def printed(command, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("job.toml").write_text(JOB)

    def run(*options):
        result = command("run", "job.toml", *options)
        assert result.status == 0, result.err
        return result.out

    return run


def test_the_header_has_the_settings_and_no_defaults(printed):
    out = printed("--set", "algorithm.compressor.norm='2'")
    assert ": step_size 0.01, dual_step 0.02, compressor quantize(bits=8, norm=2), estimator full\n" in out
    assert "\ntarget    grad_norm_sq 1e-08\n" in out


def test_a_restart_prints_only_the_lines_that_change(printed, monkeypatch):
    monkeypatch.setattr(search, "search", lambda *_: Candidate({"step_size": 500.0}))
    out = printed("--set", "algorithm.step_size=auto", "--set", "rounds=100")
    labels = [line.split()[0] for line in out.splitlines()]
    assert labels.count("method") > 1
    assert labels.count("problem") == labels.count("graph") == labels.count("target") == 1


def test_the_folder_is_printed_once(printed):
    for out in printed(), printed("--force", "--quiet"):
        (line,) = [line for line in out.splitlines() if line.startswith("folder    ")]
        assert Path(line.removeprefix("folder    ")).is_dir()


def test_the_modelled_time_is_printed_only_if_it_is_configured(printed):
    assert "modelled" not in printed()
    assert "in arbitrary units, measured" in printed("--set", "time.t_c=5")
    assert " s, measured" in printed("--set", "time.latency=0.01")


@pytest.mark.parametrize(
    ("row", "expected"),
    [
        ({"gap": 0.1, "gap_worst": 0.2}, "gap_worst 2.00e-01 (target 1e-08)"),
        ({"gap": 0.1, "loss": 3.0}, "gap 1.00e-01 (worst agent's target 1e-08)"),
        ({"loss": 3.0}, "loss 3.00e+00, target gap_worst 1e-08"),
    ],
)
def test_the_progress_shows_the_target(row, expected, monkeypatch, capsys):
    monkeypatch.setattr("decentral.cli.printing.LINE_SECONDS", -1)
    printer = Printer(quiet=False)
    printer.record = RunRecord(target={"gap_worst": 1e-8}, parameters={"estimator": {"name": "full"}})
    printer.count(0, 100)
    printer.progress(5, {"round": 5, **row})
    assert expected in capsys.readouterr().out
