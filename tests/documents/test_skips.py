"""With --strict-skips, an unlisted skip or a failed C build fails the suite."""

import getpass
import os
from pathlib import Path
from types import SimpleNamespace

import pytest

from decentral import kernels
from tests import skips
from tests.support.mpirun import MPIRUN
from tests.support.nested_pytest import ROOT, run_pytest

LISTED = 'import pytest\ndef test_listed(): pytest.skip("fetches from the internet")\n'
UNLISTED = """
import pytest
def test_call(): pytest.skip("in a test")
@pytest.mark.skipif(True, reason="by a marker")
def test_marker(): pass
@pytest.fixture
def absent(): pytest.skip("in a fixture")
def test_fixture(absent): pass
def test_listed_but_untrue(): pytest.skip("DECENTRAL_KERNELS=numpy")
"""


NO_BUILD_CHECK = "from tests import skips; skips.build_failure = str"


@pytest.mark.parametrize(
    "options, ranks", [((), 1), (("-p", "xdist", "-n", "1"), 1), ((), 2)], ids=["serial", "xdist", "mpirun"]
)
def test_unlisted_skips_fail(tmp_path: Path, options: tuple[str, ...], ranks: int) -> None:
    if ranks > 1 and MPIRUN is None:
        pytest.skip("needs mpirun")
    status, out = run_pytest(
        tmp_path, LISTED + UNLISTED, "--strict-skips", *options, ranks=ranks, prelude=NO_BUILD_CHECK
    )
    assert status == 1 and "2 failed, 1 skipped, 2 errors" in out, out
    for reason in ("in a test", "by a marker", "in a fixture"):
        assert f'The skip "{reason}" is not allowed: it is not listed' in out
    assert '"DECENTRAL_KERNELS=numpy" is not allowed: its condition' in out


def test_a_nested_run_leaves_the_folders_of_other_runs(tmp_path, monkeypatch):
    shared = tmp_path / "shared"
    earlier_run = shared / f"pytest-of-{getpass.getuser()}" / "pytest-0"
    earlier_run.mkdir(parents=True)
    earlier_run.with_name("pytest-9").mkdir()
    monkeypatch.setenv("PYTEST_DEBUG_TEMPROOT", str(shared))
    status, out = run_pytest(tmp_path, "def test_with_a_folder(tmp_path): pass")
    assert status == 0, out
    assert earlier_run.exists()


def test_a_skipped_module_fails(tmp_path: Path) -> None:
    status, out = run_pytest(
        tmp_path, 'import pytest\npytest.importorskip("absent_module")', "--strict-skips", prelude=NO_BUILD_CHECK
    )
    assert status == 2 and "absent_module" in out and "is not allowed" in out, out


@pytest.mark.parametrize("text, options", [(LISTED, ["--strict-skips"]), (UNLISTED, [])], ids=["listed", "not-strict"])
def test_other_skips_pass(tmp_path: Path, text: str, options: list[str]) -> None:
    status, out = run_pytest(tmp_path, text, *options, prelude=NO_BUILD_CHECK)
    assert status == 0 and " skipped" in out, out


def test_missing_extensions_fail_only_if_there_is_a_compiler(tmp_path: Path) -> None:
    text = "import pytest\nfrom decentral import kernels\ndef test_kernel(): pytest.skip(kernels.why)"
    hidden = "import sys; sys.modules['decentral.kernels._dense'] = None"
    status, out = run_pytest(tmp_path, text, "--strict-skips", prelude=hidden)
    assert (status, "The C extensions failed to build" in out) == ((4, True) if skips.compiler() else (0, False)), out
    status, out = run_pytest(
        tmp_path, text, "--strict-skips", prelude=f"{hidden}; import os; os.environ.update(PATH='', CC='')"
    )
    assert status == 0 and "1 skipped" in out, out


@pytest.mark.parametrize(
    "source, broken", [("int x;\n", False), ("#error broken source\n", True)], ids=["touched", "broken"]
)
def test_an_old_extension_does_not_hide_a_failed_build(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, source: str, broken: bool
) -> None:
    extension = tmp_path / "_dense.so"
    extension.touch()
    os.utime(extension, (0, 0))
    (tmp_path / "dense.c").write_text(source)
    monkeypatch.delenv("DECENTRAL_KERNELS", raising=False)
    monkeypatch.setattr(skips, "KERNELS", tmp_path)
    for name in ("c", "sparse"):
        monkeypatch.setattr(kernels, name, SimpleNamespace(__file__=extension))
    message = skips.build_failure()
    assert "broken source" in message if broken and skips.compiler() else not message


def test_the_test_script_is_strict() -> None:
    commands = [line for line in (ROOT / "launch" / "test.sh").read_text().splitlines() if "-m pytest" in line]
    assert commands and all("--strict-skips" in line for line in commands)
