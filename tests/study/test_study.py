"""`decentral study`: a file defines its runs, and each is executed once, also with several processes and interruptions."""

import csv
import json
import os
import re
import signal
import subprocess
import sys
import time
from pathlib import Path

import numpy as np
import pytest

from decentral import runner, study
from decentral.errors import DecentralError
from decentral.experiment import parse
from decentral.neighborhood.ranks import Ranks
from decentral.preparation.prepare import setup
from decentral.report import groups, read_runs
from decentral.storage.records import read_trace
from decentral.study.grid import part
from tests.commands import Command

ROOT = Path(__file__).parents[2]
FILE = """
rounds = 60
out = "{out}"
problem = {{ name = "quadratic", d = 4 }}
algorithm = {{ name = "lead", step_size = 0.3, mixing_step = 0.2, reference_step = 0.5, compressor = {{ name = "quantize", bits = 4 }} }}
[study]
seeds = 2
[study.vary]
graph.topology = ["ring:6", "star:6"]
algorithm.name = ["lead", "d-psgd"]
algorithm.compressor.bits = [2, 4]
"""


@pytest.fixture
def file(tmp_path: Path) -> Path:
    path = tmp_path / "graphs.toml"
    path.write_text(FILE.format(out=tmp_path / "results"))
    return path


def rows(folder: Path) -> list[dict[str, str]]:
    with (folder / "study.csv").open() as opened:
        return list(csv.DictReader(opened))


def states(folder: Path) -> dict[str, str]:
    return {path.parent.name: json.loads(path.read_text())["end"] for path in folder.glob("*/run.json")}


def test_runs_of_a_file(file: Path) -> None:
    """Each combination occurs once. D-PSGD does not compress, so the bits do not multiply its runs."""
    found = study.load(file)
    methods = [run.experiment.algorithm["name"] for run in found.runs]
    assert methods.count("lead") == 2 * 2 * 2 and methods.count("d-psgd") == 2 * 2
    assert {run.experiment.seed for run in found.runs} == {0, 1}
    assert {run.experiment.folder.parent for run in found.runs} == {file.parent / "results" / "graphs"}
    settings = [run.experiment.setting for run in found.runs]
    assert settings == sorted(settings)  # what shares graph and data is together
    parts = [part(found.runs, f"{k}/5") for k in range(1, 6)]
    assert sorted(id(run) for part in parts for run in part) == sorted(map(id, found.runs))


@pytest.mark.core
def test_base_and_cases(file: Path) -> None:
    """Tables of the file override its base, cases the tables, and each case goes with every combination."""
    file.write_text(file.read_text().partition("[study]")[0])
    other = file.with_name("cases.toml")
    other.write_text(
        'rounds = 7\n[study]\nbase = "graphs.toml"\nseeds = [5]\nvary = { graph.topology = ["ring:5", "ring:6"] }\n'
        '[[study.cases]]\nalgorithm.name = "nids"\n[[study.cases]]\nalgorithm.compressor = { name = "top-k", fraction = 0.5 }\n'
    )
    runs = [run.experiment for run in study.load(other, ["problem.d=3"]).runs]
    assert {(e.algorithm["name"], e.graph.agents) for e in runs} == {("nids", 5), ("nids", 6), ("lead", 5), ("lead", 6)}
    assert all(e.rounds == 7 and e.seed == 5 and e.problem["d"] == 3 for e in runs)
    assert {e.algorithm["compressor"]["name"] for e in runs if e.algorithm["name"] == "lead"} == {"top-k"}


def test_a_run_of_a_study_is_the_run_by_itself(file: Path, command: Command) -> None:
    file.write_text(file.read_text().replace("seeds = 2", "seeds = 1"))
    result = command("study", file, "--workers", 2)
    assert result.status == 0, result.err
    found = study.load(file)
    table = rows(found.folder)
    assert len(table) == 6 and {row["status"] for row in table} == {"finished"}
    for run in found.runs[::3]:
        alone = runner.run(run.experiment, force=True, ranks=Ranks())
        again = runner.run(run.experiment, ranks=Ranks())
        assert again.again and np.array_equal(alone.x, again.x)
    before = states(found.folder)
    assert command("study", file).status == 0
    assert states(found.folder) == before


