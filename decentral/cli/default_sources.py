"""The part of `decentral show` that says where each value comes from that the user has not given."""

import json
import textwrap
from collections.abc import Mapping, Sequence
from typing import Any

from decentral.algorithms.choice import Origin, Source
from decentral.algorithms.run_length import ResolvedRun
from decentral.experiment import Experiment
from decentral.experiment.defaults import Default
from decentral.experiment.spacing import Spacing

VALUE_WIDTH = 12
"""The width of the column of values. A longer value shifts its source."""
INDENT = " " * 11
WIDTH = 120


def aligned(rows: Sequence[tuple[str, str, str]]) -> list[str]:
    """Return the indented lines of a table of keys, values and sources, with its head."""
    rows = [("key", "value", "source"), *rows]
    key_width = max(len(key) for key, _, _ in rows)
    value_width = min(VALUE_WIDTH, max(len(value) for _, value, _ in rows))
    return [f"{INDENT}{key:<{key_width}}  {value:<{value_width}}  {source}" for key, value, source in rows]


def of_length(e: Experiment, length: ResolvedRun, spacing: Spacing) -> dict[str, Default]:
    """Return the values that the set-up has found for the keys of a run's length."""
    settled = {"record.every": Default(spacing.every, spacing.why), "dtype": Default(length.dtype, "")}
    if e.epochs:
        settled["rounds"] = Default(
            length.rounds, f"{e.epochs:g} epochs of {length.rounds_per_epoch:.4g} rounds", Source.FORMULA
        )
    return settled


def lines(e: Experiment, settled: Mapping[str, Default], with_method: bool = False) -> list[str]:
    """List the values that a rule has chosen, and then all others. `settled` has those that depend on the data."""
    rows = []
    general = []
    for key, value in {**e.by_key, **{key: default.value for key, default in settled.items()}}.items():
        origin = e.sources.get("target" if key.startswith("target.") else key)
        is_given = origin is not None and origin.source is Source.GIVEN
        if is_given or (key.startswith("algorithm.") and not with_method):
            continue
        if key in settled and settled[key].why:
            origin = settled[key].origin
        if origin is None:
            general.append(f"{key}={_text(value)}")
        else:
            rows.append((key, _text(value), _in_words(origin)))
    head, *others = aligned(rows)
    rest = f"general defaults: {', '.join(general)}"
    wrapped = textwrap.wrap(rest, WIDTH, initial_indent=INDENT, subsequent_indent=INDENT, break_on_hyphens=False)
    return [f"not given  {head.strip()}", *others, *wrapped]


def _text(value: Any) -> str:
    if isinstance(value, float):
        return f"{value:.4g}"
    return value if isinstance(value, str) else json.dumps(value, separators=(",", ":"))


def _in_words(origin: Origin) -> str:
    return ": ".join(filter(None, origin))
