"""`check_compressor` and `check_problem` find each way of breaking a contract."""

from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import decentral
from decentral.compressors.base import Compressor, expect
from decentral.errors import ConfigError
from decentral.problems import Logistic, Problem, Softmax
from decentral.problems.linear_models import LinearModel
from decentral.problems.sparse_models import SparseLinearModel
from decentral.testing import ContractError, check_compressor, check_problem
from tests.testing.own_parts import Huber, Short


def changed(method: str, change: Any, base: Any = Short) -> Any:
    """Return a subclass in which `change` post-processes a method. It gets the result, the instance and the arguments."""
    old = getattr(base, method)
    return type("Broken", (base,), {method: lambda self, *a, **more: change(old(self, *a, **more), self, *a, **more)})


@dataclass
class Thawed:
    name = "thawed"


@dataclass(frozen=True)
class Half(Compressor):
    name = "half"

    def encode(self, v: Any, key: Any) -> Any:
        return v


@dataclass(frozen=True)
class Raw(Compressor):
    """Sends a view of its input, without any check."""

    name = "raw"

    def encode(self, v: Any, key: Any) -> Any:
        return np.ascontiguousarray(v).view(np.uint8)

    def decode(self, payload: Any, d: int, dtype: Any) -> Any:
        expect(payload, self.nbytes(d, dtype))
        return np.ascontiguousarray(payload).view(dtype)

    def nbytes(self, d: int, dtype: Any) -> int:
        return d * np.dtype(dtype).itemsize

    def ideal_bits(self, d: int, dtype: Any) -> float:
        return 64.0 * d

    def omega(self, d: int) -> float:
        return 0.0

    def delta(self, d: int) -> float:
        return 1.0


COMPRESSORS = {
    "no method decode": Half,
    "not a frozen dataclass": Thawed,
    "does not return contiguous uint8": changed("encode", lambda p, *_: p.view(np.int8)),
    "encode modifies its input": changed("encode", lambda p, c, v, key: (v.fill(1), p)[1]),
    "requested shape and dtype": changed("decode", lambda v, *_: v.astype(np.float16)),
    "ideal_bits is not positive": changed("ideal_bits", lambda *_: 0),
    "declares relative = True": changed("saturated", lambda *_: 3),
    "only from the key": changed("encode", lambda p, *_: p ^ np.random.default_rng().integers(0, 2, p.shape, dtype=np.uint8)),
    "depends on the other rows": changed("encode", lambda p, *_: p ^ np.uint8(len(p) > 1)),
    "encode_difference(x, u) is not": changed("encode_difference", lambda p, *_: p ^ np.uint8(1)),
    "u by step · q": changed("advance", lambda e, c, p, u, step: (u.__iadd__(1), e)[1]),
    "if and only if step is 1": changed("advance", lambda e, *_: e.copy()),
    "empty input does not give": changed("encode", lambda p, *_: p if len(p) else p[:, :1]),
    "zeros do not decode to zeros": changed("decode", lambda v, *_: v + 1),
    "scale relative to the input": changed("decode", lambda v, *_: np.round(v)),
    "as `refuse_non_finite` does": type("Blind", (Short,), {
        "encode": lambda self, v, key: Short.encode(self, np.nan_to_num(v, posinf=1, neginf=1), key)}),
    "as `scales_above` does": type("Overflowing", (Short,), {
        "encode": lambda self, v, key: Short.encode(self, np.where(np.abs(v) > 1e200, 1, v), key) | np.uint8(255 * np.any(v > 1e200))}),
    "as `expect` does": type("Lenient", (Short,), {
        "decode": lambda self, p, d, dtype: Short.decode(self, np.resize(p, (len(p), 2 * d)), d, dtype)}),
    "bound given by delta": changed("delta", lambda *_: 1.0),
    "bound given by omega": changed("omega", lambda *_: 0.0),
    "declares the compressor unbiased": changed("omega", lambda *_: 1.0),
    "a different round gives the same": changed("omega", lambda *_: 1.0),
    "a message must own its bytes": Raw,
    "some bytes decode to NaN": Raw,
    "must be in (0, 1]": changed("delta", lambda *_: 0.0),
}  # fmt: skip