def test_a_run_that_fails_is_a_row(file: Path, command: Command, tmp_path: Path) -> None:
    own = tmp_path / "own.py"
    own.write_text(
        "import os, signal\nfrom dataclasses import dataclass\nfrom decentral.algorithms.d_psgd import DPSGD\n"
        "@dataclass(frozen=True)\nclass Raises(DPSGD):\n    label = 'Raises'\n    def round(self, s, k, hood, oracle): return s.nothing\n"
        "@dataclass(frozen=True)\nclass Killed(DPSGD):\n"
        "    label = 'Killed'\n    def round(self, s, k, hood, oracle): os.kill(os.getpid(), signal.SIGKILL)\n"
    )
    file.write_text(
        f'out = "{tmp_path}"\nrounds = 9\nproblem = {{ name = "quadratic", d = 4 }}\nalgorithm = {{ name = "d-psgd" }}\n'
        f'[study]\n[study.vary]\nalgorithm.name = ["{own}:Raises", "{own}:Killed", "d-psgd"]\nalgorithm.step_size = [0.1, 1e9]\n'
        'graph.topology = ["ring:4", "hypercube:5"]\n'
    )
    result = command("study", file, "--workers", 2)
    assert result.status == 1
    why = {
        (row["method"], row["algorithm.step_size"], row["graph.topology"]): row["why"]
        for row in rows(tmp_path / "graphs")
    }
    assert len(why) == 12
    assert "no graph of 5 agents" in why["D-PSGD", "0.1", "hypercube"]
    assert "diverged" in why["D-PSGD", "1000000000.0", "ring"]
    assert sum("'State' object has no attribute 'nothing'" in text for text in why.values()) == 2
    assert sum("SIGKILL" in text for text in why.values()) == 2


def test_a_run_that_exits_holds_up_no_other(file: Path, command: Command, tmp_path: Path) -> None:
    own = tmp_path / "own.py"
    own.write_text(
        "import os\nfrom dataclasses import dataclass\nfrom decentral.algorithms.d_psgd import DPSGD\n"
        "@dataclass(frozen=True)\nclass Exits(DPSGD):\n    def round(self, s, k, hood, oracle): os._exit(0)\n"
    )
    file.write_text(file.read_text().replace('["lead", "d-psgd"]', f'["{own}:Exits", "lead"]'))
    assert command("study", file, "--workers", 1).status == 1
    ended = sorted((row["status"], "exited with status 0" in row["why"]) for row in rows(study.load(file).folder))
    assert ended == [("failed", True)] * 4 + [("finished", False)] * 8


def test_studies_that_share_runs_keep_their_seeds_together(file: Path, command: Command) -> None:
    assert command("study", file).status == 0
    assert (
        command("study", file, "--set", "name=more", "--set", "study.vary.algorithm.compressor.bits=[4, 8]").status == 0
    )
    folders = [file.parent / "results" / name for name in ("graphs", "more")]
    found = groups(read_runs(*folders))
    assert [len(group.runs) for group in found] == [2] * 8
    assert {group.label for group in found} == {"LEAD (bits=2)", "LEAD (bits=4)", "LEAD (bits=8)", "D-PSGD"}
    twin = next(folder for folder in folders[0].glob("lead-*") if (folders[1] / folder.name).exists())
    # as by another version
    (twin / "trace.csv").write_text("".join((twin / "trace.csv").read_text().splitlines(keepends=True)[:-1]))
    found = groups(read_runs(*folders))
    assert [len(group.runs) for group in found] == [2] * 12
    assert {"LEAD (bits=4, graphs)", "LEAD (bits=4, more)", "LEAD (bits=8)"} <= {group.label for group in found}
    (twin / "run.json").write_text((twin / "run.json").read_text().replace('"finished"', '"interrupted"'))
    assert [run.status for run in read_runs(*folders)] == ["finished"] * 16


def test_what_varies_in_one_place_goes_to_those_that_have_it(file: Path) -> None:
    more = 'seed = [3, 4]\nalgorithm.compressor.name = ["quantize", "norm-sign"]\n'
    file.write_text(file.read_text().replace("seeds = 2", "") + more)
    runs = [run.experiment for run in study.load(file).runs]
    assert {e.seed for e in runs} == {3, 4}
    compressors = {(e.algorithm["name"], e.algorithm.get("compressor", {}).get("name")) for e in runs}
    assert compressors == {("lead", "quantize"), ("lead", "norm-sign"), ("d-psgd", None)}
    assert len(runs) == 2 * 2 * (2 + 1 + 1)


def test_methods_of_one_name_are_tuned_by_themselves(tmp_path: Path) -> None:
    """Two files, each with a class Mine: the second needs steps ten times as long."""
    own = (
        "from dataclasses import dataclass, replace\nfrom decentral.algorithms.exact_diffusion import NIDS\n@dataclass(frozen=True)\n"
        "class Mine(NIDS):\n    def round(self, s, k, hood, oracle):\n"
        "        return NIDS(self.step_size / {}).round(s, k, hood, oracle)\n"
    )
    steps = []
    for scale in (1, 10):
        (tmp_path / f"by{scale}.py").write_text(own.format(scale))
        table = {"out": str(tmp_path), "problem": {"name": "quadratic"}, "graph": {"topology": "ring:6"}}
        made = setup(parse({**table, "algorithm": {"name": f"{tmp_path}/by{scale}.py:Mine"}}), ranks=Ranks())
        steps.append(made.method.step_size)
    assert 5 < steps[1] / steps[0] < 20


