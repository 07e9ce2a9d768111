"""Solve the README's job on graphs of 8 to 64 agents, and write graphs.csv."""

# It takes 2 minutes on one core.

import warnings

import topologies
from decentral.graph.weights import mixing
from results.local_training.measure import Case, solved, write

METHODS = ("form A", "form E", "LEAD")
GRAPHS = (
    "complete:8", "torus:4x4", "ring:8", "torus:8x8", "star:16", "ring:16", "path:16", "ring:32", "path:32", "ring:64",
    "path:64",
)  # fmt: skip


def spectral_gap(graph: str) -> float:
    return float(f"{1 - mixing(topologies.build(graph)).lambda_2:.3g}")


def main() -> None:
    warnings.simplefilter("ignore")
    rows = []
    for graph in GRAPHS:
        print(graph, flush=True)
        rows += [solved(Case("a9a", 1e-4, graph), method) | {"gap": spectral_gap(graph)} for method in METHODS]
        write("graphs.csv", rows)


if __name__ == "__main__":
    main()
