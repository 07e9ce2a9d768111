"""Make the set-up of a run, as the driver does."""

from decentral.experiment.named_run import NamedRun
from decentral.neighborhood.ranks import Ranks
from decentral.preparation.prepare import complete, load_problem
from decentral.preparation.reading import Reading


def settled(e, formulas=False):
    """Return the `Settings` and the `Setup` of an experiment in this process."""
    loaded = load_problem(NamedRun(e), Ranks(), None, Reading())
    setup = complete(loaded, formulas=formulas)
    return loaded.settings(setup), setup
