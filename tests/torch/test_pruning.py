"""Pruning: scores that are others in special cases, masks of the right size, and the same ones however the samples are split."""

from collections import UserDict
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import decentral
from decentral.cli import main
from decentral.errors import ConfigError
from decentral.neighborhood.ranks import Ranks
from decentral.torch import pruning
from decentral.torch.pruning import SCORES, Seen, mask

torch = pytest.importorskip("torch", reason="PyTorch is not installed")
DRAWS = np.random.default_rng(3)
W, X, Y = DRAWS.normal(size=(12, 16)), DRAWS.exponential(size=16), DRAWS.exponential(size=12)
MEAN = DRAWS.normal(size=16)
del DRAWS  # a generator that tests share would make their data depend on their order


def seen(inputs: Any = X, outputs: Any = Y) -> Seen:
    return Seen(np.broadcast_to(inputs, 16), np.broadcast_to(outputs, 12), MEAN, X**2)


def test_one_score_is_another() -> None:
    one = lambda name, of: SCORES[name](W, of)  # noqa: E731
    np.testing.assert_array_equal(one("symwanda", seen(outputs=0)), one("wanda", seen()))
    np.testing.assert_array_equal(one("symwanda", seen(inputs=0)), one("owanda", seen()))
    np.testing.assert_array_equal(one("symwanda", seen(1, 0)), one("magnitude", seen()))
    np.testing.assert_array_equal(one("ria", seen(1)), one("ri", seen()))


def test_sums_over_all_weights_are_no_sample(monkeypatch: pytest.MonkeyPatch) -> None:
    assert (SCORES["stochria"](W, seen()) != SCORES["ria"](W, seen())).any()
    monkeypatch.setattr(pruning, "SHARE", 1.0)
    np.testing.assert_array_equal(SCORES["stochria"](W, seen()), SCORES["ria"](W, seen()))


@pytest.mark.parametrize("method", SCORES)
def test_masks(method: str) -> None:
    """Each output keeps as many as asked, also in ties; the unit of the weights does not matter."""
    of = seen()
    for sparsity, kept in ((0.5, 8), (0.8, 3), ("0.25", 12)):
        assert (mask(W, of, method, sparsity).sum(axis=1) == kept).all()
        assert (mask(np.ones((12, 16)), of, method, sparsity).sum(axis=1) == kept).all()
    assert (mask(W, of, method, "2:4").reshape(-1, 4).sum(axis=1) == 2).all()
    np.testing.assert_array_equal(mask(1024 * W, of, method, 0.5), mask(W, of, method, 0.5))


@pytest.mark.core
@pytest.mark.parametrize("how", ["dsnot", "r2-dsnot"])
def test_exchanges_bring_the_mean_nearer(how: str) -> None:
    wide, totals = 20 * W, np.zeros(2)
    for mean in np.random.default_rng(0).normal(size=(20, 16)):
        before, after = (mask(wide, Seen(X, Y, mean, X**2), method, 0.5) for method in ("wanda", f"wanda+{how}"))
        np.testing.assert_array_equal(after.sum(axis=1), before.sum(axis=1))
        wrong, less = (np.abs(np.where(m, 0, wide * mean).sum(axis=1)) for m in (before, after))
        assert (less <= wrong).all()
        totals += wrong.sum(), less.sum()
    assert totals[1] < 0.9 * totals[0]


def network() -> Any:
    torch.manual_seed(0)
    return torch.nn.Sequential(torch.nn.Linear(16, 24), torch.nn.GELU(), torch.nn.Linear(24, 8))


def test_batches_do_not_matter() -> None:
    """Whatever the loader gives: tensors, or pairs with targets, of any size."""
    samples = torch.randn(60, 16, generator=torch.Generator().manual_seed(0))
    models = [network() for _ in range(3)]
    loaders: list[Any] = [[samples], [(part, None) for part in samples.split(7)], samples.split(25)]
    masks = [
        decentral.torch.prune(model, loader, "symwanda", 0.5) for model, loader in zip(models, loaders, strict=True)
    ]
    for model, found in zip(models, masks, strict=True):
        assert all((found[name] == masks[0][name]).all() for name in ("0", "2"))
        assert ((model[0].weight != 0) == found["0"]).all() and model.training
    whole = network()
    assert list(decentral.torch.prune(whole, [samples], skip=["2"])) == ["0"] and (whole[2].weight != 0).all()


