"""The command line and its terminal output.

Importing this package does not import NumPy: `decentral study` must set the thread variables of BLAS first.
"""

from decentral.cli.parser import main

__all__ = ["main"]
