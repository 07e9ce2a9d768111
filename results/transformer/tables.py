"""The table of README.md: python results/build.py transformer"""

from __future__ import annotations

from decentral.report.runs import Run
from results.build import by, markdown, runs

METHODS = {
    "lt-admm-cc-inner": ("LT-ADMM-CC inside AdamW (ours)", "AdamW"),
    "all-reduce": ("All-reduce", "AdamW"),
    "diloco": ("DiLoCo (reconstructed)", "AdamW"),
    "lt-admm-cc": ("LT-ADMM-CC, form E (variant)", "SGD"),
    "lead": ("LEAD (variant)", "SGD"),
    "cedas": ("CEDAS (variant)", "SGD"),
    "cold": ("COLD (reconstructed)", "SGD"),
}


def setting(run: Run) -> tuple[str, ...]:
    """The method, its optimizer, its work between two exchanges, and its bits."""
    keys = run.settings
    work = f"{keys.get('algorithm.local_steps', 1)} × {keys['algorithm.estimator.batch']}"
    return *METHODS[keys["algorithm.name"]], work, str(keys.get("algorithm.compressor.bits", 32))


def megabytes(run: Run) -> float:
    """Sent by an agent in the whole run. A ring all-reduce of four agents sends 3/4 of what is counted with a server."""
    share = 0.75 if run.fact("down_bytes") else 1
    return float(share * run.along("bytes_per_agent")[-1] / 1e6)


def error(run: Run) -> str:
    if run.status != "finished":
        return run.status
    cell = f"{100 * run.column('test_error')[-1]:.1f}"
    if "test_error_worst" in run.trace:
        cell += f" (worst agent {100 * run.column('test_error_worst')[-1]:.1f})"
    return cell


def errors() -> str:
    rows = []
    for described, found in by(runs("transformer/methods.toml"), setting).items():
        cells = {run.settings.get("data.split") or run.settings["data.split.name"]: error(run) for run in found}
        rows.append([*described, f"{megabytes(found[0]):,.0f}", cells.get("iid", ""), cells.get("sorted", "")])
    header = ["method", "optimizer", "steps × batch", "bits", "MB per agent", "% wrong, shuffled", "% wrong, sorted"]
    return markdown(header, rows, text_columns=2)
