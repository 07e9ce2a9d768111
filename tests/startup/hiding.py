"""Make modules look uninstalled in a process that a test has started."""

import sys
from importlib.machinery import PathFinder

HIDDEN = set()


class HidingFinder(PathFinder):
    @classmethod
    def find_spec(cls, fullname, path=None, target=None):
        if fullname in HIDDEN:
            return None
        return super().find_spec(fullname, path, target)


def install(names):
    HIDDEN.update(names)
    sys.meta_path[sys.meta_path.index(PathFinder)] = HidingFinder
    for name in list(sys.modules):  # In a warm start, PyTorch has imported its optional packages.
        if name.partition(".")[0] in HIDDEN:
            del sys.modules[name]
