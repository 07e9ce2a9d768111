"""Measure the private memory of four ranks for each kind of data at two sizes, and write data.csv. It needs Linux."""

# It takes 15 minutes on two cores.
# It needs an idle machine, or the sampling may miss a short peak.

import csv
import os
import re
import subprocess
import sys
import tempfile
import threading
import time
from contextlib import chdir
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
from PIL import Image
from scipy.sparse import csr_array

import decentral
from decentral.data import npz, sparse
from decentral.host import keep_freed_memory
from decentral.neighborhood.ranks import Ranks
from decentral.runner import Silent

THIS = Path(__file__).resolve()
SIDE = 16
FEATURES = 3 * SIDE**2
ROWS = (8_000, 80_000)
SOURCES: dict[str, dict[str, Any]] = {
    ".npy": {"path": "X.npy", "labels": "y.npy"},
    ".npz": {"path": "all.npz"},
    "compressed .npz": {"path": "compressed.npz"},
    "a file per agent": {"path": "site{agent}.npz"},
    "a Dataset": {"name": f"{THIS}:Items"},
    "images": {"path": "images", "size": SIDE},
    "a table": {"path": "table.csv"},
    "a table with empty cells": {"path": "gaps.csv", "missing": "fill", "scale": "standard"},
    "a table per agent": {"path": "site{agent}.csv", "scale": "standard"},
    "Parquet": {"path": "table.parquet"},
    "sparse LibSVM text": {"path": "sparse.svm", "sparse": True, "scale": "maxabs"},
    "sparse .npz": {"path": "sparse.npz"},
    "synthetic": {"name": "synthetic", "features": FEATURES},
    "fashion-mnist": {"name": "fashion-mnist", "scale": "standard"},
}


class Items:
    def __init__(self) -> None:
        self.X = np.load("X.npy", mmap_mode="r")

    def __len__(self) -> int:
        return len(self.X)

    def __getitem__(self, i: int) -> tuple[Any, int]:
        return self.X[i].copy(), i % 3


def write_sources(rows: int) -> None:
    pixels = np.random.default_rng(0).integers(0, 2, (rows, FEATURES), np.uint8)
    X = pixels.astype(np.float64)
    y = np.arange(rows) % 3
    np.save("X.npy", X)
    np.save("y.npy", y)
    np.savez("all.npz", X=X, y=y)
    np.savez_compressed("compressed.npz", X=X, y=y)
    for agent in range(4):
        np.savez(f"site{agent}.npz", X=X[agent::4], y=y[agent::4])
    write_tables(pixels, y)
    write_sparse(csr_array(X), y)
    for i, picture in enumerate(pixels.reshape(-1, SIDE, SIDE, 3)):
        Path(f"images/{y[i]}").mkdir(parents=True, exist_ok=True)
        Image.fromarray(picture).save(f"images/{y[i]}/{i}.bmp")


def write_tables(pixels: Any, y: Any) -> None:
    frame = pd.DataFrame(pixels).add_prefix("x").assign(label=y)
    frame.to_parquet("table.parquet")
    header, *lines = frame.to_csv(index=False).splitlines()
    tables = {f"site{agent}": lines[agent::4] for agent in range(4)}
    tables["table"] = lines
    tables["gaps"] = ["," * FEATURES + "0", *lines[1:]]
    for name, rows in tables.items():
        Path(f"{name}.csv").write_text("\n".join([header, *rows]))


def write_sparse(X: Any, y: Any) -> None:
    np.savez("sparse.npz", y=y, **npz.arrays_of(X))  # type: ignore[arg-type]
    with Path("sparse.svm").open("w") as file:
        for label, columns in zip(y, np.split(X.indices, X.indptr[1:-1]), strict=True):
            print(label, " ".join(f"{column}:1" for column in columns.tolist()), file=file)


def data_table(source: str) -> dict[str, Any]:
    rows = len(np.load("y.npy"))
    sizes = {"synthetic": {"samples": rows // 4}, "fashion-mnist": {"rows": 3 * rows // 4}}
    return SOURCES[source] | sizes.get(source, {})


def private_bytes() -> int:
    return 1024 * int(re.findall(r"RssAnon:\s*(\d+)", Path("/proc/self/status").read_text())[0])


def on_rank(source: str) -> None:
    """Train softmax regression with the default search for step sizes, and write a row of data.csv."""
    peak = 0

    def watch() -> None:
        nonlocal peak
        while True:
            peak = max(peak, private_bytes())
            time.sleep(0.005)

    threading.Thread(target=watch, daemon=True).start()
    keep_freed_memory()  # as `decentral run` does
    keys = {"graph": "ring:4", "problem": "softmax", "algorithm": "lt-admm-cc", "rounds": 2}
    other = {"record": {"metrics": ["grad_norm_sq"]}, "transport": {"timeout": 600}}
    e = decentral.parse({**keys, **other, "data": data_table(source)})
    decentral.run(e, watch=Silent())
    ranks = Ranks.start()
    peaks = ranks.all_gather(peak)
    if ranks.rank == 0:
        Path("result.txt").write_text(f"{share_bytes(source)} {max(peaks[1:])} {peaks[0]} {private_bytes()}")


def share_bytes(source: str) -> int:
    if source == "fashion-mnist":
        return int(8 * 28**2 * data_table(source)["rows"] // 4)
    X = np.load("X.npy", mmap_mode="r")
    return int(sparse.ENTRY * np.count_nonzero(X) if source.startswith("sparse") else X.nbytes) // 4


def main() -> None:
    table: list[list[Any]] = [["source", "share_bytes", "peak_of_others", "peak_of_rank_0", "end_of_rank_0"]]
    for rows in ROWS:
        with tempfile.TemporaryDirectory() as folder, chdir(folder):
            write_sources(rows)
            for source in SOURCES:
                subprocess.run([sys.executable, "-m", "decentral", "launch", "-n", "4", THIS, source], check=True)
                table.append([source, *Path("result.txt").read_text().split()])
                print(*table[-1], sep=", ", flush=True)
    with THIS.with_name("data.csv").open("w") as file:
        csv.writer(file, lineterminator="\n").writerows(table)


if __name__ == "__main__":
    if "RANK" in os.environ:
        on_rank(sys.argv[1])
    else:
        main()
