"""Writes tests/compat/cedcbcec/runs.

Run it in a folder that has only own.py, units.py, words.py and vendored/, with that commit and vendored/ on PYTHONPATH.
"""

import make_runs_1a41a84a as writer
from make_runs_1a41a84a import DILOCO, EDEN, INNER, SECONDS, TRAINING, WORDS
from make_runs_c1652cce import CONVEX, DECAY, IRIS
from make_runs_f23449f2 import ROUNDS, TASK

LATE_PARTS = EDEN + "algorithm.parts = 3\nalgorithm.delay = 2\n"
"""The checkpoint of round 4 is in the middle of a cycle, and holds two messages that are not yet applied."""
MEAN = INNER + 'algorithm.exchange = "mean"\n'
CLASSES = CONVEX.replace('split = "sorted"', 'split = { name = "classes", k = 2 }')
TOP_K = 'algorithm = { name = "lead", compressor = "top-k:5" }\n'


def on_complete_graph(text):
    return text.replace("path:3", "complete:3")


NETWORKS = {
    "mean": on_complete_graph(WORDS) + MEAN + LATE_PARTS + DECAY + "algorithm.outer_momentum = 0.5\n",
    "best": on_complete_graph(TRAINING) + TASK + MEAN + EDEN + 'record.best = "test_confidence"\n',
}
METHODS = {
    "mean-clock": on_complete_graph(WORDS) + MEAN + LATE_PARTS + SECONDS,
    "late-parts": WORDS + INNER + LATE_PARTS + SECONDS,
    "late-diloco": WORDS + DILOCO + LATE_PARTS + SECONDS,
    "alone": CLASSES + 'algorithm.name = "no-communication"\n',
    "top-k-auto": ROUNDS + IRIS + TOP_K,
}
BY_GRAPH = CONVEX + 'algorithm.name = "lead"\n[study]\nvary.graph.topology = ["path:3", "complete:3"]\n'

if __name__ == "__main__":
    writer.NETWORKS = NETWORKS
    writer.METHODS = METHODS
    writer.REST["study"] = BY_GRAPH
    writer.main()
