"""The refinement "+dsnot-authors" against the rule of the authors' code, written out for one row at a time."""

from typing import Any

import numpy as np
import pytest

import decentral
from decentral.torch import pruning

torch = pytest.importorskip("torch", reason="PyTorch is not installed")


def transcribed(w: Any, X: Any, pruned: int) -> tuple[Any, int]:
    """The mask of the row w after Wanda and DSnoT on X (sequences, tokens, inputs), and how often the error changed its sign."""
    term = w * X.sum(axis=1).mean(axis=0)
    variance = X.var(axis=1).mean(axis=0)
    order = np.argsort(np.abs(w) * np.sqrt((X**2).sum(axis=(0, 1)) / len(X)))
    keep = np.ones(len(w), bool)
    keep[order[:pruned]] = False
    # two queues, each taken from one end or the other by the sign of the error
    to_grow = list(np.argsort(np.where(keep, 0, term) / variance))
    to_prune = [j for j in order[pruned:] if term[j] < 0] + [j for j in order[pruned:] if term[j] > 0][::-1]
    error, changes = term[~keep].sum(), 0
    for _ in range(50):
        if abs(error) <= 0.1:
            break
        grown, gone = to_grow.pop(-1 if error > 0 else 0), to_prune.pop(-1 if error < 0 else 0)
        keep[grown], keep[gone] = True, False
        before, error = error, error + term[gone] - term[grown]
        changes += before * error < 0
    return keep, changes


def block(inputs: int, *names: str) -> Any:
    """Linear layers of these names with the same weights, side by side."""

    class Block(torch.nn.ModuleDict):  # type: ignore[name-defined]
        def forward(self, x: Any) -> Any:
            return sum(layer(x) for layer in self.values())

    model = Block({name: torch.nn.Linear(inputs, 20, dtype=torch.float64) for name in names})
    for layer in model.values():
        layer.weight.data = torch.from_numpy(np.random.default_rng(0).normal(size=(20, inputs)))
    return model


def samples(inputs: int, scale: float = 1.0) -> Any:
    draws = np.random.default_rng(1)
    X = draws.normal(size=(6, 9, inputs)) * draws.uniform(0.5, 2, inputs) + draws.normal(size=(6, 1, inputs))
    return scale * (X + draws.normal(size=inputs))


@pytest.mark.parametrize("scale", [0.02, 1.0], ids=["ends at the threshold", "ends after 50 exchanges"])
def test_the_rule_of_the_authors(scale: float) -> None:
    model, X = block(400, "attention"), samples(400, scale)
    rows = [transcribed(w, X, 240) for w in model["attention"].weight.detach().numpy()]
    masks = decentral.torch.prune(model, torch.from_numpy(X).split(4), "wanda+dsnot-authors", 0.6)
    np.testing.assert_array_equal(masks["attention"], [keep for keep, _ in rows])
    assert sum(changes for _, changes in rows) > 0


@pytest.mark.core
def test_mlp_layers_are_pruned_but_not_refined() -> None:
    plain, refined = (
        decentral.torch.prune(block(64, "attention", "mlp", "wide_out"), [torch.from_numpy(samples(64))], method)
        for method in ("ria", "ria+dsnot-authors")
    )
    assert [name for name in plain if (plain[name] != refined[name]).any()] == ["attention"]


@pytest.mark.parametrize("sparsity", [0, 0.25, 0.9])
@pytest.mark.parametrize("shape", [(6, 9, 8), (54, 8)], ids=["sequences", "vectors"])
def test_narrow_layers_keep_their_sparsity(sparsity: float, shape: tuple[int, ...]) -> None:
    """Their rows run out of candidates. One input is always zero, and one is constant."""
    X = samples(8).reshape(shape)
    X[..., 0], X[..., 1] = 0, 1
    masks = decentral.torch.prune(block(8, "out"), [torch.from_numpy(X)], "wanda+dsnot-authors", sparsity)
    assert (masks["out"].sum(1) == 8 - round(8 * sparsity)).all()


def test_our_readings_are_named() -> None:
    assert pruning.readings(["", "wanda", "ria+dsnot-authors"]) == []
    notes = pruning.readings(["wanda+dsnot", "ria+dsnot", "ria+r2-dsnot"])
    assert [note.partition(":")[0] for note in notes] == ["dsnot is reconstructed", "r2-dsnot is reconstructed"]
