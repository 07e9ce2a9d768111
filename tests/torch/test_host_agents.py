"""`join(..., agent="host")`. The scenarios are in `host_scenarios.py`, here and in tests/integrations."""

import pytest

from tests.support.mpirun import mpirun, ours, pytestmark  # noqa: F401

pytest.importorskip("torch", reason="PyTorch is not installed")


@pytest.fixture(autouse=True)
def empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")


@pytest.mark.warm
def test_three_hosts_of_two_ranks():
    scenarios = [
        "one_host_is_a_plain_loop",
        "two_ranks_are_one_with_both_batches",
        "clipping_waits_for_no_other_host",
        "ddp_on_a_subgroup_divides_its_bytes",
        "mistakes",
    ]
    status, out, err = mpirun(6, "-m", "tests.torch.host_scenarios", *scenarios, seconds=500)
    assert status == 0, err
    assert out.split() == scenarios
    assert sum("each of the 6 ranks is an agent, although they are on only 3 hosts" in line for line in ours(err)) == 1


@pytest.mark.warm
def test_the_frameworks_train_and_resume_and_a_lone_save_ends_the_job():
    pytest.importorskip("transformers", reason="Transformers is not installed")
    pytest.importorskip("pytorch_lightning", reason="Lightning is not installed")
    status, _, err = mpirun(4, "-m", "tests.integrations.host_scenarios", seconds=500)
    assert "all frameworks have passed" in err, err
    assert status != 0 and "in accelerator.save_state(). All ranks must make this call" in err, err
