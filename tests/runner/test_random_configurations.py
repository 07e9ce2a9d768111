"""Random configurations: each gives an outcome or one sentence, without a traceback and within its time and memory.

They are made from the tables and registries of the package, so that a new component or key is tried as soon as it is there. Most
values are plausible, some are odd. 60 configurations run with all tests; for more, and for a single one:

    DECENTRAL_FUZZ=2000 python -m pytest tests/runner/test_random_configurations.py
    python -m tests.runner.test_random_configurations 1234 1235
"""

import contextlib
import dataclasses
import inspect
import io
import json
import os
import random
import re
import resource
import signal
import subprocess
import sys
import tempfile
import traceback
from annotationlib import Format
from collections.abc import Iterator
from importlib.util import find_spec
from pathlib import Path
from types import NoneType, UnionType
from typing import Any, Literal, Union, get_args, get_origin, get_type_hints

import numpy as np
import tomli_w

COUNT = int(os.environ.get("DECENTRAL_FUZZ", "30"))
SECONDS, GIGABYTES = 10, 8
"""CPU time and address space of one configuration."""

ODD: list[Any] = [
    -1, 0, 1, 2, 1 << 31, 1 << 40, 1 << 63, (1 << 64) - 1, 10**30, 0.5, 1.5, 1e3, 1e300, -1e300, 1e-300, 1e-9, float("nan"), float("inf"),
    True, False, "", "auto", "x", "none", "a\u0000b", "é" * 99, [], [1], ["a"], [[1, 2], [3]], {}, {"name": 3}, {"name": "x"}, {"x": [1]},
    "subprocess:getoutput", "os.path:join", "parts.py:Nobody", "parts.py:Huber", "broken.py:A", "leaves.py:A", "/dev/zero", "pipe", ".",
    "star.csv", "weights.npy", "good.npz", "none.npz", "networkx.petersen_graph",
]  # fmt: skip


EXTREME: dict[Any, list[Any]] = {
    int: [-1, 0, 33, 100, 1000, 1 << 24, 1 << 31, 1 << 40, 1 << 63, 10**30],
    float: [-1.0, 0.0, 5e-324, 1e-300, 1e-30, 1e-9, 1e9, 1e30, 1e100, 1e300, 1.7e308, float("nan"), float("inf")],
}
"""Numbers that have the right type."""


def files(folder: Path) -> None:
    """Files that configurations name: good ones, odd ones, and such as are none."""
    rng = np.random.default_rng(5)
    X, y = rng.normal(size=(60, 3)), np.arange(60) % 2
    os.mkfifo(folder / "pipe")
    np.savez(folder / "good.npz", X=X, y=y)
    np.savez(folder / "agents.npz", X=X, y=y, agent=np.arange(60) % 6, group=np.arange(60) % 7)
    np.savez(folder / "numbers.npz", X=X, y=X.sum(axis=1))
    np.savez(folder / "huge.npz", X=X * 1e200, y=y)
    np.savez(folder / "tiny.npz", X=X * 1e-200, y=y)
    np.savez(folder / "one.npz", X=X[:1], y=y[:1])
    np.savez(folder / "far.npz", X=X, y=y, agent=np.arange(60) << 40)
    np.savez(folder / "constant.npz", X=np.ones((60, 3)), y=y)
    np.save(folder / "weights.npy", np.full((6, 6), 1 / 6))
    np.save(folder / "words.npy", np.array([["a", "b"]]))
    (folder / "star.csv").write_text("0,1,1,1\n1,0,0,0\n1,0,0,0\n1,0,0,0\n")
    (folder / "good.csv").write_text(
        "a,b,label\n" + "".join(f"{i % 7},{i % 5}.5,{'yes' if i % 3 else 'no'}\n" for i in range(60))
    )
    (folder / "bad.csv").write_text("a;b;label\n1,5;2;x\n;;\n1;2;3;4\n")
    (folder / "text.svm").write_text("".join(f"{i % 3} 1:{i} 4:-0.5\n" for i in range(60)))
    (folder / "noise.svm").write_bytes(rng.bytes(500))
    (folder / "noise.npz").write_bytes(rng.bytes(500))
    (folder / "empty.csv").write_text("")
    (folder / "broken.py").write_text("import nothing_of_this_name\n")
    (folder / "leaves.py").write_text("import sys\nsys.exit(3)\n")
    (folder / "net.py").write_text(
        "from torch import nn\ndef net(p, c):\n    return nn.Linear(p, c)\ndef wrong(p, c):\n    return nn.Linear(p + 1, c)\n"
    )
    (folder / "parts.py").write_text(Path(__file__).parents[1].joinpath("testing", "own_parts.py").read_text())


