"""The tuning constants of everything that "auto" chooses, and the prices from which a search estimates its time.

They are empirical. `python -m tests.autotune.ablation` measures the step-size search on fixed cases. See `search` for the
terms scale, field and candidate. A digit is a tenfold reduction of the error.
"""

# --- When the step-size search runs, and its budget -------------------------------------------------------------------

SEARCH_SECONDS = 0.9
"""The budget with up to `FEW_AGENTS` agents. A search should take at most a second, and `PRICES` are inexact."""
FEW_AGENTS, BUDGET_EXPONENT = 64, 0.75
"""With more agents the budget grows as this power of their number, since the run takes longer too."""
MIN_BUDGET_ROUNDS = (300, 1500)
"""The budget is raised to cover at least this many rounds: with up to `FEW_AGENTS` agents, and with more."""
MAX_AGENTS = 1024
"""The largest graph that gets a search: on larger ones the affordable rounds show too little."""
MAX_SAMPLED_ENTRIES = 20_000_000
"""The most entries of the data matrix X for a search with stochastic gradients, which runs on all of the data."""
MAX_MODEL_ENTRIES = 1 << 20
"""The most entries of all agents' models that rank 0 simulates. Beyond that, trials run on the ranks."""
SPARSE_ROW = 100
"""The number of entries that a sparse sample counts toward `MAX_SAMPLED_ENTRIES`."""
DIGITS = 10.0
"""Digits by which the error must fall if the run has no target for the average model."""
NEGLIGIBLE_VARIANCE = 0.01
"""The relative variance ω up to which a compressor does not change the rounds, so the search omits it."""
SEARCH_SHARE, CONFIRM_SHARE = (0.6, 0.75), (0.45, 0.9)
"""The shares of the remaining budget for the pattern search and for `confirm_forecast`.

The first of each pair applies on the surrogate. The second applies with stochastic gradients, where no check follows.
"""
FLOOR_SEARCH_SHARE = 0.35
"""The pattern search's share for a method with an error floor: most of the budget goes to measuring the floor."""

# --- The surrogate ----------------------------------------------------------------------------------------------------

DIRECTIONS = (64, 32, 16)
"""The surrogate's rank: d if d is at most the first value, else the second, or the third if the Hessians are too large."""
MAX_HESSIAN_ENTRIES = 70_000
"""The most entries of all the surrogate's Hessians together, so that a gradient takes microseconds."""
POWER_ITERATIONS = 7
"""The iterations that find each agent's direction of largest curvature. Krylov vectors refine it."""
LBFGS_MEMORY = 12
"""The number of curvature pairs that L-BFGS keeps."""
LBFGS_SHARE, LBFGS_GRADIENTS = 0.12, (15, 100)
"""The share of the budget for finding the optimum, and the fewest and most gradients whatever they cost."""
LBFGS_CHARGE, SURROGATE_CHARGE = 1 / 6, 1 / 3
"""The largest shares of the budget that are charged for L-BFGS and for the fit, so that some is left for the search."""
MAX_DATA_ENTRIES = 5_000_000
"""The most entries of X from which the surrogate is built. Larger data are subsampled."""
BOUND_GRADIENT_SECONDS = 1e-3
"""If the surrogate only gives a lower bound (stochastic gradients), data are subsampled until a gradient costs this."""
WIDTH, WIDE_AGENTS = 128, 10
"""The surrogate's dimension with a compressor, whose error depends on it. Up to `WIDE_AGENTS` agents get four times that."""
MAX_COLUMNS, MIN_COLUMNS = 256, 32
"""Data with more than `MAX_COLUMNS` features are projected on at least `MIN_COLUMNS` principal directions."""
SKETCH_COLUMNS = (1024, 8192)
"""The minimum and maximum number of columns into which the features of sparse data are hashed."""

# --- The score --------------------------------------------------------------------------------------------------------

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
STEADY = 0.03
"""A trial ends when successive forecasts differ by less than this share: more rounds would add nothing."""
SNAPSHOT_EPOCHS = 5
"""Epochs after which nearly every agent of L-SVRG has renewed its first snapshot."""

# --- The pattern search -----------------------------------------------------------------------------------------------

