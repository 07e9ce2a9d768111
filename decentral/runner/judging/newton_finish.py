"""Newton steps finish a run with `newton_finish`, if its rounds would cost far more than they do.

Default runs and the fits of the estimators share the rule `is_due`. It counts work and reads no clock, so a run ends
alike on any machine and on any number of ranks. A fit then takes the steps itself, on the rows that the user holds.
"""

import numpy as np

from decentral.autotune import prices
from decentral.errors import counted
from decentral.loop import Setup
from decentral.problems import accuracy
from decentral.runner.judging import coefficient_error
from decentral.runner.outcome import Ending, Reason
from decentral.runner.running.ledger import Ledger
from decentral.state import Array
from decentral.storage.run_record import Cause, NewtonSteps

FEW_ROUNDS = 125
"""Gossip keeps a problem whose forecast is at most this, whatever its rounds cost. That covers a true count of 100."""
OVERESTIMATE = 2.5
"""The rounds that the set-up expects are up to this multiple of the true ones."""
WARM_UP = 32
"""The measured rate of fewer rounds says little."""
MOST_STEPS = 1000
TOLERANCE = 1e-7
"""The gradient norm, relative to the unit of the scores, at which the steps first check their accuracy."""


def is_due(setup: Setup, rounds: int, rounds_left: float) -> bool:
    """Whether gossip should end after so many rounds. `rounds_left` follows from their measured rate, and may be infinite."""
    assert setup.facts is not None
    affordable = prices.beside_newton(setup, setup.facts) / prices.on_problem(setup, setup.facts).round
    forecast = max(rounds, (setup.expected or 0.0) / OVERESTIMATE)
    if rounds >= max(WARM_UP, affordable / 2):  # Until then, it is cheap to wait whether a plateau ends.
        forecast = max(forecast, rounds + rounds_left)
    return forecast > max(FEW_ROUNDS, affordable)


def finished(ledger: Ledger, ending: Ending, x: Array) -> tuple[Ending, Array]:
    """Return the ending and the models (n, d) after Newton steps from the mean of x, or those given if they fail. COLLECTIVE."""
    settings, setup = ledger.settings, ledger.setup
    if ending.cause is Cause.NO_OPTIMUM:
        return ending, x
    k = ending.round
    if coefficient_error.lacks_optimum(settings, setup, x):
        why = f"round {k}: Newton steps show that the coefficients would keep growing"
        return Ending(Reason.OUT_OF_REACH, k, why, Cause.NO_OPTIMUM), x
    pooled, mean = coefficient_error.objective_and_mean(settings, setup, x)
    start = accuracy.better_than_zero(pooled, mean.reshape(-1, pooled.coordinates.features))
    found = accuracy.minimize(pooled, start, accuracy.Goal(TOLERANCE * pooled.sums.unit, accuracy.ACCURACY, MOST_STEPS))
    if not found.error <= accuracy.ACCURACY:
        why = (
            f"round {k}: neither the rounds nor {counted(found.steps, 'Newton step')} have found accurate coefficients"
        )
        return Ending(Reason.OUT_OF_REACH, k, why, Cause.NEWTON_FAILED), x

    model = found.model.reshape(1, -1).astype(setup.hood.dtype)
    ledger.metrics.shared.forget_mean()
    ledger.has_accurate_coefficients = True
    ledger.record.newton = NewtonSteps(steps=found.steps, metrics=ledger.metrics.of_model(model))
    why = f"Newton steps finished the fit after round {k} of {setup.method.label}, with which the trace ends"
    return Ending(Reason.NEWTON_STEPS, k, why), np.repeat(model, setup.hood.n, axis=0)
