"""Contract checks for user-defined compressors and problems."""

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from decentral import compressors, problems
from decentral.compressors import Compressor
from decentral.errors import ConfigError, DecentralError, NonFiniteError, TransportError
from decentral.problems import OwnData, Problem, gradient
from decentral.problems.base import softmax
from decentral.problems.linear_models import LinearModel
from decentral.random import Key, Purpose
from decentral.state import Agents, Array

WIDTHS = (1, 2, 33, 300, 1025)
"""Dimensions at which a compressor is tested."""
DRAWS = 1500
"""Sample size of a mean. The tolerance of 6 standard errors fails by chance once in 10⁸, and the key is fixed."""


class ContractError(AssertionError):
    """A method, compressor or problem violates the contract of its base class.

    Args:
        name: The name of the component that was checked.
        broken: One message for each violated rule. They are stored as a list in the attribute `broken`.
    """

    def __init__(self, name: str, broken: Sequence[str]):
        self.broken = list(broken)
        super().__init__(f"{name} breaks {len(self.broken)} rule(s):\n" + "\n".join(f"  - {text}" for text in broken))


def broken(rules: Sequence[Callable[..., list[str]]], *arguments: Any) -> list[str]:
    """The messages of all violated rules. A rule that raises is reported with its docstring and the exception."""
    found: list[str] = []
    for rule in rules:
        try:
            found += rule(*arguments)
        except (
            DecentralError,
            ArithmeticError,
            AttributeError,
            IndexError,
            KeyError,
            NotImplementedError,
            TypeError,
            ValueError,
        ) as error:
            found.append(f"{(rule.__doc__ or '').strip()} It raised {type(error).__name__}: {error}")
    return found


def _missing(thing: Any, base: type, names: Sequence[str]) -> list[str]:
    return [
        f"it has no method {name}" for name in names if getattr(type(thing), name, None) in (None, getattr(base, name))
    ]


# --- compressors --------------------------------------------------------------------------------------------------------


def check_compressor(compressor: Any, **parameters: Any) -> None:
    """Check that a compressor satisfies the contract of `Compressor`.

    Tests the payload format, determinism, error feedback, scale invariance, the rejection of invalid input and the
    declared constants ω and δ, in both precisions and for several dimensions.

    Args:
        compressor: A class, an instance, a registered name, "package.module:Class" or "file.py:Class".
        **parameters: Its configuration keys, such as ``bits=3``. Not used with an instance.

    Raises:
        ContractError: Lists every violated rule.
    """
    instance = compressors.build({"name": compressor, **parameters}) if isinstance(compressor, str) else compressor
    if isinstance(instance, type):
        instance = instance(**parameters)
    found = _missing(instance, Compressor, ("encode", "decode", "nbytes", "ideal_bits", "omega", "delta"))
    if not getattr(getattr(instance, "__dataclass_params__", None), "frozen", False):
        found.append(
            "the class is not a frozen dataclass: add @dataclass(frozen=True) and declare its configuration keys as fields"
        )
    if not isinstance(getattr(instance, "name", None), str):
        found.append("the class has no string attribute `name`")
    found = found or _broken_by_compressor(instance)
    if found:
        raise ContractError(getattr(instance, "name", type(instance).__name__), found)


def _broken_by_compressor(compressor: Any) -> list[str]:
    """Return the message of each violated rule, with the first dimension and dtype at which it occurred."""
    found: dict[str, str] = {}
    for d in WIDTHS:
        for dtype in (np.float64, np.float32):
            try:
                compressor.nbytes(d, dtype)
            except ConfigError:  # for example, top-k with k above d
                continue
            for message in broken(COMPRESSOR, compressor, vectors(d, dtype)):
                found.setdefault(message, f"{message} (rows of {d} {np.dtype(dtype).name} entries)")
    return list(found.values())


