"""One file per agent on several ranks: what a rank opens, what it sends, and that the result is that of one process."""

import re
from pathlib import Path

import numpy as np
import pytest

import decentral
from tests.support.mpirun import mpirun, pytestmark  # noqa: F401
from tests.support.site_files import write_sites

COMMON = """
rounds = 12
graph = "ring:5"
transport.placement = "cyclic"
data = { path = "site{agent}.csv", test = 0.2 }
"""


def test_a_rank_keeps_to_its_own_files_and_sends_no_sample(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    write_sites(5)
    for i in range(5):
        Path(f"bad{i}.csv").write_text("a,label\n1,0\n" + ",1\n" * (i == 1))
    Path("auto.toml").write_text(COMMON + 'algorithm = "nids"\ntarget.gap = 1e-4\nrecord.metrics = ["test_loss_worst"]')
    method = 'algorithm = { name = "d-psgd", step_size = 0.1, estimator = "saga" }\nproblem.precondition = false\n'
    Path("faults.toml").write_text(COMMON + method + "faults = [{ round = 3, agents = [0] }]")
    status, _, err = mpirun(2, str(Path(__file__).with_name("audited_sites.py")))
    assert status == 0, err
    ages = [line.partition(",")[0] for line in Path("pooled.csv").read_text().splitlines()[1:]]
    for rank, own in enumerate(["024", "13"]):
        assert {*re.findall(r"(?:site|bad|tables/)(\d)(?:\.csv|/)", Path(f"touched{rank}").read_text())} == {*own}
        sent = Path(f"sent{rank}").read_bytes()
        assert b"ward" in sent  # the summaries are among these bytes
        for age in ages:
            assert not any(form in sent for form in (np.float64(age).tobytes(), age.encode(), age.encode("utf-32-le")))
        assert "bad1.csv, line 3" in Path(f"error{rank}").read_text()
    for name in ("auto", "faults"):
        alone = decentral.run(decentral.load(f"{name}.toml", ["out=alone", "transport.placement=block"]))
        with np.load(Path("results", alone.folder.name, "final.npz")) as file:
            np.testing.assert_array_equal(file["x"], alone.x)
    with np.load(next(Path("results", alone.folder.name).glob("checkpoint/*.npz"))) as file:
        assert file["state.memory.table"].shape == ()
