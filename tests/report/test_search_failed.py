"""A run whose step-size search found nothing says so in run.json, and `compare` repeats it."""

import decentral
from decentral.autotune import step_sizes
from decentral.report import compare
from decentral.report.notes import sentences
from decentral.report.runs import read_runs


def test_compare_says_that_the_search_found_nothing(tmp_path, monkeypatch):
    monkeypatch.setattr(step_sizes, "choose", lambda *_: None)
    target = {"grad_norm_sq": 1e-20}
    table = {"problem": "quadratic", "graph": "ring:4", "algorithm": "nids", "rounds": 5, "seed": 8123}
    outcome = decentral.run(decentral.parse(table | {"target": target, "out": str(tmp_path)}))
    assert outcome.record["search_failed"]
    assert "better ones may exist" in str(sentences(compare.table(read_runs(outcome.folder), target), target))
