"""The tables [time] and [network] of a configuration, which describe the simulated links."""

from typing import Annotated, Any, Literal

from msgspec import Struct, field

from decentral import algorithms, interventions
from decentral.algorithms.checks import tolerates_failures
from decentral.algorithms.family import built_in_recursion
from decentral.errors import ConfigError
from decentral.interventions.base import Intervention, hooks_of
from decentral.interventions.links import Delay, Noise
from decentral.roles import Role

BYTES_PER_SECOND = {"byte": 1.0, "bit": 0.125, "kbit": 125.0, "mbit": 125e3, "gbit": 125e6}
SECONDS = {"s": 1.0, "ms": 1e-3, "us": 1e-6}


class TimeTable(Struct, frozen=True):
    """The table [time], which sets the costs of the modelled time.

    Attributes:
        t_g: The time of one sample gradient: in seconds with a bandwidth or a latency, and otherwise in arbitrary units.
        t_c: The time of exchanging a vector with all neighbors, or between clients and hub in a federated method.
        t_server: The time of exchanging a vector between hub and server, which happens once per cohort.
        bandwidth, latency: A number for all edges, or the name of an edge attribute. Either replaces `t_c`.
        agent_bandwidth: The bandwidth of an agent's link, which all its messages share.
        speed: The divisor of `t_g` for each agent, or the name of a node attribute.
        bandwidth_unit, latency_unit: The units of these numbers. That of the bandwidth is per second.
    """

    t_g: Annotated[float, Role.FROM_THE_START] = 0.1
    t_c: Annotated[float, Role.FROM_THE_START] = 1.0
    t_server: Annotated[float, Role.FROM_THE_START] = 0.0
    bandwidth: Annotated[float | str | None, Role.FROM_THE_START] = None
    latency: Annotated[float | str | None, Role.FROM_THE_START] = None
    speed: Annotated[list[float] | str | None, Role.FROM_THE_START] = None
    bandwidth_unit: Annotated[Literal["byte", "bit", "kbit", "mbit", "gbit"], Role.FROM_THE_START] = "byte"
    latency_unit: Annotated[Literal["s", "ms", "us"], Role.FROM_THE_START] = "s"
    agent_bandwidth: Annotated[float | None, Role.FROM_THE_START] = None

    @property
    def has_links(self) -> bool:
        return self.bandwidth is not None or self.latency is not None or self.agent_bandwidth is not None

    @property
    def is_per_agent(self) -> bool:
        """Whether each agent is timed by its own gradients, and not by the mean of all."""
        return self.has_links or self.speed is not None

    def network_text(self, graph: str) -> str:
        """Describe the links in the words of --network. `graph` is the name of the graph."""
        parts = ["each edge"]
        if isinstance(self.bandwidth, str) or isinstance(self.latency, str):
            parts = [graph]
        for value, unit in (self.bandwidth, self.bandwidth_unit), (self.latency, self.latency_unit):
            if isinstance(value, str):
                parts.append(f"{value}:{unit}")
            elif value is not None:
                parts.append(f"{value:g}{unit}")
        if self.agent_bandwidth is not None:
            parts.append(f"agent={self.agent_bandwidth:g}{self.bandwidth_unit}")
        return ",".join(parts)

    def check(self) -> None:
        if self.agent_bandwidth is not None and not 0 < self.agent_bandwidth < float("inf"):
            raise ConfigError(
                f"time.agent_bandwidth = {self.agent_bandwidth}: give a positive finite number, or leave the key out"
            )
        for key in ("bandwidth", "latency", "speed"):
            given = getattr(self, key)
            for value in given if isinstance(given, list) else [given]:
                if value == "" or (isinstance(value, int | float) and not 0 < value < float("inf")):
                    raise ConfigError(
                        f"time.{key} has the value {value!r}: give a positive finite number, or the name of an "
                        "attribute of the graph, or leave the key out"
                    )
        if self.has_links and self.t_c not in (0, TimeTable().t_c):
            raise ConfigError(f"time.t_c = {self.t_c:g} has no effect with a bandwidth or a latency: leave it out")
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
        retransmit: Whether a lost message is sent again until it arrives. With "auto", only the methods that need
            every message do so.
        delay: The rounds that a message takes, or the least and the most.
        noise: The standard deviation of the noise on each entry that arrives.
        intervention: A user's class that changes gradients or messages, or a table with its name and its keys.
        attackers: The agents that the metrics and the final models leave out.
    """

    loss: Annotated[float, Role.FROM_THE_START] = 0.0
    burst: Annotated[float, Role.FROM_THE_START] = 0.0
    sleep: Annotated[float, Role.FROM_THE_START] = 0.0
    retransmit: Annotated[bool | Literal["auto"], Role.FROM_THE_START] = "auto"
    delay: Annotated[int | list[int], Role.FROM_THE_START] = 0
    noise: Annotated[float, Role.FROM_THE_START] = 0.0
    intervention: Annotated[str | dict[str, Any], Role.FROM_THE_START] = ""
    attackers: Annotated[list[int], Role.FROM_THE_START] = field(default_factory=list)

    @property
    def delay_range(self) -> tuple[int, int]:
        if isinstance(self.delay, int):
            return self.delay, self.delay
        return self.delay[0], self.delay[1]

    @property
    def intervening_key(self) -> str:
        """The first key that changes gradients or messages or names attackers, or ""."""
        given = {
            "delay": self.delay_range[1], "noise": self.noise, "intervention": self.intervention, "attackers": self.attackers,
        }  # fmt: skip
        return next((f"network.{key}" for key, value in given.items() if value), "")

    def delays(self) -> tuple[Intervention, ...]:
        """Return those of the `interventions` that the choice of step sizes allows for."""
        return (Delay(*self.delay_range),) if self.delay_range[1] else ()

    def interventions(self) -> tuple[Intervention, ...]:
        """Return what changes the gradients and messages, in the order in which a message meets it. Raises ConfigError."""
        noise = (Noise(self.noise),) if self.noise else ()
        own = (interventions.build(self.intervention),) if self.intervention else ()
        return *noise, *self.delays(), *own

    @property
    def changes_arrivals(self) -> bool:
        """Whether the neighbors of an agent may get different vectors for one message."""
        return any("incoming" in hooks_of(intervention) for intervention in self.interventions())

    @property
    def is_reliable(self) -> bool:
        return not (self.loss or self.sleep)

    def retransmits(self, method: Any) -> bool:
        """Whether this method sends lost messages again."""
        changes_to_form_d = built_in_recursion(method) is algorithms.LTADMMCC
        can_ignore = tolerates_failures(method) or changes_to_form_d
        wanted = not can_ignore if self.retransmit == "auto" else self.retransmit
        return wanted and self.loss > 0

    def delivers_all(self, method: Any) -> bool:
        """Whether this method has the iterates of a reliable network."""
        return not self.sleep and (not self.loss or self.retransmits(method))

    def check(self) -> None:
        for key, probability in ("loss", self.loss), ("sleep", self.sleep):
            if not 0 <= probability < 1:
                raise ConfigError(f"network.{key} = {probability}: give a probability of at least 0 and below 1")
        if not (self.burst == 0 or 1 <= self.burst < float("inf")):
            raise ConfigError(f"network.burst = {self.burst}: give at least 1, or 0 for independent losses")
        delays = [self.delay] * 2 if isinstance(self.delay, int) else self.delay
        if len(delays) != 2 or not 0 <= delays[0] <= delays[1]:
            raise ConfigError(
                f"network.delay = {self.delay}: give a number of rounds, at least 0, or a range such as [0, 4]"
            )
        if not 0 <= self.noise < float("inf"):
            raise ConfigError(f"network.noise = {self.noise}: give a finite standard deviation, at least 0")
