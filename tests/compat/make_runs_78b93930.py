"""Writes tests/compat/78b93930/runs.

Run it in a folder that has only own.py, units.py, words.py and vendored/, with that commit and vendored/ on PYTHONPATH.
"""

import make_runs_1a41a84a as writer
from make_runs_1a41a84a import DILOCO, EDEN, INNER, SECONDS, TRAINING, WORDS
from make_runs_6d70ddb2 import METHODS as METHODS_OF_0_9
from make_runs_c1652cce import DECAY, DELAY

PARTS = DELAY + EDEN + "algorithm.parts = 3\n"
"""The checkpoint of round 4 is in the middle of a cycle."""
SITES = TRAINING + INNER + DELAY + 'problem.task = "own.py:sites"\n'
NETWORKS = {"recipe": WORDS + INNER + PARTS + DECAY, "diloco-parts": WORDS + DILOCO + PARTS}
METHODS = METHODS_OF_0_9 | {  # 0.10.0 gives these configurations other iterates or metrics.
    "recipe-clock": WORDS + INNER + PARTS + SECONDS,
    "diloco-parts-clock": WORDS + DILOCO + PARTS + SECONDS,
    "batch-list": SITES.replace("batch = 4", "batch = [4, 2, 6]") + SECONDS,
    "batch-proportional": SITES.replace("batch = 4", "batch = 4, proportional = true"),
}

if __name__ == "__main__":
    writer.NETWORKS = NETWORKS
    writer.METHODS = METHODS
    writer.main()
