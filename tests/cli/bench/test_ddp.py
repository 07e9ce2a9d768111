"""`decentral bench ddp` runs every variant and reports consistent figures. No test asserts a time."""

import json
import platform
import subprocess
import sys
from pathlib import Path

import pytest

from decentral.cli import bench, main

MPIRUN = Path(__file__).parents[3] / "launch" / "mpirun.sh"
VARIANTS = [
    "alone",
    "DDP",
    "DDP, fp16",
    "DDP, 4 bits",
    "DDP, 2 bits",
    "DDP, PowerSGD",
    "join, default",
    "join, common model",
    "join",
    "join, delay=True",
    "join, primal-dual",
]
MODEL_MB = 4 * 219_089 / 1e6


def test_two_ranks() -> None:
    pytest.importorskip("torch")
    pytest.importorskip("mpi4py")
    command = [
        "bash",
        str(MPIRUN),
        "-n",
        "2",
        sys.executable,
        "-m",
        "decentral",
        "bench",
        "ddp",
        "--small",
        "--steps",
        "2",
        "--json",
    ]
    done = subprocess.run(["timeout", "120", *command], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    found = json.loads(done.stdout)
    rows = {row["variant"]: row for row in found["rows"]}
    assert list(rows) == VARIANTS and "PyTorch" in found["machine"]
    for row in rows.values():
        assert row["ranks"] == 2
        for ratio, other in ("/ DDP", "DDP"), ("/ fp16", "DDP, fp16"), ("/ PowerSGD", "DDP, PowerSGD"):
            assert row[ratio] == pytest.approx(row["s/step"] / rows[other]["s/step"])
    sent = {name: row["MB sent/step"] / MODEL_MB for name, row in rows.items()}
    assert [sent[name] for name in VARIANTS[:3]] == pytest.approx([0, 1, 0.5])
    assert 0 < sent["DDP, PowerSGD"] < 0.1
    assert sent["join, default"] == pytest.approx(2.375 / 32, rel=0.15)
    assert sent["join, common model"] == pytest.approx(2.375 / 32 / 6, rel=0.15)
    assert sent["join, primal-dual"] == pytest.approx(4.25 / 32, rel=0.1)
    assert 4.125 / 32 < sent["DDP, 4 bits"] < 5.125 / 32  # norms and biases are not quantized
    assert sent["DDP, 4 bits"] - sent["DDP, 2 bits"] == pytest.approx(2 / 32, rel=0.02)
    assert 4.25 / 32 < sent["join"] < 12 / 32  # the first exchange is repaired throughout
    if platform.libc_ver()[0] == "glibc":
        # The kernel's count of resident pages may err by a copy of this small model. This variant has over three.
        assert rows["alone"]["extra copies"] == 0 and rows["join, primal-dual"]["extra copies"] > 1


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("ddp", "bench ddp needs 2 ranks or more"),
        ("ddp --steps 0", "--steps 0: give an integer, at least 1"),
        ("ddp --seconds 3", "--seconds 3 is not for bench ddp: give --steps"),
        ("local --steps 3", "--steps is for bench ddp"),
        ("local --small", "--small is for bench ddp"),
    ],
)
def test_bad_usage(arguments: str, message: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["bench", *arguments.split()]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert message in line


@pytest.mark.core
def test_without_torch(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bench, "launched", lambda: 2)
    for name in "torch", "torch.distributed":
        monkeypatch.setitem(sys.modules, name, None)
    assert main(["bench", "ddp"]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert "bench ddp needs PyTorch" in line and "pip install torch greenlet" in line
