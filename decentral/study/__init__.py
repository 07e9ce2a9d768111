"""Many runs: grids of configurations (`grid`), tuning (`tuning`, `trials`), and the processes that run them (`workers`)."""

from decentral.study.grid import Study, load

__all__ = ["Study", "load"]
