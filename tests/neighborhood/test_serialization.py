"""No message between ranks holds a pickle, or anything else that could run code."""

import pickle
import re
import sys
from pathlib import Path

import msgspec
import numpy as np
import pytest

import decentral
from decentral.compressors import Quantize
from decentral.errors import TransportError
from decentral.host import Seat
from decentral.neighborhood import launched
from decentral.neighborhood.ranks import Ranks
from decentral.runner.outcome import Reason
from decentral.transport.serialization import Kind, decode, encode


@pytest.mark.core
@pytest.mark.parametrize(
    "value",
    [
        [None, True, -(2**63), 2**64, float("inf"), b"\xff", "größe \udc80"],
        {("layer", 1): {frozenset({2})}, 3: [(), []]},
        (Seat("host", (0, 1)), Reason.STALLED, Quantize(bits=3)),
        np.arange(6, dtype=np.float32).reshape(2, 3).T,
    ],
)
def test_values_keep_their_types(value):
    assert repr(decode(encode(value))) == repr(value)


class CreatesFile:
    def __init__(self, path):
        self.path = path

    def __reduce__(self):
        return Path.touch, (self.path,)


def test_code_is_neither_sent_nor_run(tmp_path):
    path = tmp_path / "created"
    with pytest.raises(TypeError, match="CreatesFile cannot be sent"):
        encode([CreatesFile(path)])
    np.save(tmp_path / "objects.npy", np.array([CreatesFile(path)]))
    forged = [
        [Kind.ARRAY, (tmp_path / "objects.npy").read_bytes()],
        [Kind.RECORD, "os", "mkdir", str(path)],
        [Kind.RECORD, "decentral.storage.folder", "Lock", str(path)],
        [Kind.RECORD, "this", "s"],
        [],
    ]
    for message in [pickle.dumps(CreatesFile(path)), *map(msgspec.msgpack.encode, forged)]:
        with pytest.raises(TransportError, match="cannot be read"):
            decode(message)
    assert not path.exists()
    assert "this" not in sys.modules


def test_the_source_does_not_unpickle():
    """mpi4py's calls in lower case and torch.distributed's calls on objects use pickle. `Watched` has its own allgather."""
    unpickles = re.compile(
        r"pickle\.(load|Unpickler)|from pickle|allow_pickle=True|gather_object|_object_list"
        r"|comm\.(bcast|i?recv|sendrecv|gather|scatter|(all)?reduce|alltoall|comm\.allgather)\("
    )
    files = Path(decentral.__file__).parent.rglob("*.py")
    assert [file.name for file in files if unpickles.search(file.read_text(encoding="utf-8"))] == []


@pytest.fixture
def unpickled():
    """The values that mpi4py has unpickled."""
    Ranks.start()
    from mpi4py import MPI

    values = []

    def loads(message):
        values.append(pickle.loads(message))
        return values[-1]

    MPI.pickle.__init__(pickle.dumps, loads)
    yield values
    MPI.pickle.__init__()


@pytest.mark.mpi
def test_runs_and_trainings_do_not_unpickle(unpickled, tmp_path):
    torch = pytest.importorskip("torch", reason="PyTorch is not installed")
    from mpi4py import MPI

    folder = MPI.COMM_WORLD.bcast(str(tmp_path))
    decentral.run(
        decentral.configure(graph=f"path:{launched()}", problem="quadratic", algorithm="nids", rounds=5, out=folder)
    )
    model = torch.nn.Linear(3, 2)
    optimizer = torch.optim.AdamW(model.parameters())
    with decentral.torch.join(model, optimizer) as peers:
        model(torch.full((3,), float(peers.rank))).sum().backward()
        optimizer.step()
        peers.save(f"{folder}/state")
        peers.resume(f"{folder}/state")
        peers.average()
    assert unpickled == [folder]


def test_an_array_may_be_longer_than_a_byte_string(monkeypatch):
    monkeypatch.setattr("decentral.transport.serialization.LONGEST_PIECE", 100)
    message = encode(np.arange(99))
    assert max(map(len, msgspec.msgpack.decode(message)[1:])) == 100
    np.testing.assert_array_equal(decode(message), np.arange(99))