class Maker:
    """Draws configurations from the registries."""

    def __init__(self, number: int):
        self.rng = random.Random(number)
        self.odd = self.rng.choice([0.0, 0.0, 0.02, 0.1, 0.3])  # how odd this one is
        self.torch = number >= 100 and find_spec("torch") is not None  # it takes seconds to import

    def pick(self, *options: Any) -> Any:
        return self.rng.choice(options)

    def value(self, hint: Any, key: str = "") -> Any:
        """A value of this type, or an odd one."""
        if self.rng.random() < self.odd:
            kinds = [kind for kind in (hint, *get_args(hint)) if kind in EXTREME]
            return self.pick(*(EXTREME[self.pick(*kinds)] if kinds and self.rng.random() < 0.8 else ODD))
        match get_origin(hint) or hint:
            case origin if origin in (Union, UnionType):
                return self.value(self.pick(*(option for option in get_args(hint) if option is not NoneType)), key)
            case origin if origin is Literal:
                return self.pick(*get_args(hint))
            case origin if origin is bool:
                return self.pick(True, False)
            case origin if origin is int:
                return self.pick(1, 1, 2, 3, 4, 8) if key != "block" else 32
            case origin if origin is float:
                return self.pick(1e-3, 0.01, 0.1, 0.5, 0.9, 1.0)
            case origin if dataclasses.is_dataclass(origin):
                return self.keys(origin)
        return self.pick(*ODD)

    def keys(self, kind: Any, most: float = 0.4) -> dict[str, Any]:
        """Some fields of a dataclass."""
        hints = get_type_hints(kind)
        return {
            f.name: self.value(hints[f.name], f.name)
            for f in dataclasses.fields(kind)
            if f.init and self.rng.random() < most
        }

    def arguments(self, function: Any, without: int, most: float = 0.5) -> dict[str, Any]:
        """Some parameters of a function."""
        found = list(inspect.signature(function, annotation_format=Format.FORWARDREF).parameters.values())[without:]
        kinds = {
            p.name: int if p.default is None else type(p.default) for p in found if p.name not in ("seed", "matrix")
        }
        return {name: self.value(kind) for name, kind in kinds.items() if self.rng.random() < most}

    def configuration(self) -> dict[str, Any]:
        from decentral import algorithms, compressors, estimators, problems
        from decentral.experiment import GraphTable, RecordTable, TimeTable, TransportTable
        from decentral.metrics.names import METRICS

        def struct(kind: Any, most: float) -> dict[str, Any]:
            hints = get_type_hints(kind)
            return {name: self.value(hints[name]) for name in kind.__struct_fields__ if self.rng.random() < most}

        method, compressor = (
            self.pick(*algorithms.NAMES),
            self.pick(*(name for name in compressors.NAMES if name != "auto")),
        )
        algorithm = {"name": method, **self.keys(algorithms.load(method))}
        algorithm.pop("compressor", None)
        if "compressor" in {f.name for f in dataclasses.fields(algorithms.load(method))} and self.rng.random() < 0.7:
            algorithm["compressor"] = {"name": compressor, **self.keys(compressors.load(compressor), 0.8)}
        if self.rng.random() < 0.5:
            estimator = self.pick(*estimators.NAMES)
            algorithm["estimator"] = {"name": estimator, **self.keys(estimators.load(estimator))}
        problem = self.pick(*(name for name in problems.NAMES if name not in ("torch", "task")), "parts.py:Huber")
        if self.torch and self.rng.random() < 0.1:
            problem = "torch"
        metrics = [
            name for name in METRICS if not name.startswith("test") and (name != "error_rate" or problem == "softmax")
        ]
        table: dict[str, Any] = {
            "seed": self.pick(0, 1, 7), "rounds": self.pick(0, 1, 5, 12), "algorithm": algorithm, "graph": self.graph(),
            "problem": {"name": problem, **self.problem(problem)},
            "record": {"every": self.pick(1, 3, 100), "metrics": self.rng.sample(metrics, 2), **struct(RecordTable, 0.05)},
            "transport": struct(TransportTable, 0.05), "time": struct(TimeTable, 0.1),
        }  # fmt: skip
        if problem != "quadratic":
            table["data"] = self.data(problem)
            if getattr(algorithms.load(method), "public", False) and self.rng.random() < 0.9:
                table["data"].setdefault("public", 5)
        if self.rng.random() < 0.2:
            table["dtype"] = "float32"
        if self.rng.random() < 0.1:
            table["target"] = {self.pick(*METRICS): self.value(float)}
        if self.rng.random() < self.odd:  # anywhere
            place = self.pick(table, *(inner for inner in table.values() if isinstance(inner, dict)))
            keys = ("seed", "name", "agents", "graph", "device", "x0", "out", "l2", "x", *GraphTable.__struct_fields__)
            place[self.pick(*keys)] = self.pick(*ODD)
        return table

    def overrides(self) -> list[str]:
        """Arguments for the command line that choose other components, or take keys away."""
        from decentral import algorithms, estimators, problems

        choices: dict[str, tuple[str, ...]] = {
            "problem.name": (*problems.NAMES[:5], "", "x"), "algorithm.name": algorithms.NAMES, "algorithm.compressor": ("", "quantize"),
            "algorithm.estimator.name": (*estimators.NAMES, ""), "graph.topology": ("ring", "ring:4", "star.csv", "torus:4x4", ""),
            "graph.agents": ("", "4", "4.0"), "data.name": ("iris", "synthetic", ""), "data": ("", "3"), "algorithm.x.y": ("1", ""),
        }  # fmt: skip
        found: list[str] = []
        while self.rng.random() < 0.2:
            key = self.pick(*choices)
            found += ["--set", f"{key}={self.pick(*choices[key])}"]
        return found

    def problem(self, name: str) -> dict[str, Any]:
        from decentral import problems

        if name == "torch":
            return {"model": self.pick(*["net.py:net"] * 50, "net.py:wrong", *ODD), "l2": self.value(float)}
        default = problems.resolved({"name": name})
        return {
            key: self.value(type(value)) for key, value in default.items() if key != "name" and self.rng.random() < 0.4
        }

    def graph(self) -> dict[str, Any]:
        import topologies
        from decentral.graph.weights import RULES

        families = topologies.FAMILIES | topologies.CHANGING
        family, agents = self.pick(*families), self.pick(16, 16, 16, 16, 4, 4, 1, 2, 3, 5, 6, 8, 9, 12)
        function = families[family]
        found: dict[str, Any] = {"topology": family, "agents": agents}
        if self.rng.random() < 0.3:
            found["params"] = self.arguments(getattr(function, "graph", function), 1)
            if self.rng.random() < 0.5:
                found["params"]["active"] = self.pick(0.3, 0.8, *ODD)
        if self.rng.random() < 0.3:
            rule = self.pick(*(name for name in RULES if name != "fastest"))
            found["weights"] = {"name": rule, **self.arguments(RULES[rule], 1)}
            if rule == "given":
                found["weights"]["matrix"] = self.pick(
                    "weights.npy", "words.npy", "pipe", [[0.5, 0.5], [0.5, 0.5]], *ODD
                )
        if self.rng.random() < 0.1:
            others = (
                "star.csv",
                "weights.npy",
                "words.npy",
                "file:karate.edges",
                "file:pipe",
                "networkx.petersen_graph",
            )
            found = {"topology": self.pick(*others, *ODD)}
        return found

    def data(self, problem: str) -> dict[str, Any]:
        from decentral.data import COMMON, OWN, SCALES, SPLITS
        from decentral.data.registry import RECIPES

        paths = [
            f"{name}.npz" for name in ("good", "agents", "numbers", "huge", "tiny", "one", "far", "constant", "noise")
        ]
        paths += ["good.csv"] * 9 + [
            "bad.csv",
            "empty.csv",
            "text.svm",
            "noise.svm",
            "pipe",
            "/dev/zero",
            "missing.csv",
        ]
        name = self.pick(
            "synthetic", "synthetic", "file", *(name for name, recipe in RECIPES.items() if recipe.bundled)
        )
        found: dict[str, Any] = {"name": name}
        if name == "file":
            found["path"] = self.pick(*paths)
        if name in RECIPES and RECIPES[name].classes > 2 and "logistic" in problem:
            found["classes"] = [0, 1]
        for key in (*COMMON, *OWN.get(name, ())):
            if key != "path" and self.rng.random() < 0.06:
                plausible = {
                    "scale": SCALES,
                    "intercept": (True, False, "free"),
                    "classes": ([0, 1], [1, 2]),
                    "rows": (20, 60),
                }
                found[key] = (
                    self.pick(*ODD) if self.rng.random() < self.odd else self.pick(*plausible.get(key, (1, 2, 5, 20)))
                )
        if self.rng.random() < 0.4:
            split = self.pick(*SPLITS, "iid", "sorted", "dirichlet")
            found["split"] = {
                "name": split,
                **(self.arguments(SPLITS[split], 3) if split in ("dirichlet", "classes") else {}),
            }
        return found


