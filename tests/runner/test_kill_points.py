"""After a kill at any write, rename or deletion, a resumed run has the uninterrupted result and repeats no stored work."""

from pathlib import Path

import pytest

import decentral
from decentral.autotune import search
from decentral.autotune.candidate import Candidate
from decentral.metrics import snapshots
from decentral.neighborhood.ranks import Ranks
from decentral.preparation import cache
from decentral.runner import run_folder
from tests.runner.kill_points import check_resume, copies_before_each_change, without_repeats

NIDS = {"name": "nids", "step_size": 0.5}
NOISY = {"name": "d-psgd", "step_size": 0.6, "estimator": {"name": "sgd", "batch": 1}}
ENDINGS = {
    "finishes": ("finished", {"rounds": 12}),
    "reaches its target in a batch of rows": ("target", {"target": {"gap": 1e-4}, "record.checkpoint": 7}),
    "reaches its target row by row": ("target", {"target": {"gap": 1e-4}}),
    "stops early": ("finished", {"algorithm": NOISY, "record.best": "gap", "record.early_stopping": 8}),
    "restarts": ("finished", {"algorithm": {"name": "nids"}, "rounds": 14, "record.metrics": ["grad_norm_sq"]}),
    "is extended": ("finished", {"rounds": 17, "record.best": "gap"}),
}


def kill_everywhere(ending, folder, ranks, monkeypatch):
    status, keys = ENDINGS[ending]
    problem = {"name": "quadratic", "d": 3, "mu": 0.3, "L": 1.0, "noise": 0.5, "samples": 4}
    table = {"graph": f"star:{max(ranks.size, 4)}", "problem": problem, "algorithm": NIDS, "out": str(folder / "out")}
    e = decentral.parse(table | {"rounds": 200, "record": {"checkpoint": 5}}, list(keys.items()))
    monkeypatch.setattr(cache, "_last", cache.Cache())
    if ending == "reaches its target row by row":
        monkeypatch.setattr(snapshots, "MOST", 1)
    if ending == "restarts":
        monkeypatch.setattr(search, "search", lambda *_: Candidate({"step_size": 8.0}, 20.0, None))
    if ending == "is extended":
        decentral.run(decentral.parse(e.table() | {"rounds": 8}), ranks=ranks)

    with copies_before_each_change(folder / "out", folder) as copies:
        expected = decentral.run(e, resume=True, ranks=ranks, try_remedies=False)
    copies = [copy for own in ranks.all_gather(list(map(str, copies))) for copy in own]
    assert expected.status == status and 5 < expected.rounds < 200 and len(copies) > 20
    if ranks.rank == 0:
        assert (len(expected.record["attempts"]) > 1) == (ending == "restarts")
        last = max(int(path.stem.removeprefix("round-")) for path in expected.folder.glob("checkpoint/*.npz"))
        assert (last > expected.rounds) == (ending == "reaches its target in a batch of rows")
    distinct = ranks.share(lambda: {"copies": without_repeats(copies)})["copies"]
    for copy in reversed(distinct):
        check_resume(copy, e, expected, ranks)


@pytest.mark.parametrize("ending", ENDINGS)
def test_in_one_process(ending, tmp_path, monkeypatch):
    kill_everywhere(ending, tmp_path, Ranks(), monkeypatch)


@pytest.mark.mpi
@pytest.mark.time_limit(300)
@pytest.mark.parametrize("ending", ENDINGS)
def test_with_checkpoints_in_parts(ending, tmp_path, monkeypatch):
    ranks = Ranks.start()
    monkeypatch.setattr(run_folder, "LARGE", 0)
    kill_everywhere(ending, Path(ranks.share(lambda: {"folder": str(tmp_path)})["folder"]), ranks, monkeypatch)
