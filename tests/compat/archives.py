"""Pack and unpack the archives of the releases. README.md describes their content."""

import atexit
import csv
import os
import shutil
import tarfile
import tempfile
from functools import cache
from pathlib import Path

RELEASES = Path(__file__).with_name("releases")
COMMITS = RELEASES / "commits.csv"
VERSIONS = [row["version"] for row in csv.DictReader(COMMITS.read_text().splitlines())]


def versions_since(first: str) -> list[str]:
    return VERSIONS[VERSIONS.index(first) :]


def archive_path(version: str) -> Path:
    return RELEASES / f"{version}.tar.gz"


def pack(folder: Path, version: str) -> None:
    """Archive the files of a folder, without their owners and times. An existing archive is never replaced."""
    with tarfile.open(archive_path(version), "x:gz") as archive:
        for path in sorted(folder.rglob("*")):
            if path.is_dir() or "__pycache__" in path.parts:
                continue
            member = tarfile.TarInfo(path.relative_to(folder).as_posix())
            member.size = path.stat().st_size
            with path.open("rb") as file:
                archive.addfile(member, file)


@cache
def unpacked(version: str) -> Path:
    """Return a temporary folder with the files of a release. The tests of a process share it, so work on a copy."""
    folder = Path(tempfile.mkdtemp(prefix=f"decentral-{version}-")).resolve()
    atexit.register(shutil.rmtree, folder, ignore_errors=True)
    with tarfile.open(archive_path(version)) as archive:
        for member in archive:
            path = folder / member.name
            if not member.isfile() or ".." in path.parts or not path.is_relative_to(folder):
                raise ValueError(f"{archive.name} holds {member.name}: only plain files inside its folder are allowed")
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(archive.extractfile(member).read())
            os.utime(path, (0, 0))  # A module that is newer than the process can count as edited.
    return folder


def run_records() -> list[Path]:
    """Return the path of every run.json of every release."""
    paths: list[Path] = []
    for version in VERSIONS:
        paths += unpacked(version).rglob("run.json")
    return paths
