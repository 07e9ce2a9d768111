"""What the tests of problem.precondition on dense and on sparse tables share."""

import dataclasses

import numpy as np

from decentral.problems.coordinates import Coordinates

FLAGSHIP = {"name": "lt-admm-cc", "estimator": "saga", "compressor": "quantize:8"}


def assert_same_coefficients(got, right, features, tolerance=1e-5):
    sizes = np.maximum(features.std(axis=0), 0.1)
    assert np.linalg.norm((got - right) * sizes) < tolerance * np.linalg.norm(right * sizes)


def with_other_signs(monkeypatch):
    """Another processor may give eigenvectors with other signs."""
    original = Coordinates.of

    def flipped(*arguments):
        found = original(*arguments)
        return dataclasses.replace(found, basis=-found.basis, inverse=-found.inverse)

    monkeypatch.setattr(Coordinates, "of", flipped)
