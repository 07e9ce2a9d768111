"""A user's file, with metrics and the proximal operator of 0.3 ‖x‖₂."""

import numpy as np


def last_agent(x):
    return x[-1] @ x[-1]


def loss(x):
    return 0.0


def shrink(v, step):
    return v * max(0.0, 1 - 0.3 * step / max(np.linalg.norm(v), 1e-300))


def length(x):
    return 0.3 * np.linalg.norm(x)


def forgetful(*_):
    pass
