"""The built-in metrics.

In the formulas, x_i is the model of agent i, x̄ the average of the N models, f_i the local loss, F the mean of the f_i,
F* its minimum and x* its minimizer. A nonsmooth term is added to the losses, and the gradient mapping then replaces ∇F.

total_error and energy are read from arrays of shape (n, 1) with these names in the method's state. A run of another
method warns that it lacks them. Metrics that begin with "test" use the test set and omit the regularizer.
"""

METRICS = {
    "grad_norm_sq": "‖∇F(x̄)‖², x̄ the average iterate",
    "consensus": "(1/N) Σ_i ‖x_i − x̄‖²",
    "gap": "F(x̄) − F*, for convex problems",
    "loss": "F(x̄)",
    "error_rate": "share of the training samples that x̄ misclassifies, mean over agents; for problems with classes",
    "loss_agents": "f_i(x_i), loss of each agent's own model on its own samples, mean over agents",
    "loss_worst": "max_i f_i(x_i), largest loss of an agent's own model on its own samples",
    "compression_error": "‖v − C(v)‖², summed over the vectors v that an agent has compressed in the round, mean over agents",
    "total_error": "squared norm of the error-feedback residual, summed over rounds, mean over agents; for sa-pef and ef",
    "energy": "total cost of the sent entries, of which the cheapest costs 1, mean over agents; for sa-pef and ef with cwmp",
    "test_loss": "loss of x̄ on the test set",
    "test_error": "share of the test set that x̄ misclassifies; for text, share of wrongly predicted next characters",
    "test_perplexity": "exp(test_loss)",
    "test_loss_agents": "loss of each agent's own model on the test set, mean over agents",
    "test_loss_worst": "largest loss of an agent's own model on the test set",
    "test_error_agents": "share of the test set that an agent's own model misclassifies, mean over agents",
    "test_error_worst": "largest share of the test set that an agent's own model misclassifies",
    "grad_norm_sq_worst": "max_i ‖∇F(x_i)‖² of the agents' own models; as a target, every agent must reach it",
    "gap_worst": "max_i F(x_i) − F* of the agents' own models, for convex problems",
    "distance_sq": "(1/N) Σ_i ‖x_i − x*‖², for convex problems",
}
WORST = {"grad_norm_sq": "grad_norm_sq_worst", "gap": "gap_worst"}
"""Metrics of the average model, each with its counterpart for the worst of the agents' own models."""
ERRORS = ("grad_norm_sq_worst", "gap_worst", "grad_norm_sq", "gap", "distance_sq")
"""The metrics that measure the distance from the optimum."""
VANISHING = (*ERRORS, "consensus")
"""The metrics that an exact method takes to zero."""
GRADIENTS = ("grad_norm_sq", "grad_norm_sq_worst")
"""Metrics that need ∇F."""
SCREENED = ("grad_norm_sq", "grad_norm_sq_worst", "gap", "gap_worst", "loss")
"""The targets whose first round can be found without a row in every round."""
GAPS = ("gap", "gap_worst")
"""Metrics that need F*."""
TEST_GROUPS = ("test", "test_agents", "test_worst")
"""For a task: its test loss and all its own metrics, of x̄ alone or also of the agents' models. Without a test set, its loss."""
OF_MEAN = ("grad_norm_sq", "consensus", "gap", "loss", "error_rate")
"""The metrics that need x̄, besides those on the test set."""
COMPRESSION_ERROR = "compression_error"
HELD_BY_STATE = {
    "total_error": 'only "sa-pef" and "ef" keep it. Every method has "compression_error"',
    "energy": 'only "sa-pef" and "ef" keep it, with the compressor "cwmp"',
}
"""Metrics that the state of a method holds, summed over the rounds. Each has the reason why other methods lack it."""


def tests_agents(name: str) -> bool:
    """Whether a built-in metric, or one of a task, evaluates the agents' own models on the test set."""
    return name.startswith("test_") and name.endswith(("_agents", "_worst"))


def tests_mean(name: str) -> bool:
    """Whether a built-in metric, or one of a task, evaluates x̄ on the test set."""
    return name.startswith("test_") and not tests_agents(name)
