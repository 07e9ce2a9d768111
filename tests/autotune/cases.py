"""Fixed cases for the step-size search, and the rounds that a run needs in them."""

import math
import tempfile
from typing import Any

import numpy as np

import decentral
from decentral.runner import Silent

# Method, compressor, estimator, graph, data, partition, l2 or μ, and the target: of grad_norm_sq, gap = 1e-4, or none.
# The number of a case, from 0, is its seed.
CASES = """
nids             -       full    ring:8          cancer     sorted     0.01    1e-10
extra            -       full    grid:16         wine       dirichlet  0.01    1e-6
diging           -       full    ring:8          quadratic  -          0.1     -
atc-tracking     -       full    star:16         cancer     dirichlet  0.01    1e-8
lt-admm          -       full    path:6          diabetes   iid        0.01    1e-8
lt-admm-cc       8-bit   full    torus:16        cancer     sorted     0.001   1e-10
lead             8-bit   full    exponential:16  iris       sorted     0.01    -
dpdc             -       full    ring:16         synthetic  sorted     0.01    1e-10
proxskip         -       full    ring:8          wine       sorted     0.001   1e-6
exact-diffusion  -       full    complete:8      digits     dirichlet  0.01    gap
cedas            8-bit   full    torus:16        wine       sorted     0.0001  gap
cold             -       full    star:10         cancer     iid        0.1     1e-4
lead             2-bit   full    ring:8          cancer     sorted     0.01    1e-10
lt-admm-cc       2-bit   full    ring:16         quadratic  -          0.1     -
cedas            4-bit   full    torus:16        wine       dirichlet  0.01    1e-8
dpdc2            2-bit   full    path:6          synthetic  iid        0.1     1e-10
lead             rand-k  full    grid:12         iris       dirichlet  0.01    1e-8
lt-admm-cc       rand-k  full    ring:8          cancer     sorted     0.1     1e-10
cedas            rand-k  full    star:10         quadratic  -          0.1     1e-8
dpdc             rand-k  full    exponential:16  synthetic  sorted     0.1     1e-6
lead             top-k   full    ring:8          cancer     sorted     0.1     1e-8
cedas            top-k   full    complete:8      wine       iid        0.1     1e-10
beer             top-k   full    torus:16        synthetic  sorted     0.1     1e-6
lt-admm-cc       top-k   full    path:6          cancer     dirichlet  0.01    1e-6
cold             sign    full    ring:8          quadratic  -          0.1     1e-8
dpdc2            sign    full    torus:16        iris       iid        0.1     1e-6
lead             sign    full    exponential:16  cancer     dirichlet  0.01    1e-8
lt-admm-cc       sign    full    ring:8          wine       sorted     0.1     1e-8
lead             -       saga    ring:8          cancer     sorted     0.01    1e-8
lt-admm-cc       8-bit   saga    torus:16        wine       dirichlet  0.1     1e-10
nids             -       l-svrg  path:6          diabetes   iid        0.01    1e-6
atc-tracking     -       saga    ring:16         synthetic  sorted     0.1     1e-8
lt-admm          -       l-svrg  star:10         digits     iid        0.1     1e-6
proxskip         -       l-svrg  ring:32         cancer     sorted     0.1     1e-6
dpdc2            4-bit   svrg    grid:12         cancer     dirichlet  0.01    1e-6
cedas            top-k   saga    ring:8          cancer     iid        0.1     1e-6
extra            -       saga    exponential:16  digits     dirichlet  0.01    1e-6
diana            2-bit   l-svrg  ring:8          cancer     sorted     0.01    1e-8
nids             -       full    ring:64         cancer     sorted     0.01    1e-8
atc-tracking     -       full    ring:64         quadratic  -          0.1     1e-6
lt-admm-cc       8-bit   full    ring:128        quadratic  -          0.1     1e-8
lead             -       full    path:64         synthetic  sorted     0.1     1e-8
extra            -       full    ring:256        quadratic  -          0.1     1e-6
diging           -       full    path:64         cancer     iid        0.1     1e-6
exact-diffusion  -       full    path:128        synthetic  dirichlet  0.1     1e-6
lt-admm          -       full    ring:256        cancer     iid        0.1     1e-6
cedas            4-bit   full    ring:64         quadratic  -          0.1     1e-6
atc-tracking     -       full    star:128        quadratic  -          0.1     1e-6
d-psgd           -       full    ring:8          cancer     sorted     0.01    1e-4
d-psgd           -       full    torus:16        wine       dirichlet  0.01    1e-6
choco-sgd        4-bit   full    path:6          synthetic  sorted     0.01    1e-4
choco-sgd        top-k   full    ring:8          cancer     dirichlet  0.1     1e-4
choco-sgd        sign    full    torus:16        iris       iid        0.1     1e-6
d-psgd           -       saga    ring:16         cancer     sorted     0.1     1e-4
fedavg           -       full    ring:8          cancer     sorted     0.01    1e-6
fedavg           4-bit   full    ring:16         wine       dirichlet  0.01    1e-4
fedavg           8-bit   full    ring:8          iris       sorted     0.1     1e-6
scaffold         -       full    ring:32         cancer     dirichlet  0.01    1e-10
scaffnew         -       full    ring:16         wine       sorted     0.001   1e-8
diana            rand-k  full    ring:8          synthetic  sorted     0.01    1e-10
dpdc             -       full    ring:32         wine       sorted     0.001   1e-6
proxskip         -       full    ring:8          cancer     dirichlet  0.0001  1e-6
nids             -       full    ring:32         wine       dirichlet  0.001   1e-8
dpdc             -       full    ring:32         digits     dirichlet  0.0001  1e-8
diging           -       full    ring:48         quadratic  -          0.1     1e-2
diging           -       full    ring:48         quadratic  -          0.1     1e-1
diging           -       full    ring:48         quadratic  -          0.1     1e-1
dpdc             -       saga    torus:16        digits     iid        0.001   1e-6
lt-admm          -       l-svrg  torus:16        cancer     iid        0.001   1e-6
proxskip         -       saga    star:10         digits     iid        0.001   1e-6
atc-tracking     -       full    path:64         cancer     sorted     0.1     1e-6
diging           -       full    ring:128        quadratic  -          0.1     1e-6
lead             top-k   full    ring:16         cancer     sorted     0.01    1e-8
cedas            sign    full    ring:8          wine       dirichlet  0.01    1e-8
dpdc2            top-k   full    torus:16        iris       sorted     0.01    1e-8
lt-admm-cc       sign    full    star:10         cancer     sorted     0.01    1e-8
beer             sign    full    grid:12         cancer     dirichlet  0.01    1e-8
lead             2-bit   full    ring:8          digits     sorted     0.01    1e-6
cedas            top-k   full    torus:16        digits     iid        0.1     1e-6
cedas            sign    full    star:10         iris       sorted     0.001   1e-8
lead             top-k   full    complete:8      wine       iid        0.001   1e-8
cedas            sign    full    star:10         iris       iid        0.01    1e-8
cold             sign    full    star:10         synthetic  iid        0.001   1e-8
cold             sign    full    ring:8          synthetic  sorted     0.01    1e-8
beer             top-k   full    torus:16        digits     iid        0.1     1e-6
lt-admm-cc       top-k   full    torus:16        digits     sorted     0.1     1e-6
lt-admm-cc       rand-k  full    torus:16        digits     sorted     0.1     1e-6
lt-admm-cc       rand-k  full    star:10         wine       iid        0.01    1e-8
""".strip().splitlines()
COMPRESSORS = {
    "8-bit": "quantize:8",
    "4-bit": "quantize:4",
    "2-bit": "quantize:2",
    "rand-k": {"name": "rand-k", "fraction": 0.4},
    "top-k": {"name": "top-k", "fraction": 0.2},
    "sign": "scaled-sign",
}
DATA = {
    "cancer": ("logistic", {"name": "breast-cancer"}),
    "wine": ("softmax", {"name": "wine"}),
    "iris": ("softmax", {"name": "iris"}),
    "digits": ("softmax", {"name": "digits"}),
    "diabetes": ("least-squares", {"name": "diabetes"}),
    "synthetic": ("logistic", {"name": "synthetic", "features": 40, "samples": 30}),
}


