"""Each recorded call of `join` selects the method and the keys that it selected in its release."""

import json
from itertools import product
from zlib import crc32

import pytest

from decentral import logs
from decentral.errors import ConfigError
from decentral.torch.loop.choice.defaults_migration import (
    OtherRelease,
    Release,
    check_saved,
    choose_as,
    keys_of_messages,
    marks_of,
)
from decentral.torch.loop.choice.method import choose
from decentral.torch.loop.choice.options import Options
from tests.compat.archives import unpacked

RECORD_0_10 = unpacked("0.10.0") / "join-choices.json"
"""For each set of keys, the choice in each of `CASES`."""
RECORD_0_11 = unpacked("0.11.0") / "join-choices.json"
"""For each set with a key that was new in 0.11.0, the choice in each of `LOOPS`."""
LOOPS = (
    {"has_optimizer": True, "hooked": True, "every": None},
    {"has_optimizer": True, "hooked": True, "every": 3, "is_sgd": True},
    {"has_optimizer": True, "hooked": False, "every": 3},
    {"has_optimizer": False, "hooked": False, "every": None},
)
RELEASES = ("V0_19", "V0_9", "V0_4", "V0_2", "V0_1")
"""A saved state may ask for the defaults of any of these. Releases 0.10 to 0.19 chose alike."""
CASES = [*product(LOOPS[:2], RELEASES), *product(LOOPS[2:], ("V0_19", "V0_1"))]
KEYS_AFTER_0_10 = ("exchange", "outer_momentum")
"""The keys that the method's table has gained since that release."""
KEYS_AFTER_0_11 = ()


def summary(e, later_keys):
    """Return the method's name, and a digest of its keys, the graph and the timeout."""
    table = {key: value for key, value in e.algorithm.items() if key not in later_keys}
    content = json.dumps([table, e.graph.topology, e.transport.timeout], sort_keys=True)
    return f"{table['name']} {crc32(content.encode()):08x}"


def options_of(keys, loop):
    return Options(**loop, config="", keys=keys, normalizes_steps=not loop.get("is_sgd"))


def test_released_calls_keep_their_method():
    changed = []
    for keys, recorded in json.loads(RECORD_0_10.read_text()):
        for (loop, release), expected in zip(CASES, recorded, strict=True):
            if expected is None:  # The release refused this call.
                continue
            with logs.listening(mute=True):
                choice = choose_as(Release[release], options_of(keys, loop), 4)
            if summary(choice.experiment, KEYS_AFTER_0_10) != expected:
                changed.append((keys, loop, release, expected, choice.experiment.algorithm))
    assert changed == []


@pytest.mark.parametrize("release", [Release.V0_19, Release.V0_20])
def test_the_calls_of_0_11_keep_their_method(release):
    for keys, recorded in json.loads(RECORD_0_11.read_text()):
        for loop, expected in zip(LOOPS, recorded, strict=True):
            if expected is not None:
                choice = choose_as(release, options_of(keys, loop), 4)
                assert summary(choice.experiment, KEYS_AFTER_0_11) == expected, (keys, loop)


def test_a_call_that_names_its_method_is_unchanged():
    for keys, recorded in json.loads(RECORD_0_11.read_text()):
        for loop, expected in zip(LOOPS, recorded, strict=True):
            if expected is not None and "algorithm" in keys:
                assert summary(choose(options_of(keys, loop), 4).experiment, KEYS_AFTER_0_11) == expected, (keys, loop)


def resumed(saved, keys, loop):
    """Return the choice with which a call continues the state of the choice `saved`."""
    choice = choose(options_of(keys, loop), 4)
    try:
        check_saved(choice, saved.method_name, marks_of(saved), keys_of_messages(saved.experiment.algorithm))
    except OtherRelease as other:
        return choose_as(other.release, choice.options, 4)
    return choice


CHANGED_CALLS = [
    {},
    {"delay": True},
    {"graph": "ring"},
    {"compressor": "quantize:4"},
    {"compressor": "eden:2"},
    {"graph": "ring", "mixing_step": 0.5},
    {"parts": 4},
    {"parts": 4, "delay": 2},
    {"parts": 4, "graph": "path"},
    {"exchange": "mean"},
    {"on_loss": "continue"},
    {"patience": 0},
]


@pytest.mark.parametrize("release", [Release.V0_19, Release.V0_20, Release.CURRENT])
@pytest.mark.parametrize("loop", LOOPS[:2], ids=["adam", "sgd"])
def test_a_state_resumes_with_the_method_that_wrote_it(release, loop):
    for keys in CHANGED_CALLS:
        saved = choose_as(release, options_of(keys, loop), 4)
        again = resumed(saved, keys, loop)
        assert again.experiment == saved.experiment, keys
        assert resumed(again, keys, loop).experiment == saved.experiment, keys


@pytest.mark.parametrize(
    ("former", "keys"),
    [
        ({"parts": 4, "exchange": "mean"}, {"parts": 4}),
        ({"parts": 4}, {"parts": 4, "graph": "ring"}),
        ({"graph": "ring"}, {"graph": "ring", "algorithm": "primal-dual"}),
        ({"compressor": "quantize:2"}, {"compressor": "quantize:2", "algorithm": "lead"}),
        ({"step_size": 0.5}, {"step_size": 0.5, "algorithm": "lead"}),
    ],
    ids=str,
)
def test_a_state_of_0_20_resumes_under_an_upgraded_call(former, keys):
    saved = choose_as(Release.V0_20, options_of(former, LOOPS[0]), 4)
    assert resumed(saved, keys, LOOPS[0]).experiment == saved.experiment


def test_a_state_of_a_method_that_the_call_cannot_select_names_it():
    saved = choose(options_of({"algorithm": "nids"}, LOOPS[0]), 4)
    with pytest.raises(ConfigError, match='give algorithm="nids"'):
        resumed(saved, {}, LOOPS[0])
