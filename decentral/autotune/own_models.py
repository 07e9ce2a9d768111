"""Run a trial on the ranks, and score the agents' own models on the samples of all agents.

The mean model would not do: it can be good while the agents oscillate around it, or never mix.
"""

import math
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from enum import IntEnum, auto
from functools import cached_property
from typing import Any

import numpy as np

from decentral import logs
from decentral.algorithms.abilities import should_agree
from decentral.algorithms.facts import Facts
from decentral.autotune import constants as c
from decentral.autotune import prices, progress
from decentral.autotune.failures import FAILURES, TrialOracle, deferring_errors, has_failed
from decentral.autotune.method import Method
from decentral.autotune.surrogate import gradients_at
from decentral.loop import Setup, rounds
from decentral.metrics.rows import spread_agents
from decentral.metrics.shared_models import SharedModels
from decentral.problems import Problem
from decentral.problems.pooled import objective
from decentral.state import Agents, Array

log = logs.Logger(__name__)
LEARNED = 0.1
"""The share by which the agents' loss must fall."""
FAR_BEHIND, BEHIND = 0.5, 0.1
"""The share by which it may exceed the best trial's after a third of the rounds: without a target, and with one."""
GAIN = 0.03
"""A trial wins if its score is lower than the best one by this share."""
GROWTH = 10
"""A trial has diverged if its loss has grown by this factor."""


class Stage(IntEnum):
    """How far a trial has come, the best first. It decides what `Score.value` is."""

    CONVERGED = auto()
    """The rounds in which the error fell by `DIGITS`."""
    LEARNED = auto()
    """The loss or the error of the agents' own models."""
    ONLY_MEAN = auto()
    """The loss of the mean model. On unlike data, the agents' loss first rises, so it would favor steps that learn nothing."""
    FAILED = auto()


@dataclass(frozen=True, order=True)
class Score:
    """The result of a trial. Lower is better. `early` is the agents' loss or error after a third of the rounds."""

    stage: Stage
    value: float
    early: float = field(default=math.inf, compare=False)

    def clearly_beats(self, other: Score) -> bool:
        if self.stage is not other.stage:
            return self.stage < other.stage
        return self.value < other.value - GAIN * abs(other.value)


FAILED = Score(Stage.FAILED, math.inf)


