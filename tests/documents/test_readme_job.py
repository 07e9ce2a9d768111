"""The README's job runs on a9a, and costs what the README's table says."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

import decentral
from decentral.cli.demo import AGENTS, METHODS
from decentral.storage.records import read_trace
from tests.documents.examples import blocks
from tests.support.mpirun import mpirun, pytestmark  # noqa: F401

ROOT = Path(__file__).parents[2]
README = (ROOT / "README.md").read_text(encoding="utf-8")
ROWS = {
    "lt-admm-cc-a": "LT-ADMM-CC",
    "cedas": "CEDAS, COLD or LEAD",
    "cold": "CEDAS, COLD or LEAD",
    "lead": "CEDAS, COLD or LEAD",
    "lt-admm-cc": "form E, our variant of LT-ADMM-CC",
    "lead-local": "our variant of LEAD",
}
ROUNDING = 0.07
"""Another processor rounds differently, which can change the draws of the quantizer as another seed would.

The seeds of results/local_training differ by up to this share.
"""


def cells(text, first):
    [line] = [line for line in text.splitlines() if line.startswith(f"| {first}")]
    return [cell.strip().replace(",", "") for cell in line.split("|")[2:-1]]


@pytest.mark.parametrize("name", ROWS)
def test_the_table_has_the_costs_of_the_job(name, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("job.toml").write_text(README.split("```toml\n")[1].split("```")[0])
    command = ["-m", "decentral", "run", "job.toml", *(f"--set={key}" for key in METHODS[name].overrides)]
    if name == "lt-admm-cc-a":
        status, _, errors = mpirun(AGENTS, *command, seconds=600)
        assert status == 0, errors
    else:  # One process has the same result.
        subprocess.run([sys.executable, *command], check=True)

    [folder] = Path("results").iterdir()
    record = json.loads((folder / "run.json").read_text())
    trace = read_trace(folder / "trace.csv")
    assert record["status"] == "target" and record["data"]["rows"] == 32_561
    measured = record["parameters"].get("local_steps", 1), trace["round"][-1], trace["wire_bytes"][-1] / AGENTS / 1000
    assert measured == pytest.approx(list(map(int, cells(README, f"{ROWS[name]} |"))), rel=ROUNDING)


def test_the_own_method_has_the_equations_of_lead(tmp_path):
    [block] = [block for block in blocks(ROOT / "README.md") if block.file == "mine.py"]
    (tmp_path / "mine.py").write_text(block.code)
    job = {"graph": "ring:4", "compressor": "quantize:8", "rounds": 20, "out": tmp_path}
    steps = {"step_size": 0.1, "mixing_step": 0.5, "reference_step": 0.5}
    mine, lead = (decentral.run(job | steps | {"algorithm": name}) for name in (f"{tmp_path}/mine.py:Mine", "lead"))
    assert mine.x == pytest.approx(lead.x, abs=1e-12)


@pytest.mark.parametrize("name", ROWS)
def test_the_table_has_the_rounds_of_the_demo(name):
    demo = (ROOT / "results/reference/README.md").read_text(encoding="utf-8").replace("†", "").replace("\\*", "")
    assert cells(README, f"{ROWS[name]} |")[1] == cells(demo, f"{METHODS[name].label} |")[1]
