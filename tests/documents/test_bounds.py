"""The versions that setup.py allows."""

from pathlib import Path

from packaging.requirements import Requirement
from packaging.version import Version

from tests.documents.extras import ROOT, declared_requirements


def test_the_tested_and_all_later_versions_of_transformers_are_allowed():
    pins = Path(ROOT, "launch/support/requirements-test.txt").read_text().split()
    [tested] = [Version(pin.removeprefix("transformers==")) for pin in pins if pin.startswith("transformers==")]
    [allowed] = [one for one in map(Requirement, declared_requirements(["transformers"])) if one.name == "transformers"]
    assert tested in allowed.specifier
    assert f"{tested.major + 1}.0" in allowed.specifier
    assert f'"transformers=={tested}"' in Path(ROOT, "decentral/integrations/transformers.py").read_text()
