"""Each recorded call of `join` selects the method and the keys that it selected in release 0.10.0."""

import json

from decentral import logs
from decentral.torch.loop.choice.options import Options
from decentral.torch.loop.choice.releases import Release, choose_as
from tests.compat.join_choices import CASES, RECORD, summary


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
