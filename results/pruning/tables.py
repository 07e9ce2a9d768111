"""The tables of README.md: python results/build.py pruning"""

import csv
from pathlib import Path

import numpy as np

from decentral.torch.pruning import prune_run, readings
from results.build import band, markdown, runs

SCORES = ("magnitude", "wanda", "ria", "symwanda")
REFINED = ("wanda+dsnot-authors", "wanda+dsnot", "ria+r2-dsnot")


def title(method: str) -> str:
    return f"`{method}`" + " (reconstructed)" * bool(readings([method]))


def smollm2() -> str:
    with Path(__file__).with_name("smollm2.csv").open(newline="") as file:
        losses = {name: np.array(values, float) for name, *values in list(csv.reader(file))[1:]}
    rows = [
        [
            name if name == "dense" else title(name), f"{np.exp(loss.mean()):.1f}",
            "" if name in ("dense", "wanda") else f"{(loss < losses['wanda']).sum()} of {len(loss)}",
        ]
        for name, loss in losses.items()
    ]  # fmt: skip
    return markdown(["method", "perplexity", "passages on which it beats `wanda`"], rows)


def gpt() -> str:
    """Prunes the models of the study, and writes them into its run folders."""
    increase: dict[tuple[str, str], list[float]] = {}
    dense = []
    for run in runs("pruning/gpt.toml"):
        for methods, sparsities in ((SCORES + REFINED, ["0.6"]), (SCORES, ["2:4"])):
            whole, *models = prune_run(run.folder, methods, sparsities)
            for model in models:
                ratio = model.metrics["test_perplexity"] / whole.metrics["test_perplexity"]
                increase.setdefault((model.method, model.sparsity), []).append(100 * (ratio - 1))
        dense.append(whole.metrics["test_perplexity"])
    rows = [
        [title(method), *(band(increase[method, s], ".1f") if (method, s) in increase else "" for s in ("0.6", "2:4"))]
        for method in SCORES + REFINED
    ]
    table = markdown(["method", "60 % sparsity", "2:4"], rows)
    return (
        f"The dense models have a perplexity of {band(dense, '.2f')}. Pruning raises it by so many percent:\n\n{table}"
    )
