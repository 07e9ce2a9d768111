"""The budget, the link and the seeds. The metric is the loss of the mean model on held-out text when the budget ends."""

SITES = 4
PARAMETERS = 531_968
BATCH = 4
"""Rows in one gradient of one site."""
GRADIENT_SECONDS = 0.064
BUDGET_SECONDS = 1000 * GRADIENT_SECONDS
"""The modelled time of a run's steps."""
JOB_SECONDS = 100
"""The measured time of a whole job."""
EVALUATIONS = 4
"""How often a job evaluates and writes a checkpoint. It also evaluates the initial model."""
MEGABITS = 5
"""What a site can send in a second."""
LATENCY_MS = 2
SLOWDOWN = 4
"""In the case with a slow site, a row takes so many times as long at the first site."""
WARM_UP_PERCENT = 10
TUNING_SEED = 0
"""Only this seed is evaluated on the validation set, and only the others on the test set."""
SEEDS = (1, 2, 3)
