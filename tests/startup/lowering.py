"""Apply the table of `tests/thresholds.py` in a process that a test has started, without importing any module early."""

import json
import sys
from importlib.machinery import PathFinder, SourceFileLoader

LOW_VALUES = {}
"""For each module, the values by name."""


class LoweringLoader(SourceFileLoader):
    def exec_module(self, module):
        super().exec_module(module)
        for name, value in LOW_VALUES[module.__name__].items():
            if name not in vars(module):
                raise RuntimeError(f"{module.__name__} has no {name}: update tests/thresholds.py")
            setattr(module, name, value)


class LoweringFinder:
    @staticmethod
    def find_spec(name, path=None, target=None):
        if name not in LOW_VALUES:
            return None
        spec = PathFinder.find_spec(name, path)
        if spec is not None:
            spec.loader = LoweringLoader(name, spec.origin)
        return spec


def install(table):
    for module, name, value in json.loads(table):
        LOW_VALUES.setdefault(f"decentral.{module}", {})[name] = value
    sys.meta_path.insert(0, LoweringFinder)
