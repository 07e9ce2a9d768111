"""Help, examples, suggestions and completion."""

import re
import shlex
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from decentral import experiment
from decentral.cli import bench, help_text, installation
from decentral.cli.arguments import Parser
from decentral.cli.launch import request
from decentral.cli.parser import COMMANDS, build_parser
from decentral.errors import FOREIGN_KEYS
from tests.commands import TEXT, Command


@pytest.mark.core
def test_the_overview_has_each_command_once(command: Command, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "70")
    bare = command()
    assert bare.status == 0 and bare == command("help") == command("--help")
    assert sorted(re.findall(r"(?m)^  (\w+)", bare.out)) == sorted(COMMANDS)
    assert all(f"\n{title}:\n" in bare.out for title in help_text.GROUPS)
    assert max(map(len, bare.out.splitlines())) <= 70


def parse(arguments: list[str]) -> None:
    """Parse a command line as `main` does, and load small.toml with its overrides."""
    if arguments[0] == "launch":
        launched = list(request.parse(arguments[1:]).command)
        if not launched[0].endswith((".toml", ".py")):
            parse(launched)
    elif arguments[0] == "bench":
        parser = Parser()
        bench.add_arguments(parser)
        parser.parse_args(arguments[1:])
    else:
        options = build_parser(arguments).parse_args(arguments)
        experiment.load("small.toml", getattr(options, "set", []))


@pytest.mark.parametrize("name", COMMANDS)
def test_each_command_has_examples_that_parse(name: str, config: Path, command: Command) -> None:
    shown = command("help", name)
    assert shown.status == 0 and shown == command(name, "--help")
    examples = [shlex.split(line) for line in re.findall(r"(?m)^ *decentral (.+?)(?:  |$)", shown.out)]
    assert any(example[0] == name for example in examples)
    for example in examples:
        parse(example)


def test_the_examples_of_set_are_valid(config: Path, command: Command) -> None:
    overrides = re.findall(r"--set\s+([a-z_.]+=[\w.-]+)", command("help", "show").out)
    assert overrides and experiment.load(config, overrides) != experiment.load(config)


@pytest.mark.parametrize(("arguments", "sentence"), [
    ("run small.toml --froce", '--froce (did you mean "--force"?). See: decentral run --help'),
    ("run small.toml extra --resuem", '(did you mean "--resume"?)'),
    ("compare results --srot=bytes", '(did you mean "--sort"?)'),
    ("bench --jsno", '(did you mean "--json"?)'),
    ("--verison", '(did you mean "--version"?)'),
    ("help rnu", '(did you mean "run"?)'),
    ("run small.toml --lr 0.1", "with --set algorithm.step_size=0.1"),
    ("run small.toml --batch-size 8", "with --set algorithm.estimator.batch=8"),
    ("show small.toml --set lr=0.1", '"lr" (did you mean "algorithm.step_size"?)'),
    ("show small.toml --set algorithm.lr=0.1", '"lr" (did you mean "step_size"?)'),
    ("show small.toml --set problem.lr=0.1", '"lr" (did you mean "algorithm.step_size"?)'),
    ("show small.toml --set data.batch_size=8", '(did you mean "algorithm.estimator.batch"?)'),
    ("show small.toml --set algorithm.max_steps=8", '(did you mean the top-level key "rounds"?)'),
    ("show small.toml --set algorithm.estimator.batch=8", 'write estimator = { name = "sgd", batch = 32 }'),
])  # fmt: skip
def test_a_slip_gets_a_suggestion(arguments: str, sentence: str, config: Path, command: Command) -> None:
    result = command(*arguments.split())
    assert result.status == 2 and sentence in result.err and len(result.err.splitlines()) == 1


@pytest.mark.core
@pytest.mark.parametrize("path", [path for path in FOREIGN_KEYS if path != "data.objective"])  # It takes no number.
def test_a_foreign_key_in_a_file_points_to_a_key_that_exists(path: str, config: Path, command: Command) -> None:
    overrides = ["rounds=", "algorithm.estimator=sgd"]
    assert experiment.load(config, [*overrides, f"{path}=4"]) != experiment.load(config, overrides)
    for foreign in FOREIGN_KEYS[path]:
        config.write_text(f"{foreign} = 4\n{TEXT}")
        result = command("show", config)
        assert result.status == 2 and f'(did you mean "{path}"?)' in result.err


@pytest.mark.parametrize(("outcome", "status", "verdict"), [("target", 0, "in one process"), ("rounds", 1, "FAILED")])
def test_the_verdict_without_mpirun(
    outcome: str, status: int, verdict: str, command: Command, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(installation.mpirun, "find", lambda path: None)
    monkeypatch.setattr(installation, "self_test", lambda: SimpleNamespace(status=outcome, rounds=500))
    result = command("check")
    assert result.status == status and verdict in result.out.splitlines()[-1]


@pytest.mark.parametrize(("line", "expected"), [
    ("stu", "study"), ("run sm", "small.toml"), ("run small.toml --fo", "--force"), ("list alg", "algorithms"),
    ("bench ker", "kernels"), ("help tu", "tune"), ("launch -n 2 sm", "small.toml"),
])  # fmt: skip
def test_bash_completes(line: str, expected: str, config: Path, command: Command) -> None:
    Path("completion.bash").write_text(command("completion", "bash").out)
    press_tab = f"""
        source completion.bash
        COMP_WORDS=(decentral {line}) COMP_CWORD={len(line.split())}
        $(complete -p decentral | sed -E 's/.*-F ([^ ]+).*/\\1/')
        echo "${{COMPREPLY[@]}}"
    """
    done = subprocess.run(["bash", "-c", press_tab], capture_output=True, text=True, timeout=60)
    assert done.stdout.split() == [expected], done.stderr


@pytest.mark.core
def test_zsh_gets_its_own_script(command: Command) -> None:
    script = command("completion", "zsh").out
    assert script.startswith("#compdef decentral") and "--accept-changes" in script


def test_help_loads_neither_shtab_nor_numpy() -> None:
    code = "import atexit, sys; atexit.register(lambda: print({'shtab', 'numpy'} & {*sys.modules}))"
    code += "; from decentral.cli import main; main([])"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60)
    assert done.stdout.endswith("set()\n"), done.stderr
