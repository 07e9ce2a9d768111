"""Decisions that have one place in the package stay there."""

import re
from pathlib import Path

import pytest

from decentral.releases import Former

pytestmark = pytest.mark.core
PACKAGE = Path(__file__).parents[2] / "decentral"


def lines_matching(pattern, except_in):
    found = []
    for path in sorted(PACKAGE.rglob("*.py")):
        name = path.relative_to(PACKAGE).as_posix()
        if not name.startswith(except_in):
            lines = path.read_text(encoding="utf-8").splitlines()
            found += [f"{name}: {line.strip()}" for line in lines if re.search(pattern, line)]
    return found


def test_only_the_table_of_releases_names_one():
    """The training states of `join` have their own migrations, and data sets come from versions of other packages."""
    release = r"(?<![\d.])0\.\d+\.\d+(?![\d.]*\d)|([Rr]elease|[Vv]ersion)s? (up to )?0\.\d|_0_\d"
    elsewhere = ("releases.py", "_version.py", "torch/", "data/registry.py", "data/decoders.py")
    assert lines_matching(release, elsewhere) == []


def test_only_the_package_experiment_reads_its_tables_by_strings():
    table = r"\b(e|experiment|base|chosen|tuned|other)\.(problem|data|algorithm)\b"
    assert (
        lines_matching(
            rf"{table}(\[|\.get\()|\" (not )?in (\w+\.)*{table}(?!\.)", ("experiment/", "torch/loop/choice/")
        )
        == []
    )


def test_the_rounds_and_their_judge_read_only_the_settings():
    """Advice makes new configurations, and the records describe the one that was asked for."""
    others = ("judging/advice.py", "judging/remedies.py", "running/provenance.py", "running/user_log.py")
    lines = lines_matching(r"(?<!decentral)\.experiment\b", tuple(f"runner/{name}" for name in others))
    assert [line for line in lines if line.startswith(("runner/running", "runner/judging"))] == []


def test_a_former_behavior_holds_up_to_its_release():
    versions = ["0.2.0", "0.19.0", "0.19.3", "0.20.0", "0.100.0", "1.0.0", "", None]
    assert [version for version in versions if Former.FLAT_LISTING.holds_in(version)] == versions[:3]
