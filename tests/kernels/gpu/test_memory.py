"""What a run on a GPU holds at once, on the host and on the device."""

import tracemalloc
import weakref
import zipfile

import numpy as np
import pytest

import decentral
from decentral.cli.rank_costs import Footprint, RankCosts, state_bytes
from decentral.kernels import columns
from decentral.neighborhood.ranks import Ranks
from decentral.runner.run_folder import RunFolder
from decentral.runner.running import attempt
from decentral.storage import final, npz
from tests.kernels.gpu import strict
from tests.support.device import COMPRESSORS, advance, arrays, both, quadratic, start

pytestmark = pytest.mark.usefixtures("cuda")
PIECE = 128


def configured(out, d=1000, **keys):
    table = {
        "out": str(out), "graph": "star:4", "rounds": 4, "dtype": "float32", "problem": {"name": "consensus", "d": d},
        "algorithm": {"name": "lt-admm-cc-inner", "step_size": 1e-3, "compressor": "identity"},
        "record": {"metrics": ["consensus"]},
    }  # fmt: skip
    return decentral.parse(table | keys)


def members(path):
    with zipfile.ZipFile(path) as archive:
        return {name: archive.read(name) for name in archive.namelist() if name != "facts.npy"}


def check_storage(ranks, folder, monkeypatch, final_models):
    """Stop and resume a run, and compare its files with those that are written from whole arrays."""
    record = {"metrics": ["consensus"], "final": final_models}
    with monkeypatch.context() as patch:
        patch.setattr(npz, "streamed", lambda array, take: take(array))
        whole = decentral.run(configured(f"{folder}/whole", device="cuda", record=record), ranks=ranks)

    copied = {"checkpoint": [], "add_models": [], "add_totals": [], "end": [], "restore": []}

    def watch(owner, name):
        function = getattr(owner, name)

        def watched(*arguments, **options):
            get, give = strict.ndarray.get, strict.Cupy.asarray
            sizes = copied[name]
            with monkeypatch.context() as patch:
                patch.setattr(strict.ndarray, "get", lambda a, **how: sizes.append(a.size) or get(a, **how))
                patch.setattr(strict.Cupy, "asarray", staticmethod(lambda a: sizes.append(a.size) or give(a)))
                return function(*arguments, **options)

        monkeypatch.setattr(owner, name, watched)

    watch(RunFolder, "checkpoint")
    watch(attempt, "add_models")
    watch(attempt, "add_totals")
    watch(RunFolder, "end")
    watch(decentral.storage.checkpoint.Checkpoint, "restore")
    monkeypatch.setattr(npz, "PIECE", PIECE)
    monkeypatch.setattr(final, "SMALL", 0)
    monkeypatch.setattr("decentral.metrics.mean_model.COLUMNS", PIECE // 8)
    monkeypatch.setattr("decentral.neighborhood.neighborhood.PIECE", PIECE)
    decentral.run(configured(folder, device="cuda", record=record, rounds=2), ranks=ranks)
    resumed = decentral.run(configured(folder, device="cuda", record=record), ranks=ranks, resume=True)
    assert max(copied["checkpoint"]) == max(copied["restore"]) == PIECE
    # The mean takes all four agents' rows, in seven ranges of up to 143 columns.
    assert (
        max(copied["add_models"] + copied["add_totals"] + copied["end"])
        == {"agents": PIECE, "mean": 4 * 143}[final_models]
    )
    if ranks.rank == 0:
        assert members(resumed.folder / "final.npz") == members(whole.folder / "final.npz")
        found, expected = ([members(path) for path in run.folder.glob("checkpoint/*")] for run in (resumed, whole))
        assert len(found) == ranks.size and all(part in expected for part in found)


@pytest.mark.parametrize("final_models", ["agents", "mean"])
def test_files_are_written_and_read_in_pieces(tmp_path, monkeypatch, final_models):
    check_storage(Ranks(), tmp_path, monkeypatch, final_models)


@pytest.mark.mpi
def test_so_are_the_parts_of_ranks(tmp_path, monkeypatch):
    monkeypatch.setattr("decentral.runner.run_folder.LARGE", 0)
    ranks = Ranks.start()
    check_storage(ranks, ranks.all_gather(str(tmp_path))[0], monkeypatch, "agents")


def test_a_run_pins_only_pieces_of_its_models(tmp_path, monkeypatch, request):
    d = 1000
    live = weakref.WeakValueDictionary()
    totals = []

    def allocate(size):
        block = strict.Pinned(size)
        live[id(block)] = block
        totals.append(sum(map(len, live.values())))
        return block

    request.getfixturevalue("cuda").namespace.cuda.alloc_pinned_memory = allocate
    monkeypatch.setattr(npz, "PIECE", PIECE)
    monkeypatch.setattr(final, "SMALL", 0)
    decentral.run(configured(tmp_path, d, device="cuda"), ranks=Ranks())
    assert max(totals) / (4 * d * 4) < 0.2


@pytest.mark.parametrize(
    "table",
    [
        {"name": "lt-admm-cc-inner", "compressor": COMPRESSORS[1]},
        {"name": "primal-dual", "compressor": COMPRESSORS[1]},
        {"name": "lt-admm-cc", "compressor": COMPRESSORS[1], "form": "E"},
        {"name": "all-reduce"},
    ],
    ids=lambda table: table["name"],
)
def test_ranges_of_columns_do_not_change_the_bits(request, monkeypatch, table):
    def state():
        run = start(table, quadratic(d=600), both(request.getfixturevalue("cuda"), table["name"])[1])
        advance(run, 2)
        return {name: array.tobytes() for name, array in arrays(run).items()}

    expected = state()
    monkeypatch.setattr(columns, "DEVICE_ENTRIES", 0)
    monkeypatch.setattr(columns, "NARROWEST", 256)
    assert state() == expected


def test_show_predicts_the_temporaries_of_a_round(tmp_path):
    d = 1 << 15
    algorithm = {"name": "lt-admm-cc-inner", "step_size": 1e-3, "compressor": "quantize:7"}
    setup = decentral.setup(configured(tmp_path, d, graph="ring:3", device="cuda", algorithm=algorithm), ranks=Ranks())
    states = decentral.rounds(setup)
    next(states)
    _, state = next(states)
    tracemalloc.start()
    next(states)
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    costs = RankCosts(
        setup.method, Footprint(4 * d, state_bytes(state), 0), setup.graph, setup.weights, np.zeros(3, int)
    )
    predicted = costs.on_gpu(setup.problem)["temporaries"]
    assert peak == pytest.approx(predicted, rel=0.25)
