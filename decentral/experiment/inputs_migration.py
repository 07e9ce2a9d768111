"""What a configuration meant up to 0.19.0, whose stored work keeps its folder, its samples and its length.

These releases listed a folder of images one level deep, with hidden files. They named a Task object without some constants
of its code, and made 1,000 rounds if a configuration had neither a length nor a target.
"""

import re
from copy import copy
from pathlib import Path

from msgspec.structs import replace

from decentral.data.table_migration import FLAT_READER
from decentral.experiment import default_length
from decentral.experiment.schema import Experiment
from decentral.networks import task_loading
from decentral.storage.run_record import RunRecord

VERSIONS = re.compile(r"0\.1?\d\.")
"""Matches the versions up to 0.19."""
FILE_SUFFIXES = {*default_length.TABLE_SUFFIXES, ".npz", ".npy", ".table"}


def is_of_0_19(record: RunRecord) -> bool:
    """Whether that release or an earlier one began a run."""
    return bool(record and VERSIONS.match(record.begun_by or record.version))


def with_flat_listing(e: Experiment) -> Experiment:
    """Return `e` itself unless data.path may name folders. The path must tell, since a rank looks at no other site's files."""
    if "path" not in e.data or "reader" in e.data or Path(str(e.data["path"])).suffix.lower() in FILE_SUFFIXES:
        return e
    data = copy(e.data)  # A `SiteTable` keeps its attributes.
    data["reader"] = FLAT_READER
    return replace(e, data=data)


def as_in_0_19(e: Experiment) -> Experiment:
    """Return what 0.19.0 made of a configuration, which is `e` itself if that is the same."""
    e = with_flat_listing(default_length.undone(e))
    if task_loading.is_object(name := str(e.problem.get("task"))):
        e = replace(e, problem=e.problem | {"task": task_loading.former_name(name)})
    return e
