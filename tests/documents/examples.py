"""Run the examples of one page in the working directory: ``python tests/documents/examples.py docs/data.md``.

The fenced blocks of a page run in order, in one process and one namespace.

- A block whose first line is ``# name.suffix``, or that follows ``<!-- file: name -->``, is first written to that file.
- A ``python`` block is executed. On a page that calls ``join``, the names of `TRAINING` are predefined.
- A ``toml`` block is loaded as a configuration or study. One without a file name also runs for two rounds.
- A ``console`` block runs as it is, with its launcher, and must print what it shows. See `check_output`.
- A ``bash`` block is checked by ``bash -n``, and the files of the repository that it names must exist. Its
  ``decentral`` commands are parsed and run, without their launcher. So are ``python -c`` and scripts that the page wrote.
  Other programs, benchmarks, reports, the demo, and commands whose input is missing because of those are not run.
- After a line ``<!-- not run: reason -->``, a block gets only the checks that do not run it.

A tutorial runs as its reader would run it, and so has other rules.

- Each ``python``, ``bash`` or ``console`` block runs whole, in a process of its own.
- The first block is a ``pip install`` command. It is not run, but the others can import only what it would install.
"""

import glob
import itertools
import math
import os
import re
import runpy
import shlex
import subprocess
import sys
import textwrap
import tomllib
from pathlib import Path
from typing import Any, NamedTuple

import decentral
from decentral import study
from decentral.cli import bench, main
from decentral.cli.launch.request import ON_RANKS
from decentral.cli.launch.request import parse as parse_launch
from decentral.cli.parser import build_parser
from decentral.data.registry import RECIPES
from tests.documents.extras import environment_with
from tests.support.mpirun import PERMISSIONS

ROOT = Path(__file__).resolve().parents[2]
FENCE = re.compile(
    r"(?ms)^ *(?:<!-- (?:not run: (?P<reason>[^\n]+)|file: (?P<file>\S+)) -->\s*)?"
    r"^(?P<indent> *)```(?P<language>\w*)\n(?P<code>.*?)^(?P=indent)```$"
)
INSTALL = re.compile(r'pip install "\.\[(?P<extras>[\w,]+)\]"(?P<others>( [\w-]+)*)\n')
NUMBER = r"-?\d+(?:,\d{3})*(?:\.\d+)?(?:e[-+]?\d+)?"
TOLERANCE = 0.1
ACCURACY_TOLERANCE = 0.02
TRAINING = """
import torch
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

model = torch.nn.Linear(4, 512)
optimizer = torch.optim.AdamW(model.parameters())
schedule = torch.optim.lr_scheduler.StepLR(optimizer, 10)
loss_fn = torch.nn.functional.cross_entropy
data = TensorDataset(torch.randn(64, 4), torch.randint(2, (64,)))
loader = DataLoader(data, batch_size=32)
"""


class Block(NamedTuple):
    """A fenced block of a page."""

    line: int
    language: str
    code: str
    run: bool
    file: str | None


def blocks(page: Path) -> list[Block]:
    """Return the blocks of a page that are examples."""
    text = page.read_text(encoding="utf-8")
    examples = []
    for match in FENCE.finditer(text):
        code = textwrap.dedent(match["code"])
        title = re.match(r"# ([\w-]+\.\w+)\n", code)
        file = title[1] if title else match["file"]
        if file or match["language"] in ("python", "toml", "bash", "console"):
            line = text.count("\n", 0, match.start("code"))
            examples.append(Block(line, match["language"], code, match["reason"] is None, file))
    return examples


def command_lines(block: Block) -> list[str]:
    """Return the lines of a shell block that a reader types."""
    lines = block.code.replace("\\\n", " ").splitlines()
    if block.language == "console":
        return [line[2:] for line in lines if line.startswith("$ ")]
    return lines