def test_what_could_not_be_done_is_tried_again(file: Path, command: Command) -> None:
    """Failed, interrupted and damaged runs are repeated, and a method that exits its process counts as failed."""
    file.write_text(file.read_text().replace("seeds = 2", "seeds = 1"))
    assert command("study", file, "--workers", 1).status == 0
    first, second, *_ = (run.experiment.folder for run in study.load(file).runs)
    for folder, facts in (
        (first, {"status": "failed", "why": "no space", "end": None}),
        (second, {"status": "interrupted"}),
    ):
        record = json.loads((folder / "run.json").read_text())
        (folder / "run.json").write_text(json.dumps(record | facts))
    third, fourth, *_ = (run.experiment.folder for run in study.load(file).runs[2:])  # files that were damaged since
    for folder in (third, fourth):
        text = (folder / "run.json").read_text()
        (folder / "run.json").write_text(
            text.replace(f'"end": "{json.loads(text)["end"]}"', '"end": "2026-01-01T00:00:00"')
        )
    os.truncate(third / "trace.csv", 300)
    (fourth / "config.toml").unlink()
    result = command("study", file, "--workers", 1)
    assert result.status == 0 and "6 ran all rounds" in result.out
    assert (
        all(read_trace(folder / "trace.csv")["round"][-1] == 60 for folder in (third, fourth))
        and (fourth / "config.toml").is_file()
    )
    own = file.with_name("leaves.py")
    own.write_text(
        "from dataclasses import dataclass\nfrom decentral.algorithms.d_psgd import DPSGD\n@dataclass(frozen=True)\n"
        "class Leaves(DPSGD):\n    def round(self, s, k, hood, oracle): raise SystemExit(0)\n"
    )
    file.write_text(file.read_text().replace('"d-psgd"', f'"{own}:Leaves"'))
    result = command("study", file, "--workers", 1)
    assert result.status == 1 and "4 ran all rounds, 2 failed" in result.out


def test_a_folder_that_cannot_be_written(file: Path, command: Command) -> None:
    result = command("study", file, "--set", "out=/dev/null/x")
    assert result.status == 2 and "cannot write" in result.err and result.err.count("\n") == 1


def test_two_at_once_and_one_that_is_stopped(file: Path) -> None:
    """Each run is done by one of them; what a signal interrupts goes on with the same command."""
    file.write_text(file.read_text().replace("seeds = 2", "seeds = 1"))
    start = [sys.executable, "-m", "decentral", "study", str(file), "--set", "rounds=1000", "--workers", "1"]
    first, second = (subprocess.Popen(start, stdout=subprocess.DEVNULL) for _ in range(2))
    folder = file.parent / "results" / "graphs"
    while len(states(folder)) < 2:
        time.sleep(0.02)
    first.send_signal(signal.SIGTERM)
    stopped, other = first.wait(60), second.wait(120)
    # 0: it had ended; the signal itself: it had no runs yet, or no more
    assert stopped in (0, 143, -signal.SIGTERM) and other == 0
    assert subprocess.run(start, timeout=120, stdout=subprocess.DEVNULL).returncode == 0
    table = rows(folder)
    assert len(table) == 6 and {row["status"] for row in table} == {"finished"}
    left = [row for row in table if Path(row["folder"], "checkpoint").exists()]
    assert len(left) <= 1  # that of the run at whose very end the signal came


def test_ranks_share_the_runs(file: Path) -> None:
    """As srun starts them: no rank imports MPI, and rank 0 alone speaks."""
    file.write_text(file.read_text().replace("seeds = 2", "seeds = 1"))
    start = [sys.executable, "-m", "decentral", "study", str(file)]
    ranks = [
        subprocess.Popen(
            start,
            stdout=subprocess.PIPE,
            text=True,
            env=os.environ | {"SLURM_STEP_NUM_TASKS": "3", "SLURM_PROCID": f"{r}"},
        )
        for r in range(3)
    ]
    said = [process.communicate(timeout=120)[0] for process in ranks]
    assert [process.returncode for process in ranks] == [0, 0, 0]
    assert "6 runs" in said[0] and said[1:] == ["", ""]
    assert len(rows(file.parent / "results" / "graphs")) == 6


