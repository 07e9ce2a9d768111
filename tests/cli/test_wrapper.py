"""The wrapper of `decentral launch`: which commands get it, what it records, and that a program runs as under plain Python."""

import os
import py_compile
import subprocess
import sys
import zipapp
from collections.abc import Sequence
from pathlib import Path

import pytest

from decentral.cli.launch.program import continues_after_loss, subcommand
from decentral.cli.launch.python_command import WRAPPER, wrapped

PYTHON = sys.executable
PATH = os.pathsep.join([os.path.dirname(PYTHON), os.defpath])
SURROUNDINGS = """\
import sys
print(sorted(globals()), __name__, globals().get("__file__"), __package__, __doc__, __spec__ and __spec__.name)
print(sys.argv, sys.path, sys.flags, sys.warnoptions, type(__loader__), type(__builtins__))
print(vars(sys.modules["__main__"]) is globals(), "decentral" in sys.modules)
def annotated(x: int): ...
print(annotated.__annotations__)
"""
WORKERS = """\
import atexit, multiprocessing, pickle
class Sample:
    value = 3
def work(sample):
    print(__name__, sample.value, flush=True)
if __name__ == "__main__":
    atexit.register(lambda: print(pickle.loads(pickle.dumps(Sample())).value))
    worker = multiprocessing.get_context("spawn").Process(target=work, args=(Sample(),))
    worker.start()
    worker.join()
"""
REPORT = (
    "import atexit, sys; from decentral.launcher import exit_status; atexit.register(lambda: print(exit_status()))\n"
)
FORMS = {"script": ["package/train.py"], "module": ["-m", "package.train"]}


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("package").mkdir()
    Path("package/__init__.py").touch()


def outcome(command: Sequence[str]) -> tuple[int, str, str]:
    done = subprocess.run(command, env=os.environ | {"PATH": PATH}, capture_output=True, text=True, timeout=60)
    return done.returncode, done.stdout, done.stderr


def compare(*command: str) -> tuple[int, str, str]:
    """Run a command with and without the wrapper, and return the outcome, which must be the same."""
    with_wrapper = wrapped(command, PATH)
    assert WRAPPER in with_wrapper
    plain = outcome(command)
    assert outcome(with_wrapper) == plain
    return plain


def executable(name: str, text: str) -> str:
    Path(name).write_text(text)
    Path(name).chmod(0o755)
    return f"./{name}"


@pytest.mark.parametrize(
    "words",
    [
        ["package/train.py"],
        ["./package/../link.py"],
        ["-uO", "-W", "error", "-Xutf8", "--check-hash-based-pycs", "never", "package/train.py"],
        ["-I", "package/train.py"],
        ["-S", "package/train.py"],
        ["-m", "package.train"],
        ["-umpackage.train"],
        ["-c", SURROUNDINGS],
        ["-Pc", SURROUNDINGS],
    ],
)
def test_a_program_sees_the_same(words: list[str]) -> None:
    Path("package/train.py").write_text(SURROUNDINGS)
    Path("link.py").symlink_to("package/train.py")
    assert compare(PYTHON, *words, "-m", "a b", "", "--help")[0] == 0


@pytest.mark.parametrize("line", [PYTHON, f"{PYTHON} -O", f"/usr/bin/env {os.path.basename(PYTHON)}"])
def test_a_shebang_of_this_python(line: str) -> None:
    assert compare(executable("train", f"#!{line}\n{SURROUNDINGS}"), "a")[0] == 0


@pytest.mark.parametrize("form", FORMS)
def test_workers_pickles_and_atexit_functions(form: str) -> None:
    Path("package/train.py").write_text(WORKERS)
    assert compare(PYTHON, *FORMS[form]) == (0, "__mp_main__ 3\n3\n", "")


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize(
    "source",
    [
        b"import sys; sys.exit('text')",
        b"raise SystemExit(3)",
        b"def fail(): raise ValueError('a') from KeyError('b')\nfail()",
        b"raise KeyboardInterrupt",
        b"x = (",
        b"import sys, traceback; sys.excepthook = lambda *error: print(traceback.format_exception(*error)); 1 / 0",
        b"import sys; sys.excepthook = lambda *error: sys.exit(2); 1 / 0",
        b"class Last:\n  def __del__(self): print('deleted')\nlast = Last()",
        b"# coding: latin-1\nimport sys; print(ascii('\xe9'), sys.orig_argv)",
    ],
)
def test_a_program_ends_the_same(source: bytes, form: str) -> None:
    Path("package/train.py").write_bytes(source + b"\n")
    compare(PYTHON, *FORMS[form])


@pytest.mark.parametrize("words", ["missing.py", "-m missing", "package", "package.pyz", "compiled.pyc"])
def test_what_is_no_source_file(words: str) -> None:
    Path("package/__main__.py").write_text(SURROUNDINGS)
    zipapp.create_archive("package")
    py_compile.compile("package/__main__.py", "compiled.pyc")
    compare(PYTHON, *words.split())


@pytest.mark.parametrize(
    ("code", "status"),
    [
        ("assert exit_status() is None", 0),
        ("sys.exit()", 0),
        ("raise SystemExit(0)", 0),
        ("try: sys.exit(4)\nexcept SystemExit: pass", 0),
        ("raise SystemExit(3)", 3),
        ("sys.exit('')", 1),
        ("1 / 0", 1),
        ("raise KeyboardInterrupt", 130),
    ],
)
def test_atexit_functions_learn_the_status(code: str, status: int) -> None:
    assert outcome(wrapped((PYTHON, "-c", REPORT + code), PATH))[1] == f"{status}\n"


def test_the_status_is_unknown_without_the_wrapper() -> None:
    assert outcome([PYTHON, "-c", REPORT])[1] == "None\n"


@pytest.mark.parametrize(
    "words", ["", "-", "-V", "-m", "-W", "-i a.py", "-x a.py", "-P -m decentral run a.toml", "bin/decentral run a.toml"]
)
def test_other_uses_of_python_are_unchanged(words: str) -> None:
    command = (PYTHON, *words.split())
    assert wrapped(command, PATH) == command


@pytest.mark.core
def test_other_programs_are_unchanged() -> None:
    Path("python").symlink_to(PYTHON)  # as in another virtual environment
    scripts = executable("shell", "#!/bin/sh\n"), executable("decentral", f"#!{PYTHON}\n")
    for program in ("echo", "missing", "./python", *scripts):
        assert wrapped((program, "a.py"), PATH) == (program, "a.py")


@pytest.mark.parametrize("continues", [False, True])
def test_the_launcher_still_reads_the_script(continues: bool) -> None:
    Path("train.py").write_text('join(model, on_loss="continue")' if continues else "")
    command = wrapped((PYTHON, "train.py", "run"), PATH)
    assert continues_after_loss(command) == continues
    assert subcommand(command) == ""
