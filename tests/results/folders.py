"""The committed folders under results/, as opposed to those that studies write there."""

from pathlib import Path

ROOT = Path(__file__).parents[2]
RESULTS = ROOT / "results"
FOLDERS = sorted({RESULTS / readme.relative_to(RESULTS).parts[0] for readme in RESULTS.glob("*/**/README.md")})


def read(path: Path) -> str:
    return path.read_text(encoding="utf-8")
