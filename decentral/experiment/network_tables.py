"""The tables [time] and [network] of a configuration, which describe the simulated links."""

from __future__ import annotations

from msgspec import Struct

from decentral.errors import ConfigError


class TimeTable(Struct, frozen=True):
    """The table [time], which sets the costs of the modelled time.

    Attributes:
        t_g: The time of one sample gradient.
        t_c: The time of exchanging a vector with all neighbors, or between clients and hub in a federated method.
        t_server: The time of exchanging a vector between hub and server, which happens once per cohort.
    """

    t_g: float = 0.1
    t_c: float = 1.0
    t_server: float = 0.0

    def check(self) -> None:
        for key, number in ("t_g", self.t_g), ("t_c", self.t_c), ("t_server", self.t_server):
            if not 0 <= number < float("inf"):
                raise ConfigError(f"time.{key} = {number}: give a finite number, at least 0")


class NetworkTable(Struct, frozen=True):
    """The table [network], which simulates an unreliable network. Its failures are drawn from the seed.

    Attributes:
        loss: The probability that a message is lost.
        burst: The mean number of consecutive rounds in which an arc loses its messages. 0 draws each round
            independently.
        sleep: The probability that an agent skips a round.
    """

    loss: float = 0.0
    burst: float = 0.0
    sleep: float = 0.0

    @property
    def is_reliable(self) -> bool:
        return not (self.loss or self.sleep)

    def check(self) -> None:
        for key, probability in ("loss", self.loss), ("sleep", self.sleep):
            if not 0 <= probability < 1:
                raise ConfigError(f"network.{key} = {probability}: give a probability of at least 0 and below 1")
        if not (self.burst == 0 or 1 <= self.burst < float("inf")):
            raise ConfigError(f"network.burst = {self.burst}: give at least 1, or 0 for independent losses")
