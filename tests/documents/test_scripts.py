"""The whole script of the page on `compress` trains on two ranks."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.documents import examples

TORCHRUN = "torch.distributed.run --standalone --local-addr 127.0.0.1 --nproc-per-node 2"


@pytest.mark.warm
def test_script_trains_on_two_ranks(tmp_path: Path) -> None:
    script = "compressed.py"
    (block,) = (block for block in examples.blocks(examples.ROOT / "docs/compress.md") if block.file == script)
    (tmp_path / script).write_text(block.code, encoding="utf-8")
    command = [sys.executable, "-m", *TORCHRUN.split(), script]
    environment = os.environ | {"OMP_NUM_THREADS": "1"}
    result = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=300)
    assert result.returncode == 0, result.stderr[-4000:]
    losses = [float(loss) for loss in re.findall(r"loss (\d\.\d{3})", result.stdout)]
    assert len(losses) == 2 and max(losses) < 0.35  # Guessing gives 0.69.