@pytest.mark.mpi
def test_ranks_have_the_masks_of_all_samples() -> None:
    from mpi4py import MPI

    comm, samples = MPI.COMM_WORLD, torch.randn(60, 16, generator=torch.Generator().manual_seed(1))
    alone, together = network(), network()
    pruning.remove(alone, pruning.look(alone, [samples], pruning.Ranks()), "ria", 0.5)
    decentral.torch.prune(together, [samples[comm.rank :: comm.size]], "ria", 0.5)
    assert (together[0].weight == alone[0].weight).all() and (together[2].weight == alone[2].weight).all()


@pytest.mark.core
def test_what_is_wrong_is_said() -> None:
    samples = [torch.ones(3, 16)]
    for keys, sentence in (
        ({"method": "wand"}, 'unknown pruning method "wand".*did you mean "wanda"'),
        ({"method": "ria+dsno"}, 'unknown refinement of "ria" "dsno".*did you mean "dsnot"'),
        ({"method": "ria+dsnot", "sparsity": "2:4"}, "does not support a pattern"),
        ({"sparsity": 50}, "sparsity 50: give the fraction"),
        ({"sparsity": "2:5"}, "does not fit a layer with 16 inputs"),
        ({"skip": ["3"]}, 'unknown layer to skip "3"; known: 0, 2'),
    ):
        with pytest.raises(ConfigError, match=sentence):
            decentral.torch.prune(network(), samples, **keys)
    with pytest.raises(ConfigError, match="nothing to prune"):
        decentral.torch.prune(torch.nn.Embedding(4, 2), [torch.zeros(3, dtype=torch.int64)])


@pytest.mark.core
def test_a_run_is_pruned(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """Its own file stays; each way starts from the whole model; what is written is what was measured."""
    problem = {"name": "torch", "model": "mlp", "params": {"hidden": [16]}}
    keys: dict[str, Any] = {
        "algorithm": "d-psgd",
        "step_size": 0.5,
        "graph": "ring:3",
        "rounds": 40,
        "out": str(tmp_path),
    }
    outcome = decentral.run(decentral.configure(problem=problem, data={"name": "synthetic", "test": 0.2}, **keys))
    before = (outcome.folder / "final.npz").read_bytes()
    first = pruning.prune_run(outcome.folder, ["magnitude", "wanda"], ["0.5"])
    assert main(["prune", str(outcome.folder), "--method", "wanda", "--sparsity", "0.5,0"]) == 0
    whole, _, wanda = (one.metrics for one in first)
    assert whole["test_loss"] == pytest.approx(outcome.row["test_loss"]) != wanda["test_loss"]
    lines = [line.split()[:3] for line in capsys.readouterr().out.splitlines()]
    assert ["wanda", "0.5", f"{wanda['test_loss']:.4g}"] in lines and [
        "wanda",
        "0",
        f"{whole['test_loss']:.4g}",
    ] in lines
    with np.load(outcome.folder / "pruned-wanda-0.5.npz") as file:
        assert (file["0.weight"] == 0).mean() == pytest.approx(0.5, abs=0.11)
    assert (outcome.folder / "final.npz").read_bytes() == before


class Tokens(torch.nn.Module):
    """Its second layer gets samples and positions on one axis, as in OPT, and its head is tied."""

    def __init__(self) -> None:
        super().__init__()
        self.embedding = torch.nn.Embedding(9, 4)
        self.first, self.second, self.head = torch.nn.Linear(4, 4), torch.nn.Linear(4, 4), torch.nn.Linear(4, 9)
        self.head.weight = self.embedding.weight

    def forward(self, ids: Any, attention_mask: Any = None, use_cache: bool = True) -> Any:
        return self.head(self.second(self.first(self.embedding(ids)).flatten(0, 1)))


def test_padding_changes_no_statistic() -> None:
    torch.manual_seed(0)
    model, ids = Tokens(), torch.randint(9, (4, 5))
    is_real = torch.tensor([[1, 1, 1, 1, 1], [1, 1, 0, 0, 0], [0, 0, 1, 1, 1], [0, 0, 0, 0, 0]])
    unpadded = [{"ids": row[real == 1][None]} for row, real in zip(ids[:3], is_real, strict=False)]
    batch = UserDict(ids=ids, attention_mask=is_real, use_cache=False)  # A tokenizer's batch is such a mapping.
    right, found = (pruning.look(model, batches, Ranks()) for batches in (unpadded, [batch]))
    for name in ("first", "second"):
        for field in ("inputs", "outputs", "mean", "variance", "length"):
            np.testing.assert_allclose(getattr(found[name], field), getattr(right[name], field), rtol=1e-5)
    np.testing.assert_allclose(found["first"].within, right["first"].within, rtol=1e-5)


def test_a_tied_layer_may_be_skipped() -> None:
    batches = [{"ids": torch.arange(9)[None]}]
    assert list(pruning.prune(Tokens(), batches, skip=["head", "first"])) == ["second"]
