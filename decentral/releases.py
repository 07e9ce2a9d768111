"""What earlier releases did otherwise than this one. Code that reads stored work asks this table, and names no release.

To change a default or a format, add a member with the last release that has the old behavior. If it changes what a
configuration means, `experiment.meanings` needs an entry too.
"""

import re
from enum import Enum


class Former(Enum):
    """A behavior that has ended, with the last release that had it."""

    FIRST_READERS = "0.1.0", "Data files had another reader, and the names of nodes were sorted as text."
    INDEX_AS_FEATURE = "0.2.0", "The index of a table was a feature, and the types of a Parquet file were ignored."
    ZERO_START = "0.3.0", "Edge variables and references began at zero, wherever the models started."
    NO_INNER_MIXING = "0.4.0", "lt-admm-cc-inner did not mix the models outside the optimizer."
    NO_FIRST_STEP = "0.5.0", "The published NIDS lacked the first step of its paper."
    BLOCK_GAINS = "0.8.0", "lt-admm-cc-inner had only a gain for each block."
    DENSE_PRECONDITIONING = "0.15.0", "Sparse samples were never preconditioned."
    LENIENT_TABLES = "0.16.0", "Totals were samples, row numbers were features, and every mark was a decimal one."
    BENCHMARK_OBJECTIVE = "0.16.0", 'All data had the objective "benchmark", and no key said so.'
    GUESSED_TOTALS = "0.17.0", "Totals in text and workbooks were guessed, and row numbers at each site."
    OBJECTIVE_BY_FORMAT = (
        "0.17.0",
        'LibSVM text, tasks split by group and published runs had the objective "benchmark".',
    )
    UNMARKED_SITE_MEANS = "0.17.0", "A mean of the sites' scores had the score's own name."
    UNCHECKED_LAST_ROW = "0.18.0", "The last row of a table was not checked for totals."
    PLAIN_COORDINATES = "0.18.0", "Published runs were not preconditioned, and own losses had the benchmark's defaults."
    FLAT_LISTING = "0.19.0", "A folder of images was listed one level deep, with hidden files."
    SHORT_TASK_NAMES = "0.19.0", "The name of a Task object did not cover some constants of its code."
    NO_DEFAULT_TARGET = "0.19.0", "A configuration with neither a length nor a target made 1,000 rounds."
    STATIC_CONTACTS = "0.20.0", "A table of edges with their times was one static graph."
    NO_NEWTON_FINISH = "0.20.0", "A default run had an absolute target, and no Newton steps finished it."
    PARTS_BY_NAME = "0.20.0", "Folders of images with the same subfolders were classes, unless one was called train."

    def __init__(self, release: str, description: str):
        self.release = release
        self.description = description

    def holds_in(self, version: str | None) -> bool:
        """Whether this version of the package had the behavior."""
        series = _series(version or "")
        return bool(series) and series <= _series(self.release)


def _series(version: str) -> tuple[int, ...]:
    """Return the major and the minor number, or () for a text that is no version."""
    found = re.match(r"(\d+)\.(\d+)\.", version)
    return tuple(map(int, found.groups())) if found else ()
