"""Optional dependencies, imported only when a figure, a page or tuning needs them."""

from __future__ import annotations

import importlib
from typing import Any

from decentral.errors import ConfigError, install_command

PACKAGES = {"report": ("matplotlib", "jinja2"), "tune": ("optuna",)}


def need(module: str, purpose: str, extra: str = "report") -> Any:
    """Import `module`; ConfigError that says how to install it where it is missing."""
    try:
        return importlib.import_module(module)
    except ImportError as error:
        missing = module.partition(".")[0]
        raise ConfigError(
            f"{purpose} needs {missing}, which cannot be imported here ({error}). "
            f"Install it: {install_command(*PACKAGES.get(extra, (missing,)))}"
        ) from error
