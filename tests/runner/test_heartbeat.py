"""The news of one rank reaches all others at the next beat."""

import pytest

from decentral.neighborhood.ranks import Ranks
from decentral.runner.running.heartbeat import Heartbeat, News

pytestmark = [pytest.mark.core, pytest.mark.mpi]


@pytest.fixture
def heartbeat():
    heartbeat = Heartbeat(Ranks.start())
    heartbeat.pace = 0.1  # as after the first meeting
    return heartbeat


@pytest.mark.parametrize("news", [News(save=True), News(flush=True), News(signal=15)], ids=["save", "flush", "signal"])
def test_all_meet_one_beat_after_the_news_of_one(heartbeat, news):
    assert not heartbeat.must_meet(News(), anyway=False)
    own = News()
    if heartbeat.ranks.rank == 1:
        own = news
    assert not heartbeat.must_meet(own, anyway=False)
    assert heartbeat.must_meet(News(), anyway=False)


def test_all_meet_at_once_if_all_have_a_signal(heartbeat):
    assert heartbeat.must_meet(News(signal=15), anyway=False)


def test_the_pace_is_that_of_the_slowest_rank(heartbeat):
    assert not heartbeat.must_meet(News(pace=1.0 + heartbeat.ranks.rank), anyway=False)
    assert heartbeat.must_meet(News(), anyway=True)
    assert heartbeat.pace == heartbeat.ranks.size
