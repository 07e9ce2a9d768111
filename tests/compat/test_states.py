"""Saved training states: those of format 1 resume, none runs code, and none is deleted before the next is on disk."""

import os
import shutil
from pathlib import Path

import pytest

import decentral
from decentral.errors import ConfigError, FormatError, RunWarning
from tests.compat.archives import unpacked
from tests.support.mpirun import MPIRUN, mpirun

torch = pytest.importorskip("torch", reason="PyTorch is not installed")
HERE = Path(__file__).parent


@pytest.fixture(autouse=True)
def examples(tmp_path, monkeypatch):
    shutil.copytree(unpacked("0.1.0") / "states", tmp_path / "states")
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("name", ["default", "every", "admm", "gradients"])
def test_a_state_of_one_rank_resumes(name, capfd):
    from tests.compat.training import train

    train(name, write=False)  # it compares the end with that of the run that was not stopped
    assert ("continues with its method" in capfd.readouterr().err) == (name != "gradients")


@pytest.mark.skipif(MPIRUN is None, reason="needs mpirun")
@pytest.mark.warm
def test_states_of_two_ranks_resume():
    status, _, err = mpirun(2, str(HERE / "training.py"), "check", seconds=180)
    assert status == 0, err


class Payload:
    def __reduce__(self):
        return os.mkdir, ("code-was-run",)


class Counter:
    def __init__(self, state=None):
        self.state = state

    def state_dict(self):
        return {"state": self.state}

    def load_state_dict(self, saved):
        self.state = saved["state"]


@pytest.mark.core
def test_a_state_cannot_run_code():
    with decentral.torch.join(torch.nn.Linear(2, 2)) as peers:
        with pytest.warns(RunWarning, match="mkdir, which could run code"):
            peers.save("own", Counter(Payload()))
        with pytest.raises(ConfigError, match="is not loaded, because it holds .*mkdir"):
            peers.resume("own", Counter())
    assert not Path("code-was-run").exists()


@pytest.mark.core
def test_a_class_that_the_user_allows_is_loaded():
    with decentral.torch.join(torch.nn.Linear(2, 2)) as peers, torch.serialization.safe_globals([Counter]):
        peers.save("own", Counter(Counter(5)))
        peers.resume("own", counter := Counter())
    assert counter.state.state == 5


@pytest.mark.core
def test_damaged_and_newer_states_are_refused_and_kept():
    with decentral.torch.join(torch.nn.Linear(2, 2)) as peers:
        peers.save("own")
        (path,) = Path("own").iterdir()
        torch.save(torch.load(path) | {"format": 99}, path)
        with pytest.raises(FormatError, match="is a training state of format 99"):
            peers.resume("own")
        path.write_bytes(path.read_bytes()[:200])
        with pytest.raises(ConfigError, match="is damaged. It is kept"):
            peers.resume("own")
    assert path.exists()


@pytest.mark.core
def test_a_changed_bit_is_noticed():
    model = torch.nn.Linear(2, 2)
    with decentral.torch.join(model) as peers:
        peers.save("own")
        (path,) = Path("own").iterdir()
        content = bytearray(path.read_bytes())
        content[content.index(model.weight.detach().numpy().tobytes())] ^= 1
        path.write_bytes(content)
        with pytest.raises(ConfigError, match="is damaged"):
            peers.resume("own")


@pytest.mark.core
def test_the_old_state_is_there_until_the_new_one_is_synced(monkeypatch):
    seen, sync = [], os.fsync
    with decentral.torch.join(torch.nn.Linear(2, 2)) as peers:
        peers.save("own", done=1)
        monkeypatch.setattr(
            os, "fsync", lambda file: (sync(file), seen.append(sorted(p.name for p in Path("own").glob("*.pt"))))
        )
        peers.save("own", done=2)
    assert seen == [["0-1-0of1.pt"], ["0-1-0of1.pt", "0-2-0of1.pt"]]  # the file, then its folder
    assert os.listdir("own") == ["0-2-0of1.pt"]


@pytest.mark.core
def test_the_newest_state_is_resumed_whatever_its_ranks():
    with decentral.torch.join(torch.nn.Linear(2, 2)) as peers:
        peers.save("own", done=1)
        for rank in 0, 1:
            shutil.copy("own/0-1-0of1.pt", f"own/0-2-{rank}of2.pt")
        assert peers.resume("own") == 2
        peers.save("own", done=3)
    assert os.listdir("own") == ["0-3-0of1.pt"]
