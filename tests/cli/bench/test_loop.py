"""The loop over agents that the bench compares with does the same work: without compression, the same iterates."""

import numpy as np
import pytest

from decentral.cli.bench.rounds import METHODS, AgentByAgent, bench_method, problem_of
from decentral.cli.bench.workload import ring
from decentral.estimators import Full, Oracle
from decentral.graph import mixing
from decentral.loop import Setup, rounds
from decentral.neighborhood import InProcess


@pytest.mark.core
@pytest.mark.parametrize("name", METHODS)
def test_the_loop_computes_what_the_method_computes(name: str) -> None:
    graph = ring(6)
    hood = InProcess(graph, mixing(graph))
    problem = problem_of(hood.agents, 7, 12)
    method, _ = bench_method(name, bits=0)
    *_, (_, ours) = rounds(Setup(method, hood, Oracle(problem, Full(), hood.agents)), 30)
    plain = AgentByAgent(method, Full(), problem)
    for _ in range(30):
        plain()
    assert np.abs(plain.x).max() > 0.01
    np.testing.assert_allclose(plain.x, ours.x, rtol=1e-9, atol=1e-11)


@pytest.mark.parametrize("name", METHODS)
def test_both_still_approach_the_optimum_with_compression(name: str) -> None:
    """‖∇F‖² falls below a tenth at each agent's iterate, unless the agents train alone. The random draws differ."""
    graph = ring(6)
    hood = InProcess(graph, mixing(graph))
    problem = problem_of(hood.agents, 7, 12)
    method, estimator = bench_method(name)
    *_, (_, ours) = rounds(Setup(method, hood, Oracle(problem, estimator, hood.agents)), 400)
    plain = AgentByAgent(method, estimator, problem)
    for _ in range(400):
        plain()
    alone = np.zeros_like(ours.x)
    oracle = Oracle(problem, Full(), hood.agents)
    memory = oracle.init(alone)
    for k in range(400):
        alone -= method.step_size * oracle(memory, alone, k)

    def worst(iterates):
        return max((problem.evaluate(x[None])[1] ** 2).sum() for x in iterates)

    assert max(worst(plain.x), worst(ours.x)) < worst(np.zeros_like(alone)) / 10 < worst(alone)
