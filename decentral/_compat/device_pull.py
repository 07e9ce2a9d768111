"""`Device.pull`, which programs written against releases up to 0.9.0 may call."""

from __future__ import annotations

from typing import Any

import numpy as np


def pull_of_one_agent(device: Any, known: Any, gains: Any, weights: Any, dual: Any, ball: Any, *rest: Any) -> None:
    """Do what `Device.pull` did up to release 0.9.0. `ball` has half the width of x, and `dual` includes it with `admm`."""
    x, moment, carry, mu, admm = rest
    change, b = device.namespace.zeros((2, 1, len(x)), x.dtype)
    if ball is not None:
        b[0] = ball if ball.dtype == "float32" else (ball.astype("uint32") << 16).view("float32")
    before = b.copy()
    arcs = device.give(np.array([0, len(weights)])), device.give(1 + np.arange(len(weights))), weights, None
    device.inner_pull(known, gains.astype(x.dtype), *arcs, change, b, x[None], mu, admm, None, 0, len(x))
    if ball is not None:
        ball[...] = b[0] if ball.dtype == "float32" else (b[0].view("uint32") + 0x8000) >> 16
        if admm:
            change += b - before
    dual += change[0]
    if moment is not None:
        moment += carry * change[0]
