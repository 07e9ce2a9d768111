"""Write a data file for each site."""

from pathlib import Path

import numpy as np


def write_sites(agents: int = 3, suffix: str = "") -> None:
    """Each site has its own order of columns, and site 1 has one class and one ward. pooled.csv has all rows."""
    draw, pooled = np.random.default_rng(len(suffix)), ["age,ward,smoker,one,label,agent"]
    for i in range(agents):
        rows = [["age", "ward", "smoker", "one", "label"]]
        for k in range(9 + 2 * i):
            ward, label = ("x", "ill") if i == 1 else ("abc"[k % 3], ("ill", "well")[k % 2])
            rows.append([repr(draw.normal(i)), ward, str(k % 3 == 0), "0.1", label])
        Path(f"site{i}{suffix}.csv").write_text("".join(",".join(np.roll(row, i)) + "\n" for row in rows))
        pooled += [",".join([*row, str(i)]) for row in rows[1:]]
    Path(f"pooled{suffix}.csv").write_text("\n".join(pooled))
