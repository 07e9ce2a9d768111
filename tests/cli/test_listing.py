"""`decentral list` gives each component its own description, within the terminal's width."""

import pytest

from decentral import algorithms
from decentral.cli.listing import ENTRIES, print_components


@pytest.mark.parametrize("kind", ENTRIES)
def test_descriptions_differ(kind: str) -> None:
    descriptions = [text for _, text in ENTRIES[kind]() if text]
    assert len(set(descriptions)) == len(descriptions) > 2


def test_the_description_of_a_method_names_it() -> None:
    entries = dict(ENTRIES["algorithms"]())
    descriptions = {name: entries[name].splitlines()[1] for name in algorithms.NAMES}
    assert len(set(descriptions.values())) == len(descriptions)
    for name, description in descriptions.items():
        assert description.startswith(algorithms.load(name).label), name


@pytest.mark.parametrize("width", [40, 80, 120])
def test_lines_fit_and_lose_nothing(
    width: int, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("COLUMNS", str(width))
    print_components(None)
    printed = capsys.readouterr().out
    assert width - 10 < max(map(len, printed.splitlines())) <= width
    expected = "".join(kind + "".join(name + text for name, text in ENTRIES[kind]()) for kind in ENTRIES)
    assert "".join(printed.split()) == "".join(expected.split())
