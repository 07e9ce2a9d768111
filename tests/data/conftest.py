"""Data tests never touch the user's cache, and reach the index only where they are marked `download`."""

import os
from pathlib import Path

import pytest

from tests.support.publisher import site  # noqa: F401


@pytest.fixture(autouse=True, scope="module")
def cache(tmp_path_factory: pytest.TempPathFactory) -> object:
    """One temporary cache for the tests of this folder; the others have the user's."""
    with pytest.MonkeyPatch.context() as patch:
        folder = tmp_path_factory.getbasetemp() / "cache"
        folder.mkdir(exist_ok=True)
        patch.setenv("DECENTRAL_DATA", str(folder))
        yield folder


@pytest.fixture
def offline(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Path:
    """Return the only folder in which pip can find packages. The data cache is empty."""
    for name in [name for name in os.environ if name.startswith("PIP_")]:
        monkeypatch.delenv(name)
    links = tmp_path / "links"
    links.mkdir()
    monkeypatch.setenv("PIP_CONFIG_FILE", os.devnull)
    monkeypatch.setenv("PIP_NO_INDEX", "1")
    monkeypatch.setenv("PIP_FIND_LINKS", str(links))
    monkeypatch.setenv("DECENTRAL_DATA", str(tmp_path / "cache"))
    return links
