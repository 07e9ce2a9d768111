"""The estimate of memory: what counts once, what counts for every rank, and whose limit holds."""

from pathlib import Path

import pytest

from decentral import experiment, host
from decentral.errors import ConfigError
from decentral.experiment import memory

pytestmark = pytest.mark.core


def chosen(**data: object) -> experiment.Experiment:
    return experiment.parse(
        {"graph": {"agents": 64}, "problem": {"name": "softmax"}, "algorithm": {"name": "d-psgd"}, "data": data}
    )


def test_ranks_share_the_rows_of_the_cache() -> None:
    """70 000 x 784 numbers of 8 bytes; a set that is scaled is copied by the rank that reads it."""
    one, many = (memory.takes(chosen(name="mnist"), 64, 128, ranks)["data"] for ranks in (1, 64))
    assert one == 64 * many == 70_000 * 784 * 8
    assert memory.takes(chosen(name="mnist", scale="unit"), 64, 128, 64)["data"] == one + many


def test_the_limit_of_a_container_holds(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "cgroup").write_text("0::/box/inner\n")
    (tmp_path / "box" / "inner").mkdir(parents=True)
    (tmp_path / "box" / "inner" / "memory.max").write_text("max\n")
    (tmp_path / "box" / "memory.max").write_text("300000000\n")
    monkeypatch.setattr(host, "GROUP", tmp_path / "cgroup")
    monkeypatch.setattr(host, "LIMITS", tmp_path)
    assert memory.available_memory() == 300_000_000
    memory.check(chosen(name="mnist", scale="unit", rows=9), 64, 128, 64, 0)
    with pytest.raises(
        ConfigError, match="about 453 MB of memory for 2 ranks, most of it for the data .* this machine has 300 MB"
    ):
        memory.check(chosen(name="mnist", scale="unit"), 64, 128, 64, 2)


def test_a_method_says_what_its_state_has() -> None:
    """Form E of LT-ADMM-CC keeps no row an arc, so more edges take no more memory; form A does."""
    grown = []
    for form in "EA":
        e = experiment.parse({"problem": {"name": "quadratic"}, "algorithm": {"name": "lt-admm-cc", "form": form}})
        grown.append([memory.takes(e, 30, arcs)["state"] for arcs in (60, 870)])
    assert grown[0][0] == grown[0][1] and grown[1][0] < grown[1][1]
