"""The units of --network, and its options for a cluster and for jitter."""

import math
import re
from collections.abc import Sequence
from dataclasses import dataclass, replace

import numpy as np

from decentral.errors import ConfigError, nearest
from decentral.experiment.network_tables import BYTES_PER_SECOND, SECONDS
from decentral.timing.jitter import STEADY, Jitter
from decentral.timing.links import Cluster, Links, Switch

NUMBER = re.compile(r"(\d+\.?\d*(?:e[+-]?\d+)?|\.\d+)\s*([\w/%]+)")
PER_SECOND = re.compile(r"([kKmMgG]?)(b|[bB]it|B)(?:ps|/s)")
EXAMPLES = {"per_node": "4", "inside": "600gbit", "inside_latency": "2us", "jitter": "10%", "jitter_seed": "1"}
NEEDS = {"inside": "per_node", "inside_latency": "per_node", "jitter_seed": "jitter"}


def unit_of(name: str) -> tuple[str, float] | None:
    """Return "bandwidth" and the bytes per second of a unit, or "latency" and its seconds. None if it is unknown."""
    if rate := PER_SECOND.fullmatch(name):
        size = BYTES_PER_SECOND[f"{rate[1].lower()}bit"]
        if rate[2] == "B":
            size *= 8
        return "bandwidth", size
    name = name.lower().replace("µ", "u")
    if name in BYTES_PER_SECOND:
        return "bandwidth", BYTES_PER_SECOND[name]
    if name in SECONDS:
        return "latency", SECONDS[name]
    return None


@dataclass(frozen=True)
class Options:
    """The options that make a cluster of a switch, and that add jitter to any network.

    Attributes:
        per_node: The agents on each node of a cluster, or None.
        inside, inside_latency: The bytes per second of an agent's link within its node, and the seconds of a message.
    """

    per_node: int | None = None
    inside: float = math.inf
    inside_latency: float = 0.0
    jitter: Jitter = STEADY

    @classmethod
    def take(cls, text: str, parts: list[str], is_file: bool) -> tuple[Options, list[str]]:
        """Return the options among the `parts` of the description `text`, and the other parts."""
        given: dict[str, str] = {}
        others = []
        for part in parts:
            key, equals, value = (word.strip() for word in part.partition("="))
            if key in given:
                raise ConfigError(f'network "{text}" has {key} twice: give it once')
            if key in EXAMPLES:
                given[key] = value
            elif equals and not is_file:
                raise ConfigError(
                    f'network "{text}": unknown option "{key}"{nearest(key, list(EXAMPLES))}. '
                    f"Without a file, the options are {', '.join(EXAMPLES)}"
                )
            else:
                others.append(part)
        if is_file and given.keys() - {"jitter", "jitter_seed"}:
            raise ConfigError(f'network "{text}": give either a file or a cluster such as 25gbit,per_node=4')
        for key, needed in NEEDS.items():
            if key in given and needed not in given:
                raise ConfigError(f'network "{text}": {key} needs {needed}, such as {needed}={EXAMPLES[needed]}')
        return cls._read(text, given), others

    @classmethod
    def _read(cls, text: str, given: dict[str, str]) -> Options:
        def invalid(key: str, allowed: str) -> ConfigError:
            return ConfigError(
                f'network "{text}": cannot use {key}={given[key]}. Give {allowed}, such as {key}={EXAMPLES[key]}'
            )

        def integer(key: str, least: int) -> int:
            if not re.fullmatch(r"\d{1,18}", given[key]) or int(given[key]) < least:
                raise invalid(key, f"an integer of at least {least}")
            return int(given[key])

        def quantity(key: str, kind: str) -> float:
            number = NUMBER.fullmatch(given[key])
            if not number or not (unit := unit_of(number[2])) or unit[0] != kind:
                raise invalid(key, f"a {kind} with its unit")
            value = float(number[1]) * unit[1]
            if value == math.inf or (kind == "bandwidth" and not value):
                raise invalid(key, f"a positive finite {kind}")
            return value

        options = cls()
        if "per_node" in given:
            options = replace(options, per_node=integer("per_node", 1))
        if "inside" in given:
            options = replace(options, inside=quantity("inside", "bandwidth"))
        if "inside_latency" in given:
            options = replace(options, inside_latency=quantity("inside_latency", "latency"))
        if "jitter" in given:
            percent = NUMBER.fullmatch(given["jitter"])
            if not percent or percent[2] != "%" or float(percent[1]) > 100:
                raise invalid("jitter", "the standard deviation of a step's time, from 0% to 100%")
            given.setdefault("jitter_seed", "0")
            options = replace(options, jitter=Jitter(float(percent[1]) / 100, integer("jitter_seed", 0)))
        return options

    def scaled(self, latency: float) -> Options:
        """Return these options with their latency multiplied by a factor."""
        return replace(self, inside_latency=self.inside_latency * latency)

    def apply(self, links: Links, ids: Sequence[int]) -> Links:
        """Return the links of the agents `ids` with these options. Consecutive agents share a node, as ranks do."""
        if self.per_node is not None and isinstance(links, Switch):
            nodes = np.array(ids, np.int64) // self.per_node
            links = Cluster(nodes, links.bandwidth, links.latency, self.inside, self.inside_latency)
        return replace(links, jitter=self.jitter)
