"""The examples of the README and the manual run. `examples.py` has the rules."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.documents import examples

ROOT = examples.ROOT
PAGES = [page for page in [ROOT / "README.md", *sorted(ROOT.glob("docs/**/*.md"))] if examples.blocks(page)]
PAGES.remove(ROOT / "docs/recipes.md")  # test_recipe_page.py runs it.


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.relative_to(ROOT).as_posix())
@pytest.mark.warm
def test_examples_run(page: Path, tmp_path: Path) -> None:
    # Commands install signal handlers and `join` installs hooks, so each page gets a process.
    command = [sys.executable, examples.__file__, str(page)]
    environment = os.environ | {"OMP_NUM_THREADS": "1", "MPLBACKEND": "Agg"}
    result = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=600)
    assert result.returncode == 0, result.stderr[-4000:]


@pytest.mark.parametrize(
    ("right", "wrong"),
    [("finished", "diverged"), ("0.97", "nan"), ("0.97", "0.90"), ("1,050", "2,050"), ("e-04", "e-03"), ("0.97", "")],
)
def test_a_page_shows_only_what_is_printed(right: str, wrong: str) -> None:
    shown = "$ run\n…\nfinished after 1,000 rounds, measured 7 s\ngap 2.0e-04, … test accuracy 0.966\n"
    block = examples.Block(1, "console", shown, True, None)
    printed = "folder results\nfinished after 1,050 rounds, measured 90 s\ngap 2.1e-04, loss 3, test accuracy 0.97"
    examples.check_output(block, printed)
    with pytest.raises(AssertionError, match="did not print"):
        examples.check_output(block, printed.replace(right, wrong))


@pytest.fixture(scope="module")
def tutorial() -> examples.Tutorial:
    """A tutorial that has installed the extra `report`."""
    tutorial = examples.Tutorial(Path("tutorial.md"))
    tutorial.check(examples.Block(1, "bash", 'pip install ".[report]"\n', True, None))
    return tutorial


def test_the_blocks_of_a_tutorial_share_no_names(tutorial: examples.Tutorial) -> None:
    tutorial.check(examples.Block(1, "python", "make = 1", True, None))
    with pytest.raises(AssertionError, match="name 'make' is not defined"):
        tutorial.check(examples.Block(2, "python", "make", True, None))


@pytest.mark.warm
def test_a_tutorial_can_import_only_what_it_installs(tutorial: examples.Tutorial) -> None:
    tutorial.check(examples.Block(1, "python", "import jinja2, markupsafe", True, None))
    with pytest.raises(AssertionError, match="No module named 'pytest'"):
        tutorial.check(examples.Block(2, "bash", "python -c 'import pytest'", True, None))


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("```python\n1 / 0\n```", "division by zero"),
        ("<!-- not run: slow -->\n```python\nfor x in\n```", "invalid syntax"),
        ("```toml\nruonds = 3\n```", "ruonds"),
        ("```toml\ndata = { name = 'synthetic', smaples = 3 }\n```", "smaples"),
        ("<!-- not run: slow -->\n```bash\nmpirun -n 2 python -m decentral run a.toml --froce\n```", "froce"),
        ("```bash\ndecentral run absent.toml\n```", "absent.toml"),
        ("```console\n$ decentral compare results/absent\noutput\n```", "results/absent"),
        ("```bash\nbash launch/absent.sh\n```", "launch/absent.sh"),
    ],
)
def test_a_wrong_example_fails(text: str, message: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("page.md").write_text(f"# Title\n\n{text}\n", encoding="utf-8")
    (block,) = examples.blocks(Path("page.md"))
    with pytest.raises(Exception, match=message):
        examples.Page(Path("page.md")).check(block)