@pytest.mark.parametrize("message", COMPRESSORS)
def test_broken_compressors(message: str) -> None:
    with np.errstate(all="ignore"), pytest.raises(ContractError) as found:
        check_compressor(COMPRESSORS[message])
    assert message in str(found.value)


@dataclass(eq=False)
class Empty(Problem):
    name = "empty"
    X: Any
    ptr: Any


PROBLEMS = {
    "no method coefficients": Empty,
    "not the derivative of its loss": changed("evaluate", lambda found, *_: (found[0], 2 * found[1]), Huber),
    "not the derivative of the gradient": changed("hessian", lambda H, *_: H + 1, Huber),
    "depends on the other agents": changed("regularizer", lambda r, p, x: r + x.mean(axis=0), Huber),
    "different gradients for a single agent": changed("estimate", lambda g, *_, **__: 1.001 * g, Huber),
    "do not average to the full gradient": changed(
        "combine", lambda g, p, c, index=None: g if index is None else 2 * g, Huber
    ),
    "differs from Problem.estimate": changed("estimate", lambda g, p, x, *more, **__: g + len(more), Huber),
    "not L-Lipschitz": changed("constants", lambda found, *_: (found[0] / 1e3, *found[1:]), Huber),
    "is less than L": changed("constants", lambda found, *_: (*found[:2], found[0] / 2), Huber),
    "Hessian is above L": changed("constants", lambda found, *_: (found[0] / 1e3, *found[1:]), Huber),
    "Hessian is below": changed("constants", lambda found, *_: (found[0], found[0], found[2]), Huber),
    "three arrays of shape (n,)": changed("constants", lambda found, *_: (found[0][0], *found[1:]), Huber),
    "are not float32": changed("estimate", lambda g, *_, **__: g.astype(np.float64), Huber),
    "`start` is not one vector": type("Startless", (Huber,), {"x0": "model"}),
    "not −log softmax(outputs)": changed("outputs", lambda Z, *_: -Z, Softmax),
    "not the derivative of τ² KL": changed("distill", lambda g, *_: 2 * g, Logistic),
    "not a sum of fractions": changed("error_rate", lambda e, *_: 100 * e, Softmax),
}


@pytest.mark.core
@pytest.mark.parametrize("message", PROBLEMS)
def test_broken_problems(message: str) -> None:
    with pytest.raises(ContractError) as found:
        check_problem(PROBLEMS[message])
    assert message in str(found.value)


def poisson(bound: Any, base: Any = LinearModel) -> Any:
    @dataclass(eq=False)
    class Poisson(base):
        name = "poisson"
        largest_curvature = bound

        def loss(self, t: Any, b: Any) -> Any:
            return np.exp(t) - b * t

        def derivative(self, t: Any, b: Any) -> Any:
            return np.exp(t) - b

        def curvature(self, t: Any, b: Any) -> Any:
            return np.exp(t)

    return Poisson


@pytest.mark.parametrize("base", [LinearModel, SparseLinearModel])
@pytest.mark.parametrize("bound", [np.inf, -1.0, None])
def test_a_largest_curvature_that_is_no_bound_is_refused_by_its_name(bound: Any, base: Any) -> None:
    with pytest.raises(ConfigError, match=rf'Poisson.largest_curvature = {bound}: .* float\("nan"\)'):
        check_problem(poisson(bound, base))


def test_a_largest_curvature_that_is_too_small_is_named_and_the_remedy_passes() -> None:
    with pytest.raises(ContractError, match="raise largest_curvature = 1, or give"):
        check_problem(poisson(1.0))
    check_problem(poisson(np.nan))


def test_infinite_constants_break_the_contract() -> None:
    unbounded = changed("constants", lambda found, p: (found[0] * np.inf, found[1], found[2] * np.inf), Huber)
    with pytest.raises(ContractError, match="infinite L or L_max"):
        check_problem(unbounded)


def test_a_problem_without_constants_passes_and_runs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("unknown.py").write_text(
        "from decentral.problems import Logistic, Problem\nclass Unknown(Logistic):\n    constants = Problem.constants\n"
    )
    check_problem("unknown.py:Unknown")
    method = {"name": "nids", "step_size": 0.2}
    experiment = decentral.configure(
        problem={"name": "unknown.py:Unknown"}, algorithm=method, graph="ring:3", data="synthetic", target={"gap": 1e-6}
    )
    assert decentral.run(experiment).status == "target"
