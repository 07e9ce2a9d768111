"""The arguments that `join` gained in 0.11.0. Run with the code of cedcbcec, this file records what that release chose."""

import json
from itertools import product
from pathlib import Path

from decentral import logs
from decentral.errors import DecentralError
from decentral.torch.loop.choice.method import choose
from decentral.torch.loop.choice.options import Options
from tests.compat.join_choices import KEYS, LOOPS, NAMES, summary

RECORD = Path(__file__).with_name("cedcbcec") / "join-choices.json"
NEW_KEYS = ({"exchange": "mean"}, {"exchange": "mean", "outer_momentum": 0.5}, {"parts": 4, "delay": 2})
LATER_KEYS = ()
"""The keys that the method's table has gained since this release."""


def chosen(keys, loop):
    """Return the summary of what `join` runs, or None if it refuses the call."""
    try:
        with logs.listening(mute=True):
            choice = choose(Options(**loop, config="", keys=keys), 4)
    except DecentralError:
        return None
    return summary(choice.experiment, LATER_KEYS)


def record():
    rows = []
    for name, new, old in product(NAMES, NEW_KEYS, [{}, *KEYS]):
        keys = old | new
        if name is not None:
            keys["algorithm"] = name
        choices = [chosen(keys, loop) for loop in LOOPS]
        if any(choices):
            rows.append(json.dumps([keys, choices]))
    RECORD.write_text("[\n" + ",\n".join(rows) + "\n]\n")


if __name__ == "__main__":
    record()
