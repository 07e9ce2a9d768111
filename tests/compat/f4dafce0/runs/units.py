"""A file that own.py imports from beside it."""

UNIT = 100
