"""The MPI tags that have a fixed purpose. The exchanges of a method use tag 1, and the channels of `join` those up to 30,001."""

from enum import IntEnum, unique


@unique
class Tag(IntEnum):
    """A tag for each kind of message that can share a communicator. MPI guarantees tags up to 32,767."""

    WATCHDOG_ASK = 31001
    WATCHDOG_ANSWER = 31002
    LARGE_COLLECTIVE = 31003
    MAIL_HEADER = 31004
    MAIL_PAYLOAD = 31005
    RENDEZVOUS = 31006
    LINK_TEST = 31007
    LONG_MESSAGE = 31008
    MEAN_ROWS = 31009
    MEAN_SUMS = 31010
    ROLL_CALL = 31011
    FAREWELL = 31012
    FIRST_OF_RANGES = 31100
    """Each neighborhood has two of the next 1,000 tags, because several may share a communicator."""