FIELDS = ("relaxation", "mixing_step", "dual_step", "penalty", "reference_step")
"""The fields that are coordinates of the search if they are "auto", the most influential first."""
CEILING_OVERSHOOT = 1.4
"""A move that exceeds a ceiling by at most this factor is clipped to it. Being below √2, it rejects moves up from a ceiling."""
FIRST_SCALE = 0.93
"""The initial scale. Doubling it stays below 2/L, the stability limit of many methods, which short trials do not reveal."""
SCALE_GAIN, FIELD_GAIN, CLEAR_GAIN = 0.99, 0.97, 0.9
"""A move is accepted if it needs less than this fraction of the best rounds.

The values are for a move of the scale, for a move of a field, and for cases in which noise could explain a small gain.
"""
UNMIXED_GAIN = 0.62
"""The same fraction for raising a field in a trial shorter than the mixing time, where an unstable mode may not show yet.

It does not apply to a target for the worst agent, whose error shows every mode of the disagreement.
"""
MIXING_TIMES = 5
"""The slowest mode of the graph shows in a trial once its rounds times the spectral gap reach this value."""
TIE = 1.1
"""A move of a field that raises the rounds by at most this factor is also tried with a larger scale, which it may stabilize."""
RELIABLE_FORECAST = 10
"""A forecast is reliable up to this multiple of the horizon. Beyond it, longer trials matter more than more candidates."""
SLOW_GAP = 1e-3
"""The spectral gap below which many scales score alike, so a far smaller one is tried too."""
REFERENCE_LIMIT = 1.25
"""The limit of λ in the update u ← u + λ C(v − u) of a reference, as a multiple of the best λ. At 2, u no longer tracks v."""

# --- Checks of the result ---------------------------------------------------------------------------------------------

LADDER = ((1.0, 1.0), (2**0.25, 1.0), (2**0.75, 0.5), (4.0, 0.0), (16.0, 0.0))
"""Fallbacks without compression: a divisor of the scale, and an exponent that takes the fields back to the formulas."""
COMPRESSED_LADDER = (1.0, 1.5, 3.0, 10.0, 100.0)
"""Fallbacks with compression: divisors of the mixing, which amplifies the compression error. The scale falls by a root of them."""
FORECAST_MISS, SURROGATE_MISS = 1.5, 1.3
"""If measured / predicted rounds exceeds these, the forecast or the surrogate was wrong, and smaller scales are tried."""
NOISE_BOUND, NOISE_MARGIN = 2.0, 1.1
"""Sampling noise dominates if it multiplies the rounds by more than `NOISE_BOUND`. If not, the scale falls by `NOISE_MARGIN`."""
STRONG_VARIANCE = 0.25
"""The typical variance ω from which compression noise can outweigh sampling noise. `eden:2` has 0.13, and `eden:1` 0.57."""
GRAPH_BOUND_GAP, GRAPH_BOUND = 0.1, 3
"""The graph limits convergence if its spectral gap is below the first, and disagreement multiplies the rounds by the second."""

# --- Restarts ---------------------------------------------------------------------------------------------------------

RESTART_FACTORS = (0.5, 0.125, 0.0)
"""Factors of the step size in successive restarts; 0 stands for the formulas, the last resort."""
STRONG_RESTARTS, STRONG_RESTART_DIVISOR = 5, 4
"""Under strong compression, the most restarts, and what each divides the mixing by. It may need a thousandth."""

# --- Long trials ------------------------------------------------------------------------------------------------------

LONG_SECONDS = 10.0
"""The most seconds of a search by long trials. Beyond that its trials get shorter, or move to the surrogate."""
LONG_TRIALS = 25
"""The rounds of the whole search, as a multiple of the horizon. Most trials end early."""
FULL_HORIZON, STABILITY_HORIZON, LEAST_HORIZON = 1000, 400, 150
"""The rounds of a trial, those if only the mixing is searched, and the fewest that show an instability."""
NOISY_ROUNDS = 300
"""The fewest rounds of a run with `sgd` whose step size is searched. Shorter runs end before the noise dominates."""
GRID_SCALES = ((1, 4), (1, 1 / 5))
"""The scales of the coarse grid, for an exact method and with `sgd`."""
GRID_MIXINGS = (1, 1 / 4, 1 / 16, 1 / 64, 1 / 256)
"""Its shares of the mixing that suits uncompressed messages."""
GRID_REFERENCES = (1, 1 / 8)
"""Its shares of the fastest reference step. A slow reference damps the oscillations that top-k causes."""
SCREENING, FINALISTS = 4, 4
"""The divisor of the horizon on the grid, and the number of its points that get a full trial."""
LONG_MOVES = (2, 2**0.5)
"""The ratios of the moves from the best point, coarse and then fine."""
LONG_GAIN = 0.93
"""A move must bring the cost below this share, since trials are noisy."""
LONG_POINTS = 40
"""The fewest evaluations in a trial that runs to its horizon."""

# --- Methods with an error floor --------------------------------------------------------------------------------------

FLOOR_MARGIN = 0.85
"""The share of the floor that a trial from the optimum is assumed to show."""
STABILITY_MARGIN = 0.85
"""The factor by which the best scale of the short trials is reduced, because it may be marginally unstable."""
NEAR_TARGET = 4
"""If the typical error is at most this multiple of the target, noise occasionally takes it below the target."""
FLOOR_TRIALS = 4
"""The most trials from the optimum; a power law interpolates between them."""
TINY_STEP = 300
"""A divisor that makes steps so small that a method follows the gradient flow."""

