"""The versions that setup.py allows."""

from pathlib import Path

from packaging.requirements import Requirement
from packaging.version import Version

from tests.documents.extras import ROOT, declared_requirements


def test_only_the_tested_minor_version_of_transformers_is_allowed():
    pins = Path(ROOT, "launch/support/requirements-test.txt").read_text().split()
    [tested] = [Version(pin.removeprefix("transformers==")) for pin in pins if pin.startswith("transformers==")]
    [allowed] = [one for one in map(Requirement, declared_requirements(["transformers"])) if one.name == "transformers"]
    assert tested in allowed.specifier
    assert f"{tested.major}.{tested.minor + 1}" not in allowed.specifier
