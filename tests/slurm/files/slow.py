"""A compressor that holds a run in its rounds while the file `hold` exists. Checkpoints then take two seconds."""

import os
import signal
import time
from dataclasses import dataclass
from pathlib import Path

from decentral.compressors.base import Compressor
from decentral.runner.run_folder import RunFolder
from decentral.storage.folder import write_text

HOLD = Path("hold")
save = RunFolder.checkpoint


def slow_save(*arguments, **options):
    time.sleep(2 * HOLD.exists())
    return save(*arguments, **options)


RunFolder.checkpoint = slow_save


@dataclass(frozen=True)
class Slow(Compressor):
    name = "slow"

    def encode(self, v, key):
        if HOLD.exists() and callable(signal.getsignal(signal.SIGTERM)):  # the set-up is over
            note = Path(f"ready-{os.getpid()}")
            if not note.exists():
                write_text(note, os.uname().nodename)  # atomic, because a test may read it at any time
            time.sleep(0.5)
        return v.astype("<f4", order="C").view("u1")

    def decode(self, payload, d, dtype):
        return payload.copy().view("<f4").astype(dtype)

    def nbytes(self, d, dtype):
        return 4 * d

    def ideal_bits(self, d, dtype):
        return 32.0 * d

    def omega(self, d):
        return None

    def delta(self, d):
        return 0.99
