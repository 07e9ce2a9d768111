"""The time for which a waiting rank was itself suspended, as by a scheduler, does not count against the others."""

import pytest

pytest.importorskip("torch", reason="PyTorch is not installed")

from decentral.torch.loop.ranks.roster import LOST, Roster, Wait
from tests.torch.simulated_network import Network

TIMEOUT = 4.0


@pytest.mark.parametrize("suspension", [0.0, 100 * TIMEOUT])
def test_a_silent_rank_gets_its_timeout_after_the_waiting_rank_resumes(suspension):
    waited = []

    def script(process):
        if process.name == 1:
            return
        roster = Roster(process, lambda serving: None, timer=process, watchdog=process)
        roster.timeout = TIMEOUT
        roster.survives = True
        wait = Wait(roster)
        process.sleep(suspension)
        while not roster.holds(LOST, 1):
            wait.pause([1])
        waited.append(process.now() - suspension)

    Network(2, seed=0, latency=0.001).run(script, until=suspension + 2 * TIMEOUT)
    assert waited == [pytest.approx(TIMEOUT, rel=0.11)]  # One pause counts for up to a tenth of the timeout.
