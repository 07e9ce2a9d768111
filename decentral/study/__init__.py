"""Many runs: grids of configurations (`grid`), tuning (`tuning`, `trials`), and the processes that run them (`workers`)."""

from decentral._compat.imports import keep_former_names
from decentral.study.grid import Study, load

__all__ = ["Study", "load"]
keep_former_names(__name__)