class Scorer:
    """Runs the trials of one search, each at most once. All its methods are COLLECTIVE.

    Args:
        setup: Trials use its ranks, its device and its `start`.
        facts: If they have an L, the score is the error of `error`, and otherwise the loss.
        sample: The losses of this rank's agents on the CPU, on which models are scored.
        trains_on_all: Whether gradients come from all samples of `setup`, and not from `sample`.
        has_target: Whether the run ends at a target, so that a slow start counts against a trial.
    """

    def __init__(self, setup: Setup, facts: Facts, sample: Problem, trains_on_all: bool, has_target: bool = False):
        self.setup = setup
        self.lag = BEHIND if has_target else FAR_BEHIND
        self.facts = facts
        self.L = facts.L
        self.sample = sample
        self.training = sample
        if trains_on_all:
            self.training = setup.oracle.problem
        elif setup.hood.device is not None:
            self.training = sample.to_device(setup.hood.device)
        self.rounds_spent = 0
        self._scores: dict[str, Score] = {}

    def score(self, method: Method, names: list[str], count: int, agents: int, rival: Score | None = None) -> Score:
        """Return the score of a method after `count` rounds.

        Args:
            names: The keys in which the trials differ.
            agents: How many agents' models are scored. With 0, the mean model is.
            rival: The best score so far. A trial that falls far behind it ends early.
        """
        values = ", ".join(f"{name} = {getattr(method, name):.3g}" for name in names)
        label = f"trial of {values} for {count} rounds"
        if label in self._scores:
            return self._scores[label]
        hood = self.setup.hood
        oracle = TrialOracle(self.training, self.setup.oracle.estimator, hood.agents, seed=1)
        trial = Setup(
            method, hood, oracle, self.setup.start, problem=self.sample, interventions=self.setup.interventions
        )
        if not should_agree(method):
            agents = 0
        score = FAILED
        with deferring_errors(hood):
            if math.isnan(self.L):
                score = self._by_loss(trial, count, agents, rival)
            else:
                score = self._by_error(trial, count)
        log.info(f"{label}: {self._in_words(score)}")
        self._scores[label] = score
        return score

    def _rounds(self, trial: Setup, count: int) -> Iterator[tuple[int, Any]]:
        """Yield the rounds of a trial, and count them."""
        facts = self.facts
        if self.training is self.sample:
            facts = replace(facts, samples=float(self.sample.sizes.mean()))
        price = prices.of_run(self.setup.amended(method=trial.method), facts).round
        for k, state in rounds(trial, count):
            self.rounds_spent += 1
            progress.count_round(price)
            yield k, state

    def _by_loss(self, trial: Setup, count: int, agents: int, rival: Score | None) -> Score:
        """Average the loss over three late rounds, because it oscillates. Each of them scores other agents."""
        scored = spread_agents(trial.graph.n_agents, agents)
        late_rounds = [count * tenths // 10 for tenths in (10, 9, 8)]
        losses = []
        early = math.inf
        for k, state in self._rounds(trial, count):
            if trial.hood.max(np.array([float(has_failed(trial))]))[0]:
                return FAILED
            if rival is not None and scored and k == count // 3:
                early = float(np.mean([self._loss(state, agent) for agent in scored]))
                if rival.stage is Stage.LEARNED and early > rival.early + self.lag * abs(rival.early):
                    return FAILED
            if k in late_rounds and scored:
                losses += [self._loss(state, agent) for agent in scored[late_rounds.index(k) :: 3]]
            elif k in late_rounds:
                losses.append(self._loss(state, None))
        loss = float(np.mean(losses))
        if not math.isfinite(loss):
            return FAILED
        if not scored:
            return Score(Stage.ONLY_MEAN, loss)
        if loss < self._first_loss - LEARNED * abs(self._first_loss):
            return Score(Stage.LEARNED, loss, early)
        if loss > GROWTH * max(abs(self._first_loss), 1.0):
            return FAILED
        return Score(Stage.ONLY_MEAN, self._loss(state, None))

    def _by_error(self, trial: Setup, count: int) -> Score:
        """Average the error over the last fifth of the rounds, unless it vanishes before."""
        first = error(trial, trial.start, self.L) or 1.0
        errors = []
        for k, state in self._rounds(trial, count):
            if (count - k) % 5:
                continue
            errors.append(error(trial, trial.hood.take(state.x), self.L) / first)
            if not errors[-1] < c.DIVERGED * trial.graph.n_agents:
                return FAILED
            if errors[-1] < 10**-c.DIGITS:
                return Score(Stage.CONVERGED, k)
        return Score(Stage.LEARNED, float(np.mean(errors[4 * len(errors) // 5 :])))

    @cached_property
    def _first_loss(self) -> float:
        return self._loss_at(SharedModels(self.sample, self.setup.hood).mean_model(self.setup.start))

    def _loss(self, state: Any, agent: int | None) -> float:
        """Return the loss of an agent's model, or of the mean model for None."""
        shared = SharedModels(self.sample, self.setup.hood)
        x = self.setup.hood.take(state.x)
        if agent is None:
            return self._loss_at(shared.mean_model(x, state))
        shared.statistics.take(state)
        shared.statistics.flush()
        return self._loss_at(shared.model_of(agent, x, shared.statistics.snapshot(-1)))

    def _loss_at(self, model: Array) -> float:
        try:
            own = float(objective(self.sample).loss_sums(model)[0])
        except FAILURES:
            own = math.inf
        total = float(self.setup.hood.sum(np.array([own]))[0])
        if not math.isfinite(total):
            return math.inf
        return total / self.setup.graph.n_agents

    def _in_words(self, score: Score) -> str:
        if score.stage is Stage.FAILED:
            return "fails or falls behind"
        if score.stage is Stage.CONVERGED:
            return f"converges in {score.value:.0f}"
        if score.stage is Stage.ONLY_MEAN:
            return f"loss {score.value:.4g} of the mean model"
        if math.isnan(self.L):
            return f"loss {score.value:.4g} of the agents"
        return f"relative error {score.value:.3g}"


def error(setup: Setup, x: Agents, L: float) -> float:
    """Return the squared norm of the gradient mapping at the mean model, plus L² times the consensus error. COLLECTIVE."""
    hood = setup.hood
    agents = hood.graph.n_agents
    mean = hood.sum(x.sum(axis=0, dtype=np.float64)) / agents
    try:
        own_gradient = gradients_at(setup.problem, mean.astype(x.dtype)).sum(axis=0, dtype=np.float64)
    except FAILURES:
        own_gradient = np.full_like(mean, np.inf)
    gradient = hood.sum(own_gradient) / agents
    if (term := setup.problem.nonsmooth_term) is not None:
        gradient = term.gradient_mapping(mean[None], gradient[None], 1 / L)
    own_error = math.inf if has_failed(setup) else L**2 * np.square(x - mean).sum() / agents
    if hood.rank == 0:  # Other processors may round differently, and all ranks must decide alike.
        own_error += np.square(gradient).sum()
    return float(hood.sum(np.array([own_error]))[0])
