"""Each recorded call of `join` selects the method and the keys that it selected in its release."""

import json
from itertools import product
from zlib import crc32

import pytest

from decentral import logs
from decentral.errors import DecentralError
from decentral.torch.loop.choice import rules
from decentral.torch.loop.choice.defaults_migration import OtherRelease, Release, check_saved, choose_as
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
RELEASES = ("CURRENT", "V0_9", "V0_4", "V0_2", "V0_1")
"""A saved state may ask for the defaults of any of these."""
CASES = [*product(LOOPS[:2], RELEASES), *product(LOOPS[2:], ("CURRENT", "V0_1"))]
KEYS_AFTER_0_10 = ("exchange", "outer_momentum")
"""The keys that the method's table has gained since that release."""
KEYS_AFTER_0_11 = ()


def summary(e, later_keys):
    """Return the method's name, and a digest of its keys, the graph and the timeout."""
    table = {key: value for key, value in e.algorithm.items() if key not in later_keys}
    content = json.dumps([table, e.graph.topology, e.transport.timeout], sort_keys=True)
    return f"{table['name']} {crc32(content.encode()):08x}"


def chosen(keys, loop):
    """Return the summary of what `join` runs, or None if it refuses the call."""
    try:
        with logs.listening(mute=True):
            choice = choose(Options(**loop, config="", keys=keys), 4)
    except DecentralError:
        return None
    return summary(choice.experiment, KEYS_AFTER_0_11)


def now_gets_the_mean(keys, loop):
    """Up to release 0.19 these calls ran "pairs", which their states keep."""
    return loop["hooked"] and keys.keys() <= {"delay"}


def test_released_calls_keep_their_method():
    changed = []
    for keys, recorded in json.loads(RECORD_0_10.read_text()):
        for (loop, release), expected in zip(CASES, recorded, strict=True):
            if expected is None:  # The release refused this call.
                continue
            if release == "CURRENT" and now_gets_the_mean(keys, loop):
                release = "V0_12"
            with logs.listening(mute=True):
                choice = choose_as(Release[release], Options(**loop, config="", keys=keys), 4)
            if summary(choice.experiment, KEYS_AFTER_0_10) != expected:
                changed.append((keys, loop, release, expected, choice.experiment.algorithm))
    assert changed == []


def test_the_calls_of_0_11_keep_their_method():
    for keys, recorded in json.loads(RECORD_0_11.read_text()):
        for loop, expected in zip(LOOPS, recorded, strict=True):
            if expected is not None:
                assert chosen(keys, loop) == expected, (keys, loop)


def test_the_states_of_0_12_keep_their_method():
    """0.12.0 added no argument to `join`, and chose what the two releases before it have recorded."""
    calls = []
    for keys, recorded in json.loads(RECORD_0_10.read_text()):
        for (loop, release), expected in zip(CASES, recorded, strict=True):
            if release == "CURRENT" and len(keys) <= 2:  # The longer calls would take too much time.
                calls.append((keys, loop, KEYS_AFTER_0_10, expected))
    for keys, recorded in json.loads(RECORD_0_11.read_text()):
        for loop, expected in zip(LOOPS, recorded, strict=True):
            calls.append((keys, loop, KEYS_AFTER_0_11, expected))
    for keys, loop, later_keys, expected in calls:
        if expected is not None:
            with logs.listening(mute=True):
                choice = choose_as(Release.V0_12, Options(**loop, config="", keys=keys), 4)
            assert summary(choice.experiment, later_keys) == expected, (keys, loop)


def test_a_new_rule_does_not_change_how_a_state_resumes(monkeypatch):
    options = Options(has_optimizer=True, hooked=True, every=None, config="", keys={"graph": "one-peer"})
    saved = choose(options, 4)
    extended = (*rules.RULES[:2], rules.Rule(rules.always, "nids"), *rules.RULES[2:])
    monkeypatch.setattr(rules, "RULES", extended)
    monkeypatch.setattr(choose, "__defaults__", (extended,))
    with pytest.raises(OtherRelease) as found:
        check_saved(choose(options, 4), saved.method_name, Release.CURRENT.marks)
    assert choose_as(found.value.release, options, 4).experiment == saved.experiment
