"""The budget, the link and the seeds. The metric is the loss of the mean model on held-out text when the budget ends."""

SITES = 4
PARAMETERS = 531_968
BATCH = 4
"""Rows in one gradient of one site."""
GRADIENT_SECONDS = 0.064
BUDGET_SECONDS = 1000 * GRADIENT_SECONDS
MEGABITS = 5
"""What a site can send in a second."""
LATENCY_MS = 2
WARM_UP_PERCENT = 10
TUNING_SEED = 0
"""Only this seed is evaluated on the validation set, and only the others on the test set."""
SEEDS = (1, 2, 3)
