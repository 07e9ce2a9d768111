"""The method "pairs". `engine` makes its exchanges, and `elastic` keeps them going while ranks are slow, hang or die.

MPI's collectives wait for every rank, so `elastic` uses only the non-blocking messages of a `Mailbox`.
"""
