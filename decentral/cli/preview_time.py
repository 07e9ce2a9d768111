"""The lines of `decentral show` with the modelled seconds of a run."""

import math
from dataclasses import dataclass
from typing import Any

from decentral.errors import ConfigError
from decentral.experiment import Experiment
from decentral.logs import number
from decentral.neighborhood.ranks import Ranks
from decentral.timing.advice import StepAdvice
from decentral.timing.links import placed
from decentral.timing.network import Network
from decentral.timing.plan import Hardware, Plan
from decentral.timing.rates import Rates
from decentral.timing.turns import left_out


@dataclass(frozen=True)
class Timing:
    """The options --network and --t-g."""

    network: Network | None
    t_g: float | None

    @classmethod
    def of(cls, e: Experiment, network: str | None, t_g: float | None) -> Timing:
        if t_g is not None and not 0 <= t_g < math.inf:
            raise ConfigError(f"--t-g {t_g}: give the seconds of one sample's gradient, at least 0")
        if t_g is not None and network is None and not e.time.has_links:
            raise ConfigError("--t-g gives seconds here, and so needs a network, such as --network 200mbit,1ms")
        if t_g is None and e.time.has_links:
            t_g = e.time.t_g
        if network is None:
            return cls(None, t_g)
        return cls(Network.parse(network), t_g)

    def lines(self, e: Experiment, plan: Plan, rounds: int, d: int, dtype: Any) -> list[str]:
        """Return the lines with the seconds of these rounds of a model with d parameters, or none without a network."""
        if self.network is None and not e.time.has_links:
            return []
        method = plan.turns.method
        if setting := left_out(e.network, method, e.network.retransmits(method)):
            return [f"seconds    not known with {setting}: only a run with time.bandwidth or time.latency models them"]
        graph = plan.turns.graph
        rates = Rates.read(e.time, e.gone, graph, Ranks())
        t_g = self.t_g or 0.0
        hardware = Hardware(rates.links, t_g / rates.speed)
        name = e.time.network_text(graph.name)
        if self.network is not None:
            links = self.network.links(graph.ids.tolist(), graph.names or (), graph.n_agents + len(e.gone))
            links = placed(links, e.transport.placement, e.seed)
            hardware = Hardware(links, t_g / self.network.speeds(links, rates.speed))
            name = self.network.text

        seconds = plan.seconds(hardware, rounds)
        line = f"seconds    {number(seconds)} per round, {number(seconds * rounds)} in all, modelled on {name}"
        if self.t_g is None:
            line += ", without the gradients: give their time with --t-g"
        advice = StepAdvice(plan, hardware, d, dtype).lines()
        return [line, *(f"{label:<11}{text}" for label, text in advice.items())]
