"""Refuse a study whose runs of one seed get other data or another graph from the user's function."""

import json
from collections.abc import Mapping, Sequence
from contextlib import suppress

from decentral.errors import ConfigError
from decentral.experiment import Experiment
from decentral.preparation import inputs
from decentral.registry import objects
from decentral.storage.records import read_run_record
from decentral.study.workers import in_child


def check_functions(runs: Sequence[Experiment]) -> None:
    """Before any run, call each function twice with one seed. A worker calls it after any number of other runs."""
    examples: dict[str, Experiment] = {}
    for e in runs:
        if inputs.references(e).keys() & inputs.RESULTS.keys():
            examples.setdefault(json.dumps([e.data_keys.name, e.data_keys.params, e.graph.topology, e.graph.params]), e)
    for e in examples.values():
        first = second = {}
        with suppress(Exception, SystemExit):  # If the function fails, the runs record that.
            first, second = in_child(inputs.of_functions, [e, e])
        _compare(e, first, second)


def check_records(runs: Sequence[Experiment]) -> None:
    """Compare what the runs of each setting have recorded. A function may read a file that has changed in between."""
    first: dict[str, Mapping[str, str]] = {}
    for e in runs:
        if not inputs.references(e).keys() & inputs.RESULTS.keys():
            continue
        record = read_run_record(e.folder)
        is_comparable = not (record.other_version or record.changes or record.lost)
        if is_comparable and record.inputs.digests:
            _compare(e, first.setdefault(e.setting, record.inputs.digests), record.inputs.digests)


def _compare(e: Experiment, first: Mapping[str, str], second: Mapping[str, str]) -> None:
    for key, what in inputs.RESULTS.items():
        if first.get(what) != second.get(what):
            raise ConfigError(
                f'{key} = "{objects.shown(e.by_key[key])}": {what} changed between two calls with seed {e.seed}, so the '
                "runs would solve different problems. Give the function a parameter seed, and draw only from that, "
                "as with numpy.random.default_rng(seed)"
            )