def configuration(number: int) -> dict[str, Any]:
    """The tables of a case."""
    name, compressor, estimator, graph, data, split, mu, target = CASES[number].split()
    algorithm: dict[str, Any] = {"name": name}
    if compressor != "-":
        algorithm["compressor"] = COMPRESSORS[compressor]
    if estimator != "full":
        algorithm["estimator"] = {"name": estimator, "batch": 8}
    tables = {"seed": number, "algorithm": algorithm, "graph": {"topology": graph}, "rounds": 1000}
    metrics = ["grad_norm_sq", "consensus"]
    if target == "gap":
        metrics.append("gap")
    tables["record"] = {"every": 1, "metrics": metrics}
    if target != "-":
        tables["target"] = {"gap": 1e-4} if target == "gap" else {"grad_norm_sq": float(target)}
        tables["rounds"] = 10_000 if int(graph.partition(":")[2]) >= 64 else 3000
    if data == "quadratic":
        problem = {"name": "quadratic", "d": 10, "L": 1.0, "mu": float(mu), "distance": 10.0, "heterogeneity": 1.0}
        return tables | {"problem": problem}
    loss, source = DATA[data]
    partition = {"name": "dirichlet", "alpha": 0.3} if split == "dirichlet" else split
    return tables | {"problem": {"name": loss, "l2": float(mu)}, "data": source | {"split": partition}}


def rounds_to_target(number: int) -> float:
    """The rounds of all attempts of a run until its target, or inf if it misses it.

    Without a target, they count until grad_norm_sq + consensus stays below 1e-8 of its first value.
    """
    tables = configuration(number)
    with tempfile.TemporaryDirectory() as out:
        outcome = decentral.run(decentral.parse(tables | {"out": out}), watch=Silent())
        last = outcome.rounds if outcome.status == "target" else math.inf
        if "target" not in tables and outcome.status == "finished":
            error = outcome.trace["grad_norm_sq"] + outcome.trace["consensus"]
            settled = np.flatnonzero(error > 1e-8 * error[0])[-1] + 1
            last = settled if settled < len(error) else math.inf
        return float(last + sum(attempt["round"] for attempt in outcome.record["attempts"][:-1]))


def quantile(values: list[float], share: float) -> float:
    """The smallest of the values that at least this share of them does not exceed."""
    return sorted(values)[math.ceil(share * len(values)) - 1]
