"""Apart from their tables, the demo and a study of four methods on five graphs each print at most 120 words."""

import re
import subprocess
import sys

BUDGET = 120
STUDY = """
rounds = "auto"
target = { grad_norm_sq_worst = 1e-6 }
data = { name = "synthetic", features = 5, samples = 20 }
algorithm.compressor = "quantize:8"
[study.vary]
algorithm.name = ["lt-admm-cc", "lead", "cedas", "cold"]
graph = ["ring:8", "star:8", "path:8", "complete:8", "torus:3x3"]
"""


def words_outside_tables(*texts):
    """Only the lines of a table begin with one space. Its title counts as words."""
    lines = [line for text in texts for line in text.splitlines()]
    in_table = [bool(re.match(r" \S| .* $", line)) for line in lines]
    return " ".join(line for line, is_table in zip(lines, in_table, strict=True) if not is_table).split()


def test_a_study_and_its_comparison(command, no_search, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "s.toml").write_text(STUDY)
    study, compare = command("study", "s.toml", "--workers", "1"), command("compare", "results/s")
    assert "20 reached the target" in study.out and "decentral tune" in compare.out
    words = words_outside_tables(study.out, study.err, compare.out, compare.err)
    assert 50 < len(words) <= BUDGET, " ".join(words)


def test_the_demo(tmp_path):
    options = ["-n", "1", "--data", "synthetic", "--set", "target.grad_norm_sq_worst=1e-3"]
    done = subprocess.run(
        [sys.executable, "-m", "decentral", "demo", *options], cwd=tmp_path, capture_output=True, text=True, timeout=300
    )
    assert done.returncode == 0 and "settings that differ" in done.stdout
    words = words_outside_tables(done.stdout, done.stderr)
    assert 50 < len(words) <= BUDGET, " ".join(words)