@pytest.mark.core
@pytest.mark.parametrize(
    ("change", "message"),
    [
        ("seeds = 2->seeds = 0", "study.seeds = 0: give a count"),
        ("seeds->seed", 'did you mean "seeds"'),
        ("[study->[studie", "has no table [study]"),
        ('["ring:6", "star:6"]->"ring:6"', 'study.vary.graph.topology = "ring:6": give a list of values'),
        ("graph.topology->graph.topologie", 'did you mean "topology"'),
        ("algorithm.compressor.bits->algorithm.cohort_rounds", "no method of this study has such a key"),
        ('"d-psgd"->"d-pgsd"', 'did you mean "d-psgd"'),
        ('"star:6"]->"start:6"]', 'did you mean "star"'),
        ('seeds = 2->cases = [{ algorithm.name = "nids" }]', "algorithm.name is in both study.vary and study.cases"),
    ],
)
def test_error_messages(file: Path, change: str, message: str) -> None:
    before, after = change.split("->")
    file.write_text(file.read_text().replace(before, after))
    with pytest.raises(DecentralError) as caught:
        study.load(file)
    assert message in str(caught.value)


def test_list(file: Path, command: Command) -> None:
    result = command("study", file, "--list")
    assert result.status == 0, result.err
    assert "graph.topology" in result.out and "estimate  12 runs" in result.out
    assert not (file.parent / "results").exists()


def test_cases_are_listed_in_words_with_all_their_seeds(file: Path, command: Command) -> None:
    case = 'algorithm = {{ name = "lt-admm-cc", local_steps = {}, dual_step = 0.1, penalty = 1.0, relaxation = 0.9, form = "E" }}'
    cases = "".join(
        f"[[study.cases]]\n{text}\n"
        for text in ('algorithm.name = "extra"\nrounds = 7', case.format(2), case.format(3))
    )
    file.write_text(f'rounds = 5\ngraph.agents = 4\nproblem.name = "quadratic"\n[study]\nseeds = 2\n{cases}')
    result = command("study", file, "--list")
    assert result.status == 0, result.err
    lines = result.out.splitlines()[1:6]
    assert [re.split(r"\s{2,}", line)[:2] for line in lines] == [
        ["rounds=7, extra", "2"],
        ["lt-admm-cc, local_steps=2, dual_step=0.1,", "2"],
        ["penalty=1, relaxation=0.9, form=E", ""],
        ["lt-admm-cc, local_steps=3, dual_step=0.1,", "2"],
        ["penalty=1, relaxation=0.9, form=E", ""],
    ]
    assert max(map(len, lines)) <= 80


def test_runs_of_an_earlier_version_are_left_out(file: Path, command: Command) -> None:
    """They stay in the folder, and tables have those of the file as it is now."""
    text = file.read_text().replace("[2, 4]", "[4]").replace('"star:6"', '"ring:5"')
    file.write_text(text)
    command("study", file, "--quiet")
    file.write_text(text.replace("rounds = 60", "rounds = 70"))
    assert "already finished" not in command("study", file, "--list").out
    result = command("study", file, "--quiet")
    folder = file.parent / "results" / "graphs"
    assert f"8 runs of an earlier version of the study remain in {folder}" in result.out
    assert [json.loads(path.read_text())["status"] for path in folder.glob("*/run.json")] == ["finished"] * 16
    assert "8 of 8 runs are already finished" in command("study", file, "--list").out
    table = command("compare", folder, "--latex", "--to", "grad_norm_sq=1e-2").out
    assert table.count("\n5 & 0.46 & ") == 2 and table.count(" & LEAD") == 1 and "rounds=" not in table
    # a heading, and for each of two costs its name and two graphs
    assert table.partition("bottomrule")[0].count(r" \\") == 7 and table.endswith("\\end{minipage}\n")


@pytest.mark.core
def test_set_changes_what_varies(file: Path, command: Command) -> None:
    """Also where the file is a configuration, and no study yet."""
    file.write_text('rounds = 5\ngraph.agents = 4\nproblem.name = "quadratic"\nalgorithm.name = "lead"\n')
    result = command("study", file, "--list", "--set", "study.seeds=3", "--set", "study.vary.graph.agents=[4,5]")
    assert result.status == 0 and "6 runs" in result.out, result.err
    result = command("study", file, "--list", "--set", "study.seed=3")
    assert result.status == 2 and "seeds" in result.err


def test_list_says_once_what_stops_all(file: Path, command: Command) -> None:
    result = command("study", file, "--list", "--set", "problem.name=logistic", "--set", "data.name=wien")
    assert result.status == 2 and "wien" in result.err and not result.out
