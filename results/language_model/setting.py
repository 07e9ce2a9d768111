"""The budget, the link and the seeds. The metric is the loss of the mean model on held-out text when the budget ends."""

SITES = 4
PARAMETERS = 531_968
BATCH = 4
"""Rows in one gradient of one site."""
GRADIENT_SECONDS = 0.064
BUDGET_GRADIENTS = 1000
"""The modelled time of a run's steps, as a multiple of a gradient's time."""
JOB_SECONDS = 100
"""The measured time of a whole job."""
EVALUATIONS = 4
"""How often a job evaluates and writes a checkpoint. It also evaluates the initial model."""
MEGABITS = 5
"""What a site can send in a second."""
LATENCY_MS = 40
"""One way, between any two sites."""
WARM_UP_PERCENT = 10
TUNING_SEED = 0
"""Only this seed is evaluated on the validation set, and only the others on the test set."""
SEEDS = (1, 2, 3)
