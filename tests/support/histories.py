"""The settings of the generated histories of a run."""

import os

import numpy as np
from hypothesis import HealthCheck, settings

from tests.all_cases import repetitions

COUNT, SEED = map(int, os.environ.get("DECENTRAL_HISTORIES", f"{repetitions(8, 12)}:0").split(":"))
SETTINGS = settings(database=None, deadline=None, suppress_health_check=list(HealthCheck))


def arrays(folder, name):
    if not (folder / name).exists():
        return {}
    with np.load(folder / name) as file:
        return dict(file)
