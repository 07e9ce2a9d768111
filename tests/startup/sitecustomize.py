"""Prepare the Python processes that tests start. `conftest.py` puts this folder on their path.

The garbage collector takes a third of the time of `import torch`, most of it to visit the same modules again and again.
So the objects that survive a collection are exempted from later ones, until MPI is loaded. Whatever a training creates after
that is collected as usual, also at exit.

If the test has the marker `warm`, a server may run the program in the place of this process.
"""

import gc
import os
import sys


def _freeze_survivors(phase, details):
    if "mpi4py.MPI" in sys.modules:
        gc.callbacks.remove(_freeze_survivors)
    elif phase == "stop":
        gc.freeze()


def apply_variables():
    """Lower the thresholds for the fixture `low_thresholds`, and hide the packages that a tutorial has not installed."""
    if "TESTS_LOW_THRESHOLDS" in os.environ:
        import lowering

        lowering.install(os.environ["TESTS_LOW_THRESHOLDS"])
    if "TESTS_HIDDEN_MODULES" in os.environ:
        import hiding

        hiding.install(os.environ["TESTS_HIDDEN_MODULES"].split())


if "TESTS_WARM_FOLDER" in os.environ:
    import warm_client

    warm_client.hand_over()

# PyTorch's build for CUDA imports Triton, which would report the frozen objects as leaks at exit. The build for CPUs lacks it.
sys.modules["triton"] = None
gc.set_threshold(20_000)
gc.callbacks.append(_freeze_survivors)
apply_variables()
