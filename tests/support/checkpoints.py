"""Find the checkpoint of a stopped run."""

from decentral.neighborhood.ranks import Ranks
from decentral.preparation import sites
from decentral.preparation.prepare import load_problem
from decentral.preparation.reading import Reading
from decentral.runner.resuming.checkpoint_choice import Choice, Request
from decentral.runner.resuming.recovery import remaining
from decentral.storage.disks import Disks


def latest(e):
    """Return the checkpoint that `run` would continue from without changes, or None."""
    run = sites.hashed(e, Ranks())
    choice = Choice(run, Disks.find(Ranks(), e.folder), Request(resume=True))
    while start := choice.propose():
        left = remaining(e, start, Ranks())
        loaded = load_problem(run, Ranks(), start, Reading.of(e, start), remaining=left, with_optimum=False)
        if choice.takes(start, loaded):
            return start
    return None