def commands(block: Block) -> list[list[str]]:
    """Return the words of each simple command of a shell block, up to its first redirection."""
    lines = command_lines(block)
    subprocess.run(["bash", "-n"], input="\n".join(lines), text=True, check=True, timeout=60)
    simple = []
    for line in lines:
        words = shlex.shlex(line, posix=True, punctuation_chars=";&|<>")
        words.whitespace_split = True
        for is_separator, group in itertools.groupby(words, lambda word: word in (";", "&", "&&", "|", "||")):
            if not is_separator:
                simple.append(list(itertools.takewhile(lambda word: word not in ("<", ">", ">>"), group)))
    return simple


def downloads(experiment: decentral.Experiment) -> bool:
    """Return whether the data of an experiment come from the internet."""
    recipe = RECIPES.get(experiment.data.get("name"))
    return recipe is not None and not recipe.bundled


def words_of(text: str) -> list[str]:
    """Split a text into numbers and other words, without measured times, the digests of folders and rules."""
    text = re.sub(rf"(measured|wall time) {NUMBER} \w+|-[0-9a-f]{{8}}\b|─+", " ", text)
    return re.findall(rf"{NUMBER}|[^\W\d]\w*|\S", text)


def agree(shown: list[str], printed: list[str]) -> bool:
    """Whether the words are equal, and the numbers as close as other processors leave them."""
    for name, word, other in zip(["", *shown], shown, printed, strict=False):
        if word == other:
            continue
        if not re.fullmatch(NUMBER, word) or not re.fullmatch(NUMBER, other):
            return False
        tolerance = ACCURACY_TOLERANCE if name.endswith("accuracy") else TOLERANCE
        if not math.isclose(float(word.replace(",", "")), float(other.replace(",", "")), rel_tol=tolerance):
            return False
    return True


def check_output(block: Block, printed: str) -> None:
    """Raise AssertionError unless the commands printed what a block shows, in that order. "…" stands for any text."""
    rest = words_of(printed)
    for line in block.code.splitlines():
        if line.startswith("$ "):
            continue
        for shown in map(words_of, line.split("…")):
            starts = [at for at in range(len(rest) - len(shown) + 1) if agree(shown, rest[at:])]
            assert starts, f"{printed}\nThe commands did not print: {line}"
            rest = rest[starts[0] + len(shown) :]


def output_of(command: list[str], environment: dict[str, str] | None) -> str:
    """Run a command that must succeed, and return what it printed."""
    result = subprocess.run(
        command, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=600
    )
    assert result.returncode == 0, result.stdout
    print(result.stdout)
    return result.stdout


def run_in_shell(block: Block, environment: dict[str, str] | None) -> None:
    printed = output_of(["bash", "-e", "-c", "\n".join(command_lines(block))], environment)
    if block.language == "console":
        check_output(block, printed)