# --- Problems without a surrogate -------------------------------------------------------------------------------------

LEARNING_RATES = tuple(2.0**exponent for exponent in range(-12, 9))
"""The values of 1/L. The best rate is often half of one that diverges, so a coarser grid would miss it."""
FIRST_RATE = 0.5
"""The rate at which the climb begins."""
RATE_GRADIENTS = (40, 160)
"""Gradients per agent in a short and in a long trial."""
RATE_MARGIN = 0.75
"""The share of the best trial's rate that the run takes. That rate is near instability, and the run is longer."""
RATE_ROUNDS = 10
"""The fewest rounds of a trial, however many local steps a round has."""
RATE_SAMPLES = 64
"""The fewest samples per agent in a trial. A subset keeps full gradients and evaluations cheap."""
RATE_BATCHES = 8
"""The fewest minibatches that the subset holds, so that gradients are about as noisy as in the run."""
SCORED_AGENTS = (2, 6)
"""The agents whose models a trial scores, on a large and on a small problem. Each costs a pass over the subset."""
REFINING_TRIALS, REFINING_ROUNDS, REFINING_GRADIENTS = 9, 300, 1500
"""The budget of the long trials, the rounds of one, and its most gradients per agent if a round has many local steps."""
REFINING_MOVES = ((2.0, 3.0), (2**0.5, 3.0))
"""The ratios by which the step size and the other keys move, at first and then if some budget is left."""
LEARNED, FAR_BEHIND = 0.1, 0.5
"""The share by which the agents' loss must fall, and that by which it may exceed the best trial's after a third of the rounds."""

# --- compressor = "auto" ----------------------------------------------------------------------------------------------

COMPRESSOR_SECONDS, FIRST_CANDIDATE_SHARE = 1.0, 1 / 3
"""The seconds for the whole choice, and the first candidate's share of what is left after timing the rounds."""
TIMING_SECONDS, TIMING_TURNS, TIMING_WINDOW = 0.08, 3, 0.0005
"""The seconds of timing per candidate, the most passes over all candidates, and the seconds of one timing window."""
TIMED_ROUNDS = 64
"""The timing restarts a method after this many rounds: some methods shrink a scale in every round, and would fail later."""
MIN_MEASURED_ROUNDS = 4
"""Convergence is measured on the real problem only if there is time for this many rounds."""
ERROR_DIGITS, LOSS_DIGITS = (4, 6), (1, 2)
"""The minimum and maximum digits that are measured, of the error and of F. Fewer could hide a late divergence."""
COST_TIE = 0.01
"""The relative difference in cost that timing cannot resolve."""
CANDIDATE_DIVERGED, MAX_SQUARED_NORM = 100.0, 1e20
"""A compressor has diverged at this relative error times the number of agents, or at this Σ ‖x_i‖², long before an overflow."""
SYNTHETIC_WIDTH, SYNTHETIC_ROUNDS, SYNTHETIC_AGENTS, SYNTHETIC_CONDITION = 512, 120, 64, 50.0
"""The limits of the synthetic surrogate's dimension, rounds, agents and L/μ, which keep its run short."""

# --- Prices -----------------------------------------------------------------------------------------------------------

PRICES = {
    "evaluation": 150.0,  # of the error, with its forecast
    "round": 12.0,  # Python's overhead
    "state entry": 0.0055,  # per round
    "gradient": 13.0,  # per call of the oracle
    "model entry": 0.0065,  # per gradient
    "hessian entry": 0.00015,  # per gradient of the surrogate
    "rotated entry": 0.00075,  # per gradient of a surrogate in a subspace
    "sample": 0.015,  # per full gradient: the link function
    "data entry": 0.0011,  # per full gradient: the products with X
    "class entry": 0.0003,  # the same with several classes, where BLAS is faster
    "batch": 40.0,  # drawing the minibatches of all agents
    "drawn sample": 0.1,  # gathering its row
    "snapshot": 70.0,  # per round of SVRG
    "snapshot sample": 0.012,  # per round of SVRG
    "message": 19.0,  # per exchanged vector
    "mean": 40.0,  # per vector that a server averages
    "arc entry": 0.0006,  # per exchanged vector
    "kernel message": 27.0,  # quantizers, signs and top-k, which have C kernels
    "kernel entry": 0.002,  # per state entry and round with these
    "other message": 120.0,  # compressors in NumPy
    "other entry": 0.01,  # per state entry and round with these
}
"""Microseconds on one core of a 2 GHz Intel Xeon, fitted to cases like those of `decentral bench steps`. Few are slower."""
GRADIENT_OVERHEAD = 1.5e-4
"""Seconds of linear algebra around each gradient while the surrogate is built."""
