"""Combinations of the arguments of `join`. Run with the code of 78b93930, this file records what that release chose."""

import json
import logging
from itertools import combinations, product
from pathlib import Path
from zlib import crc32

RECORD = Path(__file__).with_name("78b93930") / "join-choices.json"
NAMES = (None, "lt-admm-cc", "lt-admm-cc-inner", "primal-dual", "pairs", "lead", "scaffnew")
KEYS = (
    {"parts": 4}, {"graph": "ring"}, {"graph": "base-2"}, {"compressor": "quantize:4"}, {"compressor": "eden:2"},
    {"compressor": "top-k:0.1"}, {"mixing_step": 0.5}, {"step_size": 0.5}, {"dual_step": 0.1}, {"penalty": 1.0},
    {"delay": True}, {"gains": "block"}, {"form": "A"}, {"published": True}, {"estimator": "full"}, {"patience": 1.5},
)  # fmt: skip
LOOPS = (
    {"has_optimizer": True, "hooked": True, "every": None},
    {"has_optimizer": True, "hooked": True, "every": 3, "is_sgd": True},
    {"has_optimizer": True, "hooked": False, "every": 3},
    {"has_optimizer": False, "hooked": False, "every": None},
)
RELEASES = ("CURRENT", "V0_9", "V0_4", "V0_2", "V0_1")
"""A saved state may ask for the defaults of any of these."""
CASES = [*product(LOOPS[:2], RELEASES), *product(LOOPS[2:], ("CURRENT", "V0_1"))]
LATER_KEYS = ("exchange", "outer_momentum")


def all_keys():
    """Yield each key with each name, and pairs of keys where they can decide the method."""
    for name in NAMES:
        choices = [{}, *KEYS]
        if name in (None, "lt-admm-cc"):
            choices += [one | other for one, other in combinations(KEYS, 2)]
        for keys in choices:
            yield keys | ({"algorithm": name} if name else {})


def summary(e, later_keys=LATER_KEYS):
    """Return the method's name, and a digest of its keys, the graph and the timeout."""
    table = {key: value for key, value in e.algorithm.items() if key not in later_keys}
    content = json.dumps([table, e.graph.topology, e.transport.timeout], sort_keys=True)
    return f"{table['name']} {crc32(content.encode()):08x}"


def record():
    from decentral.errors import DecentralError
    from decentral.torch.loop.options import Defaults, Options

    def chosen(keys, loop, release):
        try:
            return summary(Options(**loop, config="", keys=keys, defaults=Defaults[release]).experiment(4))
        except DecentralError:
            return None

    rows = [[keys, [chosen(keys, *case) for case in CASES]] for keys in all_keys()]
    RECORD.write_text("[\n" + ",\n".join(json.dumps(row) for row in rows if any(row[1])) + "\n]\n")


if __name__ == "__main__":
    logging.disable()
    record()
