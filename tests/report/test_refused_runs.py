"""A run that was refused leaves the ranking of the others as it is."""

from pathlib import Path

import numpy as np

import decentral
from decentral.report.tables.comparison import compared

X = np.random.default_rng(0).normal(size=(40, 2))
Y = X[:, 0] + X[:, 1] ** 2 > 0.5
CASES = [{"algorithm": {"name": name, "step_size": step}} for name, step in (("nids", 2.0), ("extra", 0.5))]
REFUSED = {"algorithm": {"name": "lead", "step_size": 0.1, "compressor": {"name": "top-k", "k": 99}}}


def test_a_refused_seed_leaves_the_methods_ranked(tmp_path):
    def data(seed):
        return [(X, Y), (X, Y)][seed]

    keys = {"graph": "ring:4", "data": data, "rounds": 2000, "target": {"grad_norm_sq": 1e-4}, "out": tmp_path}
    frame = decentral.run_study(keys | {"study": {"cases": CASES, "seeds": 3}}, workers=1, quiet=True)
    assert frame["reached"].sum() == 4 and len(frame) == 6
    assert compared(frame.attrs["folder"]).verdict().startswith("NIDS needs the fewest")


def test_a_refused_method_changes_no_verdict(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("rows.csv").write_text(
        "a,b,label\n" + "".join(f"{a},{b},{y:d}\n" for (a, b), y in zip(X, Y.tolist(), strict=True))
    )
    keys = {"graph": "ring:4", "data": {"path": "rows.csv"}, "rounds": 2000, "target": {"grad_norm_sq": 1e-4}}
    verdicts = []
    for cases in CASES, [*CASES, REFUSED]:
        frame = decentral.run_study(keys | {"study": {"cases": cases}}, workers=1, quiet=True)
        comparison = compared(frame.attrs["folder"])
        assert not any(row.group.where for row in comparison.rows)
        verdicts.append(comparison.verdict())
    assert frame["reached"].sum() == 2 and len(frame) == 3
    assert verdicts[0].startswith("NIDS needs the fewest") and verdicts[1] == verdicts[0]
