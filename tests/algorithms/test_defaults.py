"""Methods that do not derive from `Algorithm` get its defaults, and keep their class, results and run folder."""

from __future__ import annotations

import pickle
from dataclasses import dataclass, fields, replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import decentral
from decentral import algorithms
from decentral.algorithms.base import PLAIN, Algorithm, compressor_of, is_auto, local_steps_of, with_defaults
from decentral.algorithms.d_psgd import DPSGD
from decentral.algorithms.fed_avg import FedAvg
from decentral.testing import Case, check_algorithm
from tests.algorithms import own_methods
from tests.algorithms.own_methods import Duck

pytestmark = pytest.mark.core

DIGESTS = {"Duck": "42ec0ebb", "Child": "c2b04990", "Derived": "f8604437"}
"""As computed by the release in which no built-in method derived from `Algorithm`. They cover the file's content."""


def configured(name: str, out: Path) -> decentral.Experiment:
    method = {"name": f"{own_methods.__file__}:{name}"}
    return decentral.configure(algorithm=method, graph="ring:4", problem="quadratic", rounds=20, out=str(out))


@pytest.mark.slow
@pytest.mark.parametrize("name", algorithms.NAMES)
def test_built_in_methods_derive_from_algorithm(name: str) -> None:
    kind = algorithms.load(name)
    assert Algorithm in kind.__mro__ and with_defaults(kind) is kind and kind.name == name
    assert not {f.name for f in fields(kind)} & Algorithm.__annotations__.keys()


@pytest.mark.slow
@pytest.mark.parametrize("name", DIGESTS)
def test_a_method_from_a_file_runs_in_the_same_folder(name: str, tmp_path: Path) -> None:
    experiment = configured(name, tmp_path)
    assert experiment.digest == DIGESTS[name]
    assert decentral.run(experiment).status == "finished"


def test_the_users_class_is_not_modified() -> None:
    method = with_defaults(Duck(0.1))
    assert Duck.__bases__ == (object,) and {name for name in Algorithm.__annotations__ if hasattr(Duck, name)} == {
        "floor"
    }
    assert (method.name, method.label, method.vectors, method.common) == ("Duck", "Duck", 1, False)
    assert method.floor == Duck.floor and isinstance(method, Duck) and repr(method) == repr(Duck(0.1))
    assert method == Duck(0.1) == with_defaults(Duck(0.1)) == method != Duck(0.2) and hash(method) == hash(Duck(0.1))
    for copy in (pickle.loads(pickle.dumps(method)), replace(method), method.tuned(Case().facts())):
        assert copy == method and copy.cite == ()


@pytest.mark.parametrize("method", [Duck, Duck(), f"{own_methods.__file__}:Duck"])
def test_check_algorithm_accepts_it(method: Any) -> None:
    check_algorithm(method)


def test_a_setup_accepts_it() -> None:
    case, duck = Case(Duck), Duck(0.1)
    setup = case.setup(duck, case.alone())
    assert setup.method is duck
    *_, (_, state) = decentral.rounds(setup, 5)
    np.testing.assert_array_equal(state.x, case.run(DPSGD(0.1), case.alone(), 5).x)
    tuned = replace(setup, method=Duck(), facts=case.facts()).method
    assert tuned == Duck(0.1 / case.facts().L) and not tuned.changing


def test_a_wrapper_keeps_what_it_forwards() -> None:
    @dataclass(frozen=True, slots=True)
    class Wrapper:
        inner: Any

        def __getattr__(self, name: str) -> Any:
            return getattr(self.inner, name)

    assert with_defaults(Wrapper(FedAvg())).common and not with_defaults(Wrapper(Duck())).common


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
