"""Gossip methods as loops over agents and arcs, in which an agent reads only its own memory and its mail.

Nothing here imports decentral.
"""

from collections import defaultdict
from dataclasses import dataclass

import numpy as np


@dataclass
class Round:
    """The weight of each arc (i, j) that exists, the agents that are awake, and the arcs that lose their message."""

    weights: dict
    awake: list
    lost: set

    def delivers(self, i, j):
        return (i, j) in self.weights and self.awake[i] and (i, j) not in self.lost


def largest_two(v):
    kept = np.argsort(-np.abs(v), kind="stable")[:2]
    sparse = np.zeros_like(v)
    sparse[kept] = v[kept]
    return sparse


class Links:
    """What a robustness study changes. By default it changes nothing."""

    def gradient(self, k, t, i, g):
        return g

    def send(self, i, v):
        return v

    def deliver(self, k, i, j, v):
        """Return what j gets for the vector v of i."""
        return v

    def combine(self, weights, differences):
        return sum(w * difference for w, difference in zip(weights, differences, strict=True))


class Late(Links):
    """`delays(k, i, j)` gives the rounds of a message, and `noise(k, i, j)` what is added to it."""

    def __init__(self, delays, noise):
        self.delays, self.noise = delays, noise
        self.under_way, self.newest = defaultdict(list), {}

    def deliver(self, k, i, j, v):
        queue = self.under_way[i, j]
        queue.append((k + self.delays(k, i, j) if (i, j) in self.newest else k, v + self.noise(k, i, j)))
        while queue and queue[0][0] <= k:
            _, self.newest[i, j] = queue.pop(0)
        return self.newest[i, j]


PLAIN = Links()


class Agent:
    """It has a least-squares loss with an intercept. `sent` and `heard` hold its references for each neighbor."""

    def __init__(self, X, y):
        X = np.column_stack((X, np.ones(len(X))))
        self.X, self.y = X, y
        self.x, self.dual = np.zeros((2, X.shape[1]))
        self.sent, self.heard, self.z = (defaultdict(lambda: np.zeros(X.shape[1])) for _ in range(3))

    def gradient(self, x):
        return self.X.T @ (self.X @ x - self.y) / len(self.y)


def gossip(name, sites, rounds, compress, step_size, mixing_step, reference_step=1.0, links=PLAIN):
    """Return the models of LEAD or a relative. An edge is used only if it delivers in both directions."""
    agents = [Agent(*site) for site in sites]
    for k, now in enumerate(rounds):
        arcs = [(i, j) for i, j in now.weights if now.delivers(i, j) and now.delivers(j, i)]
        gradients = [links.gradient(k, 0, i, agent.gradient(agent.x)) for i, agent in enumerate(agents)]
        ys = [agent.x - step_size * g - agent.dual for agent, g in zip(agents, gradients, strict=True)]
        mail = {(i, j): compress(links.send(i, ys[i]) - agents[i].sent[j]) for i, j in arcs}
        for i, agent in enumerate(agents):
            if not now.awake[i]:
                continue
            weights, differences = [], []
            for j in [j for tail, j in arcs if tail == i]:
                weights.append(now.weights[i, j])
                differences.append(agent.sent[j] + mail[i, j] - links.deliver(k, j, i, agent.heard[j] + mail[j, i]))
                agent.sent[j] += reference_step * mail[i, j]
                agent.heard[j] += reference_step * mail[j, i]
            apart = links.combine(weights, differences)
            if name == "choco-sgd":
                agent.x = ys[i] - mixing_step * apart
            else:
                agent.dual = agent.dual + mixing_step / 2 * apart
                agent.x = ys[i] - mixing_step / 2 * apart
    return np.array([agent.x for agent in agents])


def admm(
    sites, rounds, every_arc, compress, step_size, dual_step, relaxation, local_steps, reference_step=1.0, links=PLAIN
):
    """Return the models of LT-ADMM, or of form D of LT-ADMM-CC, with the penalty 1."""
    agents = [Agent(*site) for site in sites]
    for k, now in enumerate(rounds):
        for i, agent in enumerate(agents):
            if now.awake[i]:
                pull = sum(agent.x - agent.z[j] for tail, j in every_arc if tail == i)
                for t in range(local_steps):
                    agent.x = agent.x - step_size * links.gradient(k, t, i, agent.gradient(agent.x)) - dual_step * pull
        mail = {}
        for i, j in now.weights:
            if now.delivers(i, j):
                mail[i, j] = compress(links.send(i, agents[i].z[j] - 2 * agents[i].x) - agents[i].sent[j])
                agents[i].sent[j] += reference_step * mail[i, j]
        for (j, i), message in mail.items():
            agent = agents[i]
            agent.z[j] = (1 - relaxation) * agent.z[j] - relaxation * links.deliver(k, j, i, agent.heard[j] + message)
            agent.heard[j] += reference_step * message
    return np.array([agent.x for agent in agents])
