"""The warning about a slow all-reduce."""

import pytest

from decentral.neighborhood.ranks import Ranks


@pytest.mark.core
@pytest.mark.parametrize(("hosts", "warns"), [(["a", "a"], True), (["a", "b"], False)])
def test_the_latency_between_hosts_is_not_blamed_on_busy_cores(hosts, warns, monkeypatch):
    monkeypatch.setattr(Ranks, "all_reduce_seconds", lambda _: 0.2)
    monkeypatch.setattr(Ranks, "hosts", lambda _: hosts)
    assert ("fewer ranks" in Ranks().trouble()) == warns
