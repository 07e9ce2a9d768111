"""Shorten the start and the exit of the Python processes that tests launch. `conftest.py` puts this folder on their path.

The garbage collector takes a third of the time of `import torch`, most of it to visit the same modules again and again.
So the objects that survive a collection are exempted from later ones, until MPI is loaded. Whatever a training creates after
that is collected as usual, also at exit.
"""

import gc
import sys


def _freeze_survivors(phase, details):
    if "mpi4py.MPI" in sys.modules:
        gc.callbacks.remove(_freeze_survivors)
    elif phase == "stop":
        gc.freeze()


gc.set_threshold(20_000)
gc.callbacks.append(_freeze_survivors)