def vectors(d: int, dtype: Any) -> Array:
    """(9, d): test vectors with edge cases such as ties, spikes and extreme magnitudes."""
    rng = np.random.default_rng(d)
    spike = np.zeros(d)
    spike[d // 2] = -3
    ties = np.where(np.arange(d) % 3 == 0, 2.0, -2.0)
    one_larger = np.ones(d)
    one_larger[-1] = 1.5
    rows = [
        rng.standard_normal(d),
        rng.standard_cauchy(d),
        rng.standard_normal(d) * (rng.random(d) < 0.1),
        spike,
        ties,
        one_larger,
        np.full(d, -0.7),
        np.linspace(-1, 1, d) * 1e-20,
        rng.standard_normal(d) * 1e20,
    ]
    return np.array(rows).astype(dtype)


def key_of(rows: int, round: int = 0, purpose: int = Purpose.TEST) -> Key:
    """A fixed key for rows 0..rows-1."""
    return Key(2024, purpose, round, np.arange(rows))


def draws(compressor: Any, v: Array) -> Array:
    """(DRAWS, d) independent decoded copies of v (d,)."""
    rows = np.broadcast_to(v, (DRAWS, len(v))).copy()
    decoded: Array = compressor.decode(compressor.encode(rows, key_of(DRAWS)), len(v), v.dtype).astype(np.float64)
    return decoded


def _bytes(c: Any, v: Array) -> list[str]:
    """encode must return the declared number of bytes, and decode must return finite rows."""
    before, d = v.copy(), v.shape[1]
    payload, found = c.encode(v, key_of(len(v))), []
    if payload.dtype != np.uint8 or payload.shape != (len(v), c.nbytes(d, v.dtype)) or not payload.flags.c_contiguous:
        return ["encode does not return contiguous uint8 of shape (rows, nbytes)"]
    if not np.array_equal(v, before):
        found.append("encode modifies its input")
    if np.shares_memory(payload, v):
        found.append("encode returns a view of its input: a message must own its bytes")
    decoded = c.decode(payload, d, v.dtype)
    if decoded.shape != v.shape or decoded.dtype != v.dtype:
        return [*found, "decode does not return the requested shape and dtype"]
    if np.shares_memory(decoded, payload):
        found.append("decode returns a view of the payload: writing to it would change the message")
    if not np.isfinite(decoded).all():
        found.append("decode returns NaN or infinity")
    buffer = np.empty(payload.size + 3, np.uint8)
    buffer[3:] = payload.ravel()
    if c.decode(buffer[3:].reshape(payload.shape), d, v.dtype).tobytes() != decoded.tobytes():
        found.append("the result of decode depends on the alignment of the payload")
    if not c.ideal_bits(d, v.dtype) > 0:
        found.append("ideal_bits is not positive")
    if c.relative and c.saturated(v):
        found.append(
            "`saturated` reports clipped entries, but the class declares relative = True, which does not allow clipping"
        )
    return found


def _draws(c: Any, v: Array) -> list[str]:
    """The payload of a row must depend only on the row and its key."""
    payload, found = c.encode(v, key_of(len(v))), []
    if not np.array_equal(c.encode(v, key_of(len(v))), payload):
        found.append("encode is not deterministic: draw random numbers only from the key")
    if not np.array_equal(c.encode(np.asfortranarray(v), key_of(len(v))), payload):
        found.append("column-major input gives a different payload: begin encode with v = v.copy()")
    for i in range(len(v)):
        if not np.array_equal(c.encode(v[i : i + 1], Key(2024, Purpose.TEST, 0, np.array([i])))[0], payload[i]):
            found.append("the payload of a row depends on the other rows")
            break
    if v.shape[1] > 100 and c.omega(v.shape[1]):
        for what, round, agent, purpose in (
            ("round", 5, 3, Purpose.AGENT_MESSAGE),
            ("agent", 4, 4, Purpose.AGENT_MESSAGE),
            ("stream", 4, 3, Purpose.AGENT_MESSAGE + 16),
            ("kind of message", 4, 3, Purpose.ARC_MESSAGE),
        ):
            one, other = (
                Key(1, p, k, np.array([i])) for p, k, i in ((Purpose.AGENT_MESSAGE, 4, 3), (purpose, round, agent))
            )
            if np.array_equal(c.encode(v[:1], one), c.encode(v[:1], other)):
                found.append(f"a different {what} gives the same random numbers")
    return found


def _feedback(c: Any, v: Array) -> list[str]:
    """Error feedback must encode x − u and advance u by the decoded value."""
    u, key, found = np.roll(v, 1, axis=0) / 2, key_of(len(v)), []
    payload = c.encode_difference(v, u, key)
    if not np.array_equal(payload, c.encode(v - u, key)):
        found.append("encode_difference(x, u) is not encode(x − u)")
    if not np.array_equal(payload, c.encode_difference(np.asfortranarray(v), np.asfortranarray(u), key)):
        found.append("encode_difference gives a different payload for column-major input")
    q = c.decode(payload, v.shape[1], v.dtype)
    for step in (1.0, 0.3):
        for moved in (u.copy(order="C"), u.copy(order="F")):
            estimate = c.advance(payload, moved, step)
            if not (np.array_equal(estimate, u + q) and np.array_equal(moved, u + v.dtype.type(step) * q)):
                found.append("advance does not return u + q and move u by step · q")
            if (estimate is moved) != (step == 1):
                found.append("advance must return u itself if and only if step is 1")
    return found


def _no_rows(c: Any, v: Array) -> list[str]:
    """Empty input must be supported, because a rank may have no rows to send."""
    none, key = v[:0], key_of(0)
    for payload in (c.encode(none, key), c.encode_difference(none, none.copy(), key)):
        if (
            payload.shape != (0, c.nbytes(v.shape[1], v.dtype))
            or c.decode(payload, v.shape[1], v.dtype).shape != none.shape
        ):
            return ["empty input does not give empty output of the right shape"]
    return []


def _scales(c: Any, v: Array) -> list[str]:
    """C(0) = 0, and C(c v) = c C(v) must hold bitwise if c is a power of two."""
    if not c.relative:
        return []
    d, key, found = v.shape[1], key_of(7), []
    if c.decode(c.encode(np.zeros((7, d), v.dtype), key), d, v.dtype).any():
        found.append("zeros do not decode to zeros")
    once = c.decode(c.encode(v[:7], key), d, v.dtype)
    for factor in (v.dtype.type(2.0**power) for power in (-30, 1, 12)):
        if not np.array_equal(c.decode(c.encode(v[:7] * factor, key), d, v.dtype), once * factor):
            found.append(
                "multiplying the input by a power of two does not multiply the decoded result by the same factor: "
                "scale relative to the input, or set relative = False"
            )
            break
    return found


def _refuses(c: Any, v: Array) -> list[str]:
    """Non-finite rows and invalid payloads must be rejected."""
    found = [*_refuses_non_finite(c, v), *_refuses_huge_entries(c, v), *_refuses_invalid_payloads(c, v)]
    return list(dict.fromkeys(found))


def _refuses_non_finite(c: Any, v: Array) -> list[str]:
    """Encoding must raise NonFiniteError for exactly the rows with NaN or infinity."""
    d, found = v.shape[1], []
    for poison in (np.nan, np.inf, -np.inf):
        x, u = np.ones((5, d), v.dtype), np.zeros((5, d), v.dtype)
        x[1, d // 2] = u[4, -1] = poison
        for rows, encode in (
            ([1], lambda x=x: c.encode(x, key_of(5))),
            ([1, 4], lambda x=x, u=u: c.encode_difference(x, u, key_of(5))),
        ):
            try:
                encode()
                found.append(
                    "encoding accepts a row with NaN or infinity: raise NonFiniteError, as `refuse_non_finite` does"
                )
            except NonFiniteError as error:
                if list(error.rows) != rows:
                    found.append("NonFiniteError does not list exactly the rows with NaN or infinity")
    return found


def _refuses_huge_entries(c: Any, v: Array) -> list[str]:
    """A huge entry must either decode to a finite number, or raise NonFiniteError when it is encoded."""
    d, found = v.shape[1], []
    large = np.ones((3, d))
    large[1] = 1e300
    try:
        if not np.isfinite(c.decode(c.encode(large, key_of(3)), d, large.dtype)).all():
            raise TransportError("not finite")
    except NonFiniteError as error:
        if list(error.rows) != [1]:
            found.append("NonFiniteError does not list exactly the rows with an entry that is too large")
    except TransportError:
        found.append("an entry of 1e300 gives an invalid payload: raise NonFiniteError, as `scales_above` does")
    return found


def _refuses_invalid_payloads(c: Any, v: Array) -> list[str]:
    """Decoding must raise TransportError for a payload of the wrong size, and must never return NaN or infinity."""
    d, found = v.shape[1], []
    size = c.nbytes(d, v.dtype)
    for wrong in (size - 1, size + 1):
        try:
            c.decode(np.zeros((2, wrong), np.uint8), d, v.dtype)
            found.append("decode accepts a payload of the wrong size: raise TransportError, as `expect` does")
        except TransportError:
            pass
    rng, refused = np.random.default_rng(1), 0
    for trial in range(40):
        payload = rng.integers(0, 256, (1, size), dtype=np.uint8)
        if trial % 2:
            payload[0, :4] = np.frombuffer(np.float32(2.0**126), np.uint8)[:size]  # the largest scale
        try:
            if not np.isfinite(c.decode(payload, d, v.dtype)).all():
                found.append("some bytes decode to NaN or infinity: raise TransportError")
        except TransportError:
            refused += 1
    if refused == 40 and size <= 8:
        found.append("decode rejects every payload")
    return found


def _constants(c: Any, v: Array) -> list[str]:
    """The declared variance ω and contraction δ must hold."""
    d, found = v.shape[1], []
    omega, delta = c.omega(d), c.delta(d)
    if delta is not None and not 0 < delta <= 1:
        return [f"delta({d}) = {delta}: it must be in (0, 1]"]
    # Sampling is limited to short rows, to keep the check fast.
    if d > 300 or (d > 33 and v.dtype == np.float32) or (omega is None and delta is None):
        return []
    for row in v:
        decoded, exact = draws(c, row), row.astype(np.float64)
        error, squared = ((decoded - exact) ** 2).sum(axis=1), float(np.linalg.norm(exact) ** 2)
        noise = 6 * error.std() / np.sqrt(DRAWS)
        if omega is not None and error.mean() > (omega * (1 + 1e-6) + 1e-9) * squared + noise:
            found.append("the variance exceeds the bound given by omega")
        if delta is not None and error.mean() > (1 - delta + 1e-6) * squared + noise:
            found.append("the error exceeds the bound given by delta")
        if omega is not None and d <= 33:  # in a longer row, some entries may never be drawn
            jump = np.abs(
                decoded - exact
            ).max()  # over the whole row, since a rare error of one entry may not occur in the sample
            # Bernstein's inequality
            bound = 6 * decoded.std(axis=0) / np.sqrt(DRAWS) + (36 / DRAWS + 2.0**-17) * jump + 1e-6 * np.abs(exact)
            if (np.abs(decoded.mean(axis=0) - exact) > bound).any():
                found.append(
                    "the mean of the decoded vectors differs from the input, but omega declares the compressor unbiased"
                )
    return list(dict.fromkeys(found))


COMPRESSOR = (_bytes, _draws, _feedback, _no_rows, _scales, _refuses, _constants)


# --- problems -----------------------------------------------------------------------------------------------------------


def check_problem(problem: Any, **keys: Any) -> None:
    """Check that a problem satisfies the contract of `Problem`.

    Tests derivatives, minibatch gradients, curvature constants and predictions on three agents with 7, 12 and 21
    random samples of 4 features.

    Args:
        problem: A class, a registered name, "package.module:Class" or "file.py:Class".
        **keys: Keys of the ``[problem]`` table, such as ``l2=0.1``.

    Raises:
        ContractError: Lists every violated rule.
    """
    kind = problems.load(problem) if isinstance(problem, str) else problem
    table = problems.keys_of(kind, keys)

    def make(own: Sequence[int] = (0, 1, 2), dtype: str = "float64") -> Any:
        rng, sizes = np.random.default_rng(4), np.array([7, 12, 21])
        X = rng.normal(size=(40, 4))
        y = {"signs": np.sign(rng.normal(size=40)), "classes": np.arange(40) % 3}.get(kind.targets)
        y = rng.normal(size=40) if y is None else y
        at = np.isin(np.repeat(np.arange(3), sizes), own)
        ptr = np.concatenate(([0], np.cumsum(sizes[list(own)])))
        classes = {"signs": 2, "classes": 3}.get(kind.targets, 0)
        return kind.build(OwnData(np.array(own), 3, dtype, X[at].astype(dtype), y[at], ptr, classes), table)

    instance = make()
    required = ["coefficients", "combine", "regularizer", "evaluate"]
    if instance.convex:
        required.append("hessian")
    found = _missing(instance, Problem, required)
    found += [
        f"it has no attribute {name}" for name in ("name", "d", "n", "sizes", "ptr") if not hasattr(instance, name)
    ]
    if not found:
        x = np.random.default_rng(5).normal(size=(3, instance.d))
        found = broken(PROBLEM, instance, make, x)
    if found:
        raise ContractError(getattr(kind, "name", kind.__name__), list(dict.fromkeys(found)))


def _close(a: Any, b: Any, rtol: float = 1e-11) -> bool:
    return np.shape(a) == np.shape(b) and np.allclose(
        a, b, rtol=rtol, atol=rtol * max(1.0, float(np.abs(b).max(initial=0)))
    )


def _derivatives(p: Any, make: Any, x: Agents) -> list[str]:
    """The gradient and the Hessian must agree with central differences."""
    steps = 1e-5 * np.eye(p.d)
    (above, g_above), (below, g_below) = p.evaluate(x[0] + steps), p.evaluate(x[0] - steps)
    found = []
    if not _close((above - below) / 2e-5, p.evaluate(x[:1])[1][0], 1e-7):
        found.append("the gradient from evaluate is not the derivative of its loss")
    if not _missing(p, Problem, ["hessian"]) and not _close((g_above - g_below) / 2e-5, p.hessian(x[0]), 1e-7):
        found.append("hessian is not the derivative of the gradient")
    return found


def _rows(p: Any, make: Any, x: Agents) -> list[str]:
    """The gradient of an agent must depend only on its own samples."""
    found, g = [], gradient(p, x)
    for row in range(3):
        alone, own = make([row]), x[row : row + 1]
        if not _close(gradient(alone, own)[0], g[row], 1e-12):
            found.append("the gradient of an agent depends on the other agents")
        if not _close(gradient(p.some(np.arange(3) == row), own)[0], g[row], 1e-12):
            found.append(
                "the method `some`, which selects agents, changes their gradients: it must copy all fields and their samples"
            )
        if not _close(alone.evaluate(own)[1][0], g[row]):
            found.append("estimate and evaluate return different gradients for a single agent")
    return found


def _batches(p: Any, make: Any, x: Agents) -> list[str]:
    """Per-sample gradients must average to the full gradient, with and without a table."""
    total = np.zeros_like(x)
    for h in range(int(p.sizes.max())):
        total += np.where(h < p.sizes, 1 / p.sizes, 0)[:, None] * p.estimate(x, (h % p.sizes)[:, None])
    found = [] if _close(total, gradient(p, x)) else ["per-sample gradients do not average to the full gradient"]
    if p.small_coefficients:
        index = (
            np.stack([np.zeros(3, np.int64), p.sizes - 1], axis=1) if p.sizes.min() > 1 else np.zeros((3, 1), np.int64)
        )
        table = p.coefficients(-x)
        mean = p.combine(table) / p.sizes[:, None]
        both = []
        for estimate in (type(p).estimate, Problem.estimate):
            memory = table.copy(), mean.copy()
            both.append((estimate(p, x, index, *memory, renew=True), *memory))
        if not all(_close(a, b) for a, b in zip(*both, strict=True)):
            found.append("estimate with a table of stored per-sample coefficients differs from Problem.estimate")
    return found


def _curvature(p: Any, make: Any, x: Agents) -> list[str]:
    """L, μ and L_max must bound the curvature, or be NaN."""
    L, mu, L_max = p.constants()
    if any(np.shape(a) != (3,) for a in (L, mu, L_max)):
        return ["constants does not return three arrays of shape (n,)"]
    if np.isinf([L, L_max]).any():
        return ["constants returns an infinite L or L_max: return NaN if the curvature has no bound"]
    remedy = ""
    if isinstance(p, LinearModel):
        remedy = f': raise largest_curvature = {p.largest_curvature:g}, or give float("nan") if there is no bound'
    found, distance = [], np.linalg.norm(2 * x, axis=1)
    if (np.linalg.norm(gradient(p, x) - gradient(p, -x), axis=1) > L * distance * (1 + 1e-9)).any():
        found.append(f"the gradient is not L-Lipschitz{remedy}")
    if (L_max < L * (1 - 1e-9)).any():
        found.append("the per-sample constant L_max is less than L")
    if not _missing(p, Problem, ["hessian"]):
        for row in range(3):
            eigenvalues = np.linalg.eigvalsh(make([row]).hessian(x[row]))
            if eigenvalues[-1] > L[row] * (1 + 1e-9):
                found.append(f"the largest eigenvalue of the Hessian is above L{remedy}")
            if p.convex and eigenvalues[0] < mu[row] * (1 - 1e-9) - 1e-12:
                found.append("the smallest eigenvalue of the Hessian is below μ")
    return found


def _predictions(p: Any, make: Any, x: Agents) -> list[str]:
    """If `outputs` is implemented, `judge` and `distill` must be consistent with it."""
    if type(p).outputs is Problem.outputs or not p.classes:
        return []
    rng, row, tau = np.random.default_rng(6), np.arange(5), 2.0
    X, y = rng.normal(size=(5, 4)), row % p.classes
    Z = p.outputs(x, X)
    if Z.shape != (3, 5, p.classes):
        return ["outputs does not return shape (n, B, C)"]
    found, targets = [], 2.0 * y - 1 if p.targets == "signs" else y
    if not _close(-np.log(softmax(Z[0])[row, y]).sum(), p.judge(x[:1], X, targets)[0, 0]):
        found.append("the loss that judge returns is not −log softmax(outputs)")
    teacher = softmax(rng.normal(size=Z.shape))

    def loss(points: Agents) -> Array:
        """τ² KL up to a constant, of one agent at three points."""
        return -(tau**2) * (teacher[0] * np.log(softmax(p.outputs(points, X), tau))).sum(axis=2).mean(axis=1)

    steps = np.zeros((p.d + 2, p.d))  # three points at a time
    steps[: p.d] = 1e-5 * np.eye(p.d)
    slope = [(loss(x[0] + steps[a : a + 3]) - loss(x[0] - steps[a : a + 3])) / 2e-5 for a in range(0, p.d, 3)]
    g = p.distill(x, np.tile(X, (3, 1, 1)), teacher, tau)
    if not _close(g[0], np.concatenate(slope)[: p.d], 1e-7):
        found.append("distill is not the derivative of τ² KL(T ‖ softmax(outputs/τ))")
    if not _close(p.distill(x, X[None], teacher, tau), g, 1e-12):
        found.append("distill gives a different result for samples shared by all agents")
    return found


def _conventions(p: Any, make: Any, x: Agents) -> list[str]:
    """Gradients must keep float32, all agents must share `start`, and error rates must be fractions."""
    found = []
    if gradient(make(dtype="float32"), x.astype(np.float32)).dtype != np.float32:
        found.append("the gradients of a float32 run are not float32: convert y, which keeps its type, to that of X")
    if p.x0 == "model" and (p.start is None or p.start.shape != (p.d,) or not np.array_equal(p.start, make([2]).start)):
        found.append('x0 is "model", but `start` is not one vector (d,) shared by all agents')
    if p.classes and not ((0 <= p.error_rate(x)) & (p.error_rate(x) <= 3)).all():
        found.append("error_rate is not a sum of fractions in [0, 1]")
    return found


PROBLEM = (_derivatives, _rows, _batches, _curvature, _predictions, _conventions)
