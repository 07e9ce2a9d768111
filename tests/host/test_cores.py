"""The cores of a rank: those that it may run on, and no more than what its control group grants."""

from pathlib import Path
from types import SimpleNamespace

import pytest

from decentral import host
from decentral.neighborhood import ranks

pytestmark = pytest.mark.core


@pytest.fixture
def group(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """Puts this process into a group, with files of limits beside it."""
    monkeypatch.setattr(host, "GROUP", tmp_path / "cgroup")
    monkeypatch.setattr(host, "LIMITS", tmp_path / "fs")
    monkeypatch.setattr(host, "own_cores", lambda: set(range(8)))

    def put(line: str, **limits: str) -> None:
        (tmp_path / "cgroup").write_text(f"4:memory:/elsewhere\n{line}\n")
        for name, text in limits.items():
            file = tmp_path / "fs" / name.replace("__", "/").replace("_max", ".max").replace("cfs_", "cpu.cfs_")
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_text(text)

    return put


@pytest.mark.parametrize(
    ("line", "limits", "quota", "share"),
    [
        ("0::/", {"cpu_max": "250000 100000"}, 2.5, 2),  # a container that sees its own group as the root
        ("0::/a/b", {"a__cpu_max": "300000 100000", "a__b__cpu_max": "max 100000"}, 3.0, 3),
        ("0::/a/b", {"a__cpu_max": "300000 100000", "a__b__cpu_max": "50000 100000"}, 0.5, 1),
        ("0::/a", {"a__cpu_max": "max 100000"}, float("inf"), 8),
        ("0::/a", {"a__cpu_max": "9900000 100000"}, 99.0, 8),
        ("2:cpu,cpuacct:/a", {"cpu__a__cfs_quota_us": "400000\n", "cpu__a__cfs_period_us": "100000\n"}, 4.0, 4),
        ("2:cpu:/a", {"cpu__a__cfs_quota_us": "-1\n", "cpu__a__cfs_period_us": "100000\n"}, float("inf"), 8),
        ("2:cpu:/gone", {}, float("inf"), 8),
    ],
)
def test_the_limit_of_a_group(group, line: str, limits: dict[str, str], quota: float, share: int) -> None:
    group(line, **limits)
    assert host.quota() == quota and ranks._share(None) == share


def test_without_groups(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(host, "GROUP", tmp_path / "none")
    assert host.quota() == float("inf") and ranks._share(None) == len(host.own_cores())


def seats(*cores: range, quota: float = float("inf")) -> list[host.Seat]:
    return [host.Seat("a", tuple(own), quota) for own in cores]


@pytest.mark.parametrize(
    ("here", "threads", "crowding"),
    [
        (seats(range(1), range(1, 2)), [1, 1], (0, 0)),  # each on a core
        (seats(*[range(6)] * 3, range(6, 12)), [2, 2, 2, 6], (0, 0)),  # on sockets
        (seats(*[range(6)] * 6), [1] * 6, (0, 0)),
        (seats(*[range(8)] * 2), [4, 4], (0, 0)),  # not bound
        (seats(range(4), range(8)), [2, 6], (0, 0)),
        (seats(range(8), range(8, 16), quota=4.0), [2, 2], (0, 0)),  # bound, in one control group
        ([host.Seat("a", tuple(range(8)), 2.0, group) for group in (1, 2)], [2, 2], (0, 0)),  # in containers
        ([host.Seat(name, (0, 1)) for name in "ab"], [2, 2], (0, 0)),
        (seats(range(1), range(1), range(1, 4)), [1, 1, 3], (2, 1)),
        (seats(*[range(8)] * 3, quota=2.0), [1, 1, 1], (3, 2)),
        (seats(range(8), quota=0.5), [1], (0, 0)),
    ],
)
def test_ranks_share_their_cores(monkeypatch: pytest.MonkeyPatch, here: list, threads: list, crowding: tuple) -> None:
    comm = SimpleNamespace(rank=0, size=len(here), allgather=lambda own: here)
    for own, expected in zip(here, threads, strict=True):
        monkeypatch.setattr(host, "seat", lambda own=own: own)
        assert ranks._share(comm) == expected
        assert bool(ranks.Ranks(comm).turns()) == any(crowding)
    assert host.crowding(here) == crowding
