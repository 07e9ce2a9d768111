"""Reading the models of a run costs in proportion to its agents."""

import decentral
from decentral.storage.models import latest_models
from decentral.storage.run_record import RunRecord


def test_the_list_of_agents_is_not_made_for_each_agent(tmp_path, monkeypatch):
    keys = {"graph": "ring:40", "problem": "quadratic", "algorithm": "nids", "rounds": 2}
    outcome = decentral.run(keys | {"out": str(tmp_path)})
    record = RunRecord.of(outcome.record)
    remaining_agents = RunRecord.remaining_agents.fget
    calls = []

    def counted(self):
        calls.append(self)
        return remaining_agents(self)

    monkeypatch.setattr(RunRecord, "remaining_agents", property(counted))
    assert latest_models(outcome.folder, record).agents == list(range(40))
    assert len(calls) <= 2