def attempt(number: int) -> str:
    """Run configuration `number` in this process; what is wrong with its end, or "ok: ..." """
    from decentral.cli import main

    path = Path(f"{number}.toml")
    maker = Maker(number)
    path.write_text(tomli_w.dumps(maker.configuration()))
    out, err = io.StringIO(), io.StringIO()
    command = ["show", str(path)] if number % 10 == 0 else ["run", str(path), "--force"]
    command += maker.overrides()
    try:
        with contextlib.redirect_stdout(out), contextlib.redirect_stderr(err):
            status = main(command)
    except BaseException:
        return f"traceback of {' '.join(command)}\n{traceback.format_exc()}"
    said = [line for line in err.getvalue().splitlines() if line.strip()]
    sentences = [
        line
        for line in said
        if line.startswith("decentral: ") and not re.search("drops these keys|warning: | read as: ", line)
    ]
    if any("Traceback" in line or re.search(r":\d+: \w*Warning: ", line) for line in said):
        return "it printed\n" + err.getvalue()
    if status == 2 and len(sentences) != 1:
        return "status 2 without one sentence\n" + err.getvalue()
    if status not in (0, 1, 2) or status == 1 and "diverged" not in out.getvalue() + err.getvalue():
        return f"status {status}\n{out.getvalue()}{err.getvalue()}"
    return f"ok: {status} {sentences[0] if sentences else ''}"


