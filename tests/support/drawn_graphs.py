"""Drawn sites, changing graphs and failures, for comparisons with `arc_loop`. DECENTRAL_GRAPHS=COUNT draws more."""

import json
import os
from dataclasses import dataclass
from itertools import combinations

import numpy as np

import decentral
from decentral.algorithms import LEAD
from decentral.neighborhood.ranks import Ranks
from tests.support import arc_loop

ROUNDS = 14
SEEDS = range(int(os.environ.get("DECENTRAL_GRAPHS", "4")))
NETWORKS = [
    {},
    {"sleep": 0.3},
    {"loss": 0.3, "retransmit": False},
    {"loss": 0.2, "burst": 2, "sleep": 0.2, "retransmit": False},
]
TOP_TWO = {"compressor": {"name": "top-k", "k": 2}}
MIXING = {"step_size": 0.1, "mixing_step": 0.6}
ADMM = {"step_size": 0.1, "dual_step": 0.02, "relaxation": 0.6, "local_steps": 2}


class OwnRound(LEAD):
    def round(self, s, k, hood, oracle):
        return super().round(s, k, hood, oracle)


METHODS = {
    "lead": MIXING | {"reference_step": 0.7},
    "cedas": MIXING | {"reference_step": 0.7},
    "cold": MIXING,
    "choco-sgd": MIXING,
    "nids": MIXING,
    "exact-diffusion": MIXING,
    OwnRound: MIXING | {"reference_step": 0.7},
    "lt-admm": ADMM,
    "lt-admm-cc": ADMM | {"reference_step": 0.7},
}
UNCOMPRESSED = "nids", "exact-diffusion", "lt-admm"


@dataclass
class Drawn:
    """Sites of five columns, and a list of rounds whose edges form a connected graph."""

    sites: list
    edges: list
    network: dict
    seed: int
    is_static: bool = False

    @classmethod
    def complete(cls, seed):
        """Return seven sites on the static complete graph."""
        rng = np.random.default_rng(seed)
        sites = [(rng.normal(size=(6, 5)), rng.normal(size=6)) for _ in range(7)]
        return cls(sites, [[[i, j, 1 / 7] for i, j in combinations(range(7), 2)]], {}, seed, is_static=True)

    @classmethod
    def of(cls, seed):
        rng = np.random.default_rng(seed)
        agents, period = int(rng.integers(4, 9)), int(rng.integers(2, 6))
        edges = [{pair for pair in combinations(range(agents), 2) if rng.random() < 0.15} for _ in range(period)]
        for i in range(1, agents):
            edges[rng.integers(period)].add((int(rng.integers(i)), i))
        edges.insert(int(rng.integers(period)), set())
        weighted = [[[i, j, rng.uniform(0.3, 1) / agents] for i, j in sorted(pairs)] for pairs in edges]
        sites = [(rng.normal(size=(6, 5)), rng.normal(size=6)) for _ in range(agents)]
        return cls(sites, weighted, NETWORKS[seed % len(NETWORKS)], seed)

    def configured(self, name, folder, compressor, /, **keys):
        path = folder / "rounds.json"
        path.write_text(json.dumps(self.edges))
        method = {"name": name, "estimator": "full"} | METHODS[name] | ({} if name in UNCOMPRESSED else compressor)
        method |= {"form": "D"} if name == "lt-admm-cc" else {}
        problem = {"name": "least-squares", "l2": 0.0, "precondition": False}
        X, y = map(np.concatenate, zip(*self.sites, strict=True))
        data = X, y, np.repeat(np.arange(len(self.sites)), 6)
        keys |= {
            "graph": "complete:7" if self.is_static else str(path),
            "data": data,
            "network": self.network,
            "seed": self.seed,
        }
        return decentral.configure(algorithm=method, problem=problem, **{"out": str(folder)} | keys)

    def rounds(self, setup):
        """Return the listed rounds, with the failures that the run has drawn."""
        arcs = list(zip(setup.graph.tail.tolist(), setup.graph.head.tolist(), strict=True))
        rounds = []
        for k in range(ROUNDS):
            weights = {arc: w for i, j, w in self.edges[k % len(self.edges)] for arc in ((i, j), (j, i))}
            rounds.append(arc_loop.Round(weights, [True] * len(self.sites), set()))
            if self.network.keys() & {"loss", "sleep"}:
                rounds[k].awake = setup.weights.awake(self.seed, k)
                rounds[k].lost = {arcs[a] for a in np.flatnonzero(setup.weights.lost(self.seed, k))}
        return rounds

    def compare(self, name, folder, links_of=lambda setup: arc_loop.PLAIN):
        """Assert that a method has the models of the plain loop, with the links that `links_of` makes for its set-up."""
        setup = decentral.setup(self.configured(name, folder, TOP_TWO, rounds=ROUNDS), ranks=Ranks(), optimum=False)
        *_, (_, state) = decentral.rounds(setup, ROUNDS)
        rounds = self.rounds(setup)
        keys = METHODS[name] | {"links": links_of(setup)}
        compress = np.copy if name in UNCOMPRESSED else arc_loop.largest_two
        if "dual_step" in keys:
            every_arc = {arc for now in rounds for arc in now.weights}
            expected = arc_loop.admm(self.sites, rounds, every_arc, compress, **keys)
        else:
            expected = arc_loop.gossip(name, self.sites, rounds, compress, **keys)
        np.testing.assert_allclose(state.x, expected, atol=1e-12)

    def resumes_with_the_same_bits(self, name, folder, ranks):
        """Run half of the rounds in one process and the others on the ranks, and compare with one process."""

        def run(rounds, label, on, resume=False):
            e = self.configured(name, folder, {"compressor": "quantize:4"}, rounds=rounds, name=label, out=shared)
            return decentral.run(e, resume=resume, ranks=on, try_remedies=False)

        shared = ranks.share(lambda: str(folder))
        if ranks.rank == 0:
            run(ROUNDS // 2, "resumed", Ranks())
        resumed = run(ROUNDS, "resumed", ranks, resume=True)
        if ranks.rank == 0:
            straight = run(ROUNDS, "straight", Ranks())
            np.testing.assert_array_equal(resumed.x, straight.x)
            assert resumed.row["wire_bytes"] == straight.row["wire_bytes"]
            assert np.isclose(resumed.row["grad_norm_sq"], straight.row["grad_norm_sq"], rtol=1e-9, atol=0)