class Page:
    """The state that the blocks of one page share."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.namespace: dict[str, Any] = {"__name__": "__main__"}
        self.skipped = False  # whether a command that writes results was not run

    def check(self, block: Block) -> None:
        """Run or validate a block."""
        if block.file:
            Path(block.file).write_text(block.code, encoding="utf-8")
        if block.language == "python":
            self.python(block)
        elif block.language == "toml":
            self.toml(block)
        elif block.language == "console" and block.run:
            run_in_shell(block, os.environ | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"})
        elif block.language in ("bash", "console"):
            for words in commands(block):
                self.shell(words, block.run)

    def python(self, block: Block) -> None:
        code = compile("\n" * block.line + block.code, str(self.path), "exec", dont_inherit=True)
        if not block.run:
            return
        if "torch.join(" in block.code:
            exec(TRAINING, self.namespace)
        exec(code, self.namespace)

    def toml(self, block: Block) -> None:
        table = tomllib.loads(block.code)
        if "study" in table:
            Path(block.file or "study.toml").write_text(block.code, encoding="utf-8")
            study.load(block.file or "study.toml")
            return
        # A fragment is completed with a method and a graph.
        experiment = decentral.parse({"algorithm": "d-psgd", "graph": "ring:4", **table})
        if block.run and not block.file:
            assert not downloads(experiment), "Use a small data set, or mark the block as not run."
            for _ in decentral.rounds(decentral.setup(experiment, formulas=True, optimum=False), 2):
                pass

    def shell(self, words: list[str], run: bool) -> None:
        for word in words:
            if re.fullmatch(r"(launch|tests|docs|topologies)/[\w./-]+|results/[\w./-]+/[\w-]+\.(py|toml)", word):
                written = "-tune/" in word
                assert written or (ROOT / word).exists(), f"{word} is not in the repository."
        if words[:2] == ["mpirun", "-n"]:
            words = words[3:]
        if "decentral" in words and words[words.index("decentral") - 1] == "-m" or words[0] == "decentral":
            self.decentral(words[words.index("decentral") + 1 :], run)
        elif run and words[:2] == ["python", "-c"]:
            exec(words[2], {})
        elif run and words[0] == "python" and Path(words[1]).parent == Path() and Path(words[1]).exists():
            sys.argv = words[1:]
            runpy.run_path(words[1], run_name="__main__")
        elif words[0] == "sbatch" or any(word.endswith(".sh") for word in words):
            self.skipped = True

    def decentral(self, arguments: list[str], run: bool) -> None:
        name = arguments[0]
        if name == "bench":  # it has a parser of its own
            assert all(word in bench.WHAT for word in arguments[1:2] if not word.startswith("-")), arguments
            return
        if {"--help", "--version"} & {*arguments}:
            return
        if name == "launch":  # its command runs without it
            first, *rest = parse_launch(arguments[1:]).command
            prefix = (
                ["decentral"]
                if first in ON_RANKS
                else {".toml": ["decentral", "run"], ".py": ["python"]}.get(Path(first).suffix, [])
            )
            self.shell([*prefix, first, *rest], run)
            return
        options = build_parser().parse_args(arguments)
        if name in ("run", "study", "tune"):
            given = Path(arguments[1])
            path = given if given.exists() else ROOT / given
            if not path.exists():
                assert not run, f"The page does not show {given}."
            elif name == "study" or (name == "tune" and "study" in tomllib.loads(path.read_text(encoding="utf-8"))):
                study.load(path, options.set)
                run = run and given.exists()  # the studies of the repository take minutes
            elif downloads(experiment := decentral.load(path, options.set)) and run:
                arguments = [*arguments, "--set", f"data.name={experiment.data.get('fallback', 'breast-cancer')}"]
            arguments = [name, str(path), *arguments[2:]]
            self.skipped |= not run
        elif name == "demo":  # test_install.py runs it
            run, self.skipped = False, True
        elif name in ("compare", "report", "prune", "export") and run:
            arguments = [one for word in arguments for one in sorted(glob.glob(word)) or [word]]
            missing = [word for word in arguments[1:] if word.startswith("results/") and not Path(word).exists()]
            assert self.skipped or not missing, f"No command of the page writes {missing}."
            run = not missing and name != "report"  # drawing takes seconds
        if run:
            assert main(arguments) == 0, f"decentral {shlex.join(arguments)} failed."


class Tutorial:
    """A page whose blocks share only their files."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.environment: dict[str, str] | None = None

    def check(self, block: Block) -> None:
        """Run or validate a block."""
        if block.file:
            Path(block.file).write_text(block.code, encoding="utf-8")
        if self.environment is None:
            install = INSTALL.fullmatch(block.code)
            assert install, "A tutorial begins with its pip command."
            self.environment = environment_with(install["extras"].split(","), install["others"].split())
        elif not block.run:
            Page(self.path).check(block)
        elif block.language == "python":
            output_of([sys.executable, "-c", block.code], self.environment)
        elif block.language in ("bash", "console"):
            environment = self.environment
            if any(line.startswith("mpirun ") for line in command_lines(block)):  # `launch` must do without them.
                environment = environment | PERMISSIONS
            run_in_shell(block, environment)
        else:
            assert block.file, "A tutorial names each file that its reader saves."


if __name__ == "__main__":
    sys.path.insert(0, "")  # A reader's script can import the files beside it.
    page: Page | Tutorial = Page(Path(sys.argv[1]))
    if page.path.parent.name == "tutorials":
        page = Tutorial(page.path)
    for example in blocks(page.path):
        print(f"{page.path}:{example.line}", file=sys.stderr, flush=True)
        page.check(example)
