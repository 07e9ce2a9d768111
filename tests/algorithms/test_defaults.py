"""Methods derive from `Algorithm`, and keep their run folders."""

import pickle
from dataclasses import fields
from pathlib import Path

import numpy as np
import pytest

import decentral
from decentral import algorithms
from decentral.algorithms.base import PLAIN, Algorithm, compressor_of, is_auto, local_steps_of, with_defaults
from decentral.algorithms.d_psgd import DPSGD
from decentral.errors import ConfigError
from decentral.testing import Case, check_algorithm
from tests.algorithms import own_methods
from tests.algorithms.own_methods import Duck

pytestmark = pytest.mark.core

DIGESTS = {"Child": "c2b04990"}
"""As computed by the release in which no built-in method derived from `Algorithm`. They cover the file's content."""


def configured(name: str, out: Path) -> decentral.Experiment:
    method = {"name": f"{own_methods.__file__}:{name}"}
    return decentral.configure(algorithm=method, graph="ring:4", problem="quadratic", rounds=20, out=str(out))


@pytest.mark.slow
@pytest.mark.parametrize("name", algorithms.NAMES)
def test_built_in_methods_derive_from_algorithm(name: str) -> None:
    kind = algorithms.load(name)
    assert Algorithm in kind.__mro__ and kind.name == name
    assert not {f.name for f in fields(kind)} & Algorithm.__annotations__.keys()


@pytest.mark.slow
@pytest.mark.parametrize("name", DIGESTS)
def test_a_method_from_a_file_runs_in_the_same_folder(name: str, tmp_path: Path) -> None:
    experiment = configured(name, tmp_path)
    assert experiment.digest == DIGESTS[name]
    assert decentral.run(experiment).status == "finished"


def test_a_class_without_the_base_is_refused_everywhere(tmp_path: Path) -> None:
    case = Case()
    for use in (
        lambda: decentral.run(configured("Duck", tmp_path)),
        lambda: decentral.run(configured("Derived", tmp_path)),  # Its `tuned` returns a Duck.
        lambda: check_algorithm(Duck),
        lambda: decentral.Setup(Duck(0.1), case.alone(), None),
    ):
        with pytest.raises(ConfigError, match="Duck does not derive from decentral.algorithms.Algorithm"):
            use()


def test_its_pickle_of_an_earlier_release_opens() -> None:
    class Stored:
        def __reduce__(self):
            return with_defaults, (Duck(0.1),)

    assert pickle.loads(pickle.dumps(Stored())) == Duck(0.1)


def test_optional_fields() -> None:
    plain, full = DPSGD(), algorithms.build({"name": "fedavg", "local_steps": 3, "compressor": {"name": "scaled-sign"}})
    assert not any(hasattr(plain, name) for name in ("compressor", "local_steps", "clients"))
    assert compressor_of(plain) is PLAIN and compressor_of(full).name == "scaled-sign"
    assert (local_steps_of(plain), local_steps_of(full)) == (1, 3)
    assert is_auto(plain, "step_size") and not is_auto(plain, "decay") and not is_auto(plain, "mixing_step")


def test_d_psgd_averages_on_matrices_whose_mean_has_an_eigenvalue_below_minus_one(tmp_path):
    laplacian = 2 * np.eye(6) - np.roll(np.eye(6), 1, 0) - np.roll(np.eye(6), -1, 0)
    matrices = [np.eye(6) - laplacian / value for value in (4, 3, 1)]
    x0 = np.arange(6.0)[:, None] ** 2
    job = {"graph": matrices, "problem": {"name": "consensus", "d": 1}, "x0": x0, "rounds": 3, "out": tmp_path}
    outcome = decentral.run(decentral.configure(algorithm="d-psgd", **job))
    assert np.allclose(outcome.x, x0.mean(), rtol=0, atol=1e-9)
