"""Each recorded call of `join` selects the method and the keys that it selected in its release."""

import json

import pytest

from decentral import logs
from decentral.torch.loop.choice import rules
from decentral.torch.loop.choice.method import choose
from decentral.torch.loop.choice.options import Options
from decentral.torch.loop.choice.releases import OtherRelease, Release, check_saved, choose_as
from tests.compat import join_choices_cedcbcec
from tests.compat.join_choices import CASES, LATER_KEYS, LOOPS, RECORD, summary


def test_released_calls_keep_their_method():
    changed = []
    for keys, recorded in json.loads(RECORD.read_text()):
        for (loop, release), expected in zip(CASES, recorded, strict=True):
            if expected is None:  # The release refused this call.
                continue
            with logs.listening(mute=True):
                choice = choose_as(Release[release], Options(**loop, config="", keys=keys), 4)
            if summary(choice.experiment) != expected:
                changed.append((keys, loop, release, expected, choice.experiment.algorithm))
    assert changed == []


def test_the_calls_of_0_11_keep_their_method():
    for keys, recorded in json.loads(join_choices_cedcbcec.RECORD.read_text()):
        for loop, expected in zip(LOOPS, recorded, strict=True):
            if expected is not None:
                assert join_choices_cedcbcec.chosen(keys, loop) == expected, (keys, loop)


def test_the_states_of_0_12_keep_their_method():
    """0.12.0 added no argument to `join`, and chose what the two releases before it have recorded."""
    calls = []
    for keys, recorded in json.loads(RECORD.read_text()):
        for (loop, release), expected in zip(CASES, recorded, strict=True):
            if release == "CURRENT" and len(keys) <= 2:  # The longer calls would take too much time.
                calls.append((keys, loop, LATER_KEYS, expected))
    for keys, recorded in json.loads(join_choices_cedcbcec.RECORD.read_text()):
        for loop, expected in zip(LOOPS, recorded, strict=True):
            calls.append((keys, loop, join_choices_cedcbcec.LATER_KEYS, expected))
    for keys, loop, later_keys, expected in calls:
        if expected is not None:
            with logs.listening(mute=True):
                choice = choose_as(Release.V0_12, Options(**loop, config="", keys=keys), 4)
            assert summary(choice.experiment, later_keys) == expected, (keys, loop)


def test_a_new_rule_does_not_change_how_a_state_resumes(monkeypatch):
    options = Options(has_optimizer=True, hooked=True, every=None, config="", keys={})
    saved = choose(options, 4)
    extended = (*rules.RULES[:2], rules.Rule(rules.always, "nids"), *rules.RULES[2:])
    monkeypatch.setattr(rules, "RULES", extended)
    monkeypatch.setattr(choose, "__defaults__", (extended,))
    with pytest.raises(OtherRelease) as found:
        check_saved(choose(options, 4), saved.method_name, Release.CURRENT.marks)
    assert choose_as(found.value.release, options, 4).experiment == saved.experiment
