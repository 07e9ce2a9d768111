"""The constants that several searches share. All others lie with their user.

They are empirical. `python -m tests.autotune.ablation` measures the step-size search on fixed cases. See `space` for the
terms point and scale. A digit is a tenfold reduction of the error.
"""

FEW_AGENTS, BUDGET_EXPONENT = 64, 0.75
"""With more agents the budget grows as this power of their number, since the run takes longer too."""
MAX_AGENTS = 1024
"""The largest graph that gets a search: on larger ones the affordable rounds show too little."""
DIGITS = 10.0
"""Digits by which the error must fall if the run has no target for the average model."""
DIRECTIONS = (64, 32, 16)
"""The surrogate's rank: d if d is at most the first value, else the second, or the third if the Hessians are too large."""
POWER_ITERATIONS = 7
"""The iterations that find each agent's direction of largest curvature. Krylov vectors refine it."""
MAX_DATA_ENTRIES = 5_000_000
"""The most entries of X from which the surrogate is built. Larger data are subsampled."""
WIDTH, WIDE_AGENTS = 128, 10
"""The surrogate's dimension with a compressor, whose error depends on it. Up to `WIDE_AGENTS` agents get four times that."""
MAX_COLUMNS, MIN_COLUMNS = 256, 32
"""Data with more than `MAX_COLUMNS` features are projected on at least `MIN_COLUMNS` principal directions."""
WARM_UP = 30
"""Rounds before which no forecast counts, because large step sizes start slowly."""
SHORT_HORIZON, LONG_HORIZON, MAX_HORIZON = 100, 400, 1600
"""The maximum rounds of a trial: at first, once the budget allows more, and if the trial can reach the target."""
HOLD = 1.5
"""A target for x̄ must hold until this multiple of the rounds, plus `WARM_UP`: x̄ may pass through the optimum."""
DIVERGED = 1e4
"""A trial has diverged if its relative error reaches this value times the number of agents."""
GROWTH = 10
"""A trial has diverged if its error grows by this factor in about its second half. See `forecast.grows`."""
FIELDS = ("relaxation", "mixing_step", "dual_step", "penalty", "reference_step")
"""The fields that are coordinates of the search if they are "auto", the most influential first."""
FIRST_SCALE = 0.93
"""The initial scale. Doubling it stays below 2/L, the stability limit of many methods, which short trials do not reveal."""
FIELD_GAIN = 0.97
"""A move wins if its cost is below this share of the best one."""
MIXING_TIMES = 5
"""The slowest mode of the graph shows in a trial once its rounds times the spectral gap reach this value."""
RELIABLE_FORECAST = 10
"""A forecast is reliable up to this multiple of the horizon. Beyond it, longer trials matter more than more candidates."""
REFERENCE_LIMIT = 1.25
"""The limit of λ in the update u ← u + λ C(v − u) of a reference, as a multiple of the best λ. At 2, u no longer tracks v."""
LONG_TRIALS = 25
"""The rounds of the whole search, as a multiple of the horizon. Most trials end early."""
STABILITY_HORIZON = 400
"""The rounds of a long trial if only the mixing is searched."""
LONG_POINTS = 40
"""The fewest evaluations in a trial that runs to its horizon."""
RATE_ROUNDS = 10
"""The fewest rounds of a trial, however many local steps a round has."""
