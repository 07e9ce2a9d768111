import pytest


@pytest.fixture
def small_buckets(monkeypatch):
    """A small model has many pieces and buckets, as a large one has."""
    pytest.importorskip("torch", reason="PyTorch is not installed")
    monkeypatch.setattr("decentral.torch.loop.model.parameters.PIECE", 256)
    monkeypatch.setattr("decentral.torch.loop.engines.gossip_buckets.BUCKET", 256)
    monkeypatch.setattr("decentral.torch.loop.pairs.buckets.BUCKET", 256)


@pytest.fixture
def shared(tmp_path):
    """A folder that all ranks have."""
    from mpi4py import MPI

    return type(tmp_path)(MPI.COMM_WORLD.bcast(str(tmp_path)))