def work(first: int, last: int) -> None:
    """Run configurations one after the other, each with limits of its own: a signal ends the process that exceeds them."""
    resource.setrlimit(resource.RLIMIT_AS, (GIGABYTES << 30,) * 2)
    for number in range(first, last):
        spent = resource.getrusage(resource.RUSAGE_SELF)
        resource.setrlimit(
            resource.RLIMIT_CPU, (int(spent.ru_utime + spent.ru_stime) + SECONDS, resource.RLIM_INFINITY)
        )
        signal.alarm(6 * SECONDS)  # of what waits
        print(json.dumps([number, attempt(number)]), file=sys.__stdout__, flush=True)


def ends(first: int, last: int, folder: Path) -> Iterator[tuple[int, str]]:
    """(number, how it ended) of every configuration; a new process takes over where one has died."""
    root = Path(__file__).parents[2]
    while first < last:
        command = [sys.executable, "-m", "tests.runner.test_random_configurations", str(first), str(last)]
        environment = {**os.environ, "PYTHONPATH": str(root), "OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1"}
        found = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True)
        for line in found.stdout.splitlines():
            number, how = json.loads(line)
            yield number, how
            first = number + 1
        if found.returncode:
            yield first, f"the process ended with {found.returncode}: {found.stderr[-2000:]}"
            first += 1


def test_random_configurations(tmp_path: Path) -> None:
    files(tmp_path)
    bad = {number: how for number, how in ends(0, COUNT, tmp_path) if not how.startswith("ok")}
    text = "\n\n".join(
        f"--- {number}: {how}\n{(tmp_path / f'{number}.toml').read_text()}" for number, how in list(bad.items())[:20]
    )
    assert not bad, f"{len(bad)} of {COUNT}: {sorted(bad)}\n{text}"


if __name__ == "__main__":
    if not Path("parts.py").exists():  # by hand
        os.chdir(tempfile.mkdtemp())
        files(Path())
        np.seterr(all="warn")
    work(int(sys.argv[1]), int(sys.argv[2]))
