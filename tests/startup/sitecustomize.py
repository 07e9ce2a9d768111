"""Shorten the start and the exit of the Python processes that tests launch. `conftest.py` puts this folder on their path.

The garbage collector takes a third of the time of `import torch`, most of it to visit the same modules again and again.
So the objects that survive a collection are exempted from later ones, until MPI is loaded. Whatever a training creates after
that is collected as usual, also at exit.

If the test has the fixture `low_thresholds`, this also lowers the thresholds of each module as soon as it is imported.
"""

import gc
import os
import sys


def _freeze_survivors(phase, details):
    if "mpi4py.MPI" in sys.modules:
        gc.callbacks.remove(_freeze_survivors)
    elif phase == "stop":
        gc.freeze()


gc.set_threshold(20_000)
gc.callbacks.append(_freeze_survivors)

if "TESTS_LOW_THRESHOLDS" in os.environ:
    import lowering

    lowering.install(os.environ["TESTS_LOW_THRESHOLDS"])
