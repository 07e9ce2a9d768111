"""The constants that several searches share. All others lie with their user.

They are empirical. See `space` for the terms point and scale. A digit is a tenfold reduction of the error.
"""

DIGITS = 10.0
"""Digits by which the error must fall if the run has no target for it."""
DIRECTIONS = (64, 32, 16)
"""The surrogate's rank: d if d is at most the first value, else the second, or the third if the Hessians are too large."""
POWER_ITERATIONS = 7
"""The iterations that find each agent's direction of largest curvature. Krylov vectors refine it."""
MAX_DATA_ENTRIES = 5_000_000
"""The most entries of X from which the surrogate is built. Larger data are subsampled."""
WIDTH = 128
"""The surrogate's dimension with a compressor, whose error depends on it."""
MAX_COLUMNS, MIN_COLUMNS = 256, 32
"""Data with more than `MAX_COLUMNS` features are projected on at least `MIN_COLUMNS` principal directions."""
DIVERGED = 1e4
"""A trial has diverged if its relative error reaches this value times the number of agents."""
RATE_ROUNDS = 10
"""The fewest rounds of a trial on the ranks, however many local steps a round has."""
