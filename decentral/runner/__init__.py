"""The rounds of one run, as a loop over attempts. Start reading at `driver`."""

from decentral.runner.driver import run
from decentral.runner.outcome import Outcome, Reason
from decentral.runner.progress import Silent, Watch

__all__ = ["Outcome", "Reason", "Silent", "Watch", "run"]
