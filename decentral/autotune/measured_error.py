"""Measure the error that a method's compressor makes, for the formulas behind "auto"."""

import math
from dataclasses import fields, replace
from typing import Any

import numpy as np

from decentral.algorithms.base import compressor_of, is_auto
from decentral.algorithms.facts import Facts, MeasuredError
from decentral.algorithms.stability import typical_variance
from decentral.autotune.failures import TrialOracle
from decentral.autotune.method import Method, method_of
from decentral.estimators import SGD, Full
from decentral.loop import Setup
from decentral.problems.consensus import Consensus
from decentral.random import Key, Purpose
from decentral.state import Agents, Array, aligned_copy

MESSAGES = 4
"""The messages that are simulated. With error feedback, the first few remove the largest entries."""
AGENTS = 8
"""The most agents whose vectors are compressed."""
NORMAL_ENTRIES = 30_000
"""The entries of the normal vectors on which a sparsifier is measured."""


def on_first_vectors(setup: Setup, facts: Facts) -> Facts:
    """Return the facts with the error on the run's first gradients and models, if a formula needs it. COLLECTIVE."""
    if not _is_needed(method_of(setup), facts):
        return facts
    hood = setup.hood
    compressor = compressor_of(setup.method)
    gradients = _first_gradients(setup)
    errors = np.zeros(facts.agents)
    for row in np.flatnonzero(hood.agents < AGENTS):
        # Messages have peaks like a gradient, on a background of earlier errors that is as dense as a model.
        vector = _unit(gradients[row]) + _unit(setup.start[row])
        if not vector.any():
            vector = _random_vector(facts.d, hood.dtype)
        errors[hood.agents[row]] = _relative_error(compressor, vector)
    late = None
    if setup.problem.convex and not isinstance(setup.problem, Consensus) and _is_biased_sparsifier(compressor, facts.d):
        late = _error_on_normal_vectors(compressor, facts.d, hood.dtype)
    return _with_error(facts, compressor, hood.sum(errors[:AGENTS]).mean(), late)


def _is_biased_sparsifier(compressor: Any, d: int) -> bool:
    return hasattr(compressor, "kept") and compressor.omega(d) is None and compressor.kept(d) < d


def _error_on_normal_vectors(compressor: Any, d: int, dtype: Any) -> float:
    """The first gradients have peaks, which a sparsifier keeps well. Later messages are closer to normal vectors."""
    key = Key(0, Purpose.TEST, MESSAGES, np.arange(math.ceil(NORMAL_ENTRIES / d)))
    vectors = key.normal(d).astype(dtype)
    payload = compressor.encode(vectors, Key(0, Purpose.TEST, 0, key.ids))
    residuals = vectors - compressor.decode(payload, d, vectors.dtype)
    return _rounded(float(np.vdot(residuals, residuals) / np.vdot(vectors, vectors)))


def on_random_vector(method: Method, facts: Facts, dtype: str) -> Facts:
    """Return the facts with the error of the compressor on normal entries, where no gradient is available."""
    compressor = compressor_of(method)
    if not _is_needed(method, facts):
        return facts
    if compressor.omega(facts.d) is not None:  # It declares its error on such vectors.
        return _with_error(facts, compressor, typical_variance(compressor, facts.d))
    return _with_error(facts, compressor, _relative_error(compressor, _random_vector(facts.d, dtype)))


def _is_needed(method: Method, facts: Facts) -> bool:
    """Return whether a small and a large error give different values to the keys on "auto"."""
    compressor = compressor_of(method)
    if not compressor.relative:
        return False
    names = [field.name for field in fields(method) if is_auto(method, field.name)]
    facts = facts.with_smoothness(1.0)
    exact = method.tuned(_with_error(facts, compressor, 0.0))
    coarse = method.tuned(_with_error(facts, compressor, facts.d))
    return any(getattr(exact, name) != getattr(coarse, name) for name in names)


def _with_error(facts: Facts, compressor: Any, error: float, late: float | None = None) -> Facts:
    return replace(facts, compression_error=MeasuredError(compressor, _rounded(error), late))


def _rounded(error: float) -> float:
    return float(f"{error:.3g}")  # The last bits depend on the processor.


def _first_gradients(setup: Setup) -> Agents:
    """Return the gradients of the local agents on one batch, without the tables of variance reduction."""
    hood = setup.hood
    estimator: Any = Full()
    if batch := getattr(setup.oracle.estimator, "batch", None):
        estimator = SGD(batch=batch)
    oracle = TrialOracle(setup.oracle.problem, estimator, hood.agents, seed=1)
    x = hood.give(aligned_copy(setup.start))
    memory = oracle.init(x)
    oracle.begin(memory, x, 0)
    return hood.take(oracle(memory, x, 0))


def _random_vector(d: int, dtype: Any) -> Array:
    return Key(0, Purpose.TEST, MESSAGES, np.arange(1)).normal(d)[0].astype(dtype)


def _unit(vector: Array) -> Array:
    norm = np.linalg.norm(vector)
    if 0 < norm < np.inf:
        return vector / norm
    return np.zeros_like(vector)


def _relative_error(compressor: Any, vector: Array) -> float:
    """Return the error of the last of `MESSAGES`. A biased compressor also gets what the message before has left out."""
    d = len(vector)
    is_biased = compressor.omega(d) is None
    message = vector[None]
    for k in range(MESSAGES):
        payload = compressor.encode(message, Key(0, Purpose.TEST, k, np.arange(1)))
        residual = message - compressor.decode(payload, d, vector.dtype)
        error = float(np.vdot(residual, residual) / np.vdot(message, message))
        if not is_biased:
            break
        message = vector + residual
    return error
