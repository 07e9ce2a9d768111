"""The method and the graph of a training, with the defaults and the limits of the user's own loop."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from msgspec.structs import replace

from decentral import algorithms, logs
from decentral.errors import ConfigError
from decentral.experiment import Experiment
from decentral.experiment.graphs import topologies
from decentral.problems import nonsmooth
from decentral.torch.loop.choice.options import Options
from decentral.torch.loop.choice.rules import Selection, select
from decentral.torch.loop.choice.traits import INSIDE_KEYS, EngineKind, Traits, traits_of

log = logs.Logger(__name__, stderr=True)

STEP = 0.1
"""This is the default `step_size` of a method that receives gradients, because `join` was given no optimizer."""


@dataclass(frozen=True)
class Choice:
    """The configuration that the arguments of `join` select. Only `defaults_migration` sets and reads `former_marks`."""

    options: Options
    experiment: Experiment
    former_marks: dict[str, bool] | None = None

    @property
    def method_name(self) -> str:
        return self.experiment.method_keys.name.rpartition(":")[2]

    @property
    def traits(self) -> Traits:
        return traits_of(algorithms.load(self.experiment.method_keys.name))

    @property
    def engine_kind(self) -> EngineKind:
        if not self.is_inside:
            return EngineKind.FLAT
        if self.experiment.method_keys.exchanges_mean:
            return EngineKind.COMMON_MODEL
        return self.traits.engine

    @property
    def is_inside(self) -> bool:
        """Return whether the method works inside the optimizer, by adding a dual variable in its step hooks."""
        return self.traits.engine is not EngineKind.FLAT and self.options.hooked

    @property
    def is_elastic(self) -> bool:
        """Return whether the other ranks continue without one that is slow, hangs or has crashed."""
        wanted = bool(self.experiment.transport.patience) or self.experiment.transport.on_loss == "continue"
        return wanted and self.is_inside and self.traits.can_be_elastic

    @property
    def has_parts(self) -> bool:
        return self.engine_kind is EngineKind.COMMON_MODEL or (self.is_inside and bool(self.options.key_of_parts))

    @property
    def hides_parts(self) -> bool:
        """Return whether the training has parts that travel beside the gradients."""
        return self.has_parts and self.experiment.method_keys.has_delay


def choose(options: Options, agents: int, select: Callable[[Options, int], Selection] = select) -> Choice:
    """Return the choice for this number of agents, or raise a DecentralError if the arguments are invalid."""
    e = select(options, agents).experiment(options)
    topology = traits_of(algorithms.load(e.method_keys.name)).topology
    if topology and not options.names_graph(e):
        e = replace(e, graph=replace(e.graph, topology=topology))
    choice = Choice(options, e)
    _refuse_unsupported(choice)
    if agents == 1:
        topologies.refuse_unknown(e.graph.topology)
        graph = replace(e.graph, topology="ring", agents=1, params={}, weights="metropolis")
    elif e.graph.agents in (0, agents):
        graph = replace(e.graph, agents=agents)
    else:
        unit = options.agent or "rank"
        raise ConfigError(
            f"graph.agents = {e.graph.agents} on {agents} {unit}s: join needs exactly one agent per {unit}"
        )
    return Choice(options, replace(e, graph=graph, algorithm=_with_defaults(choice)))


def _refuse_unsupported(choice: Choice) -> None:
    options, e = choice.options, choice.experiment
    if "compressor.name" in e.method_keys.on_auto:
        raise ConfigError('join does not support compressor "auto": name a compressor, e.g. compressor="quantize"')
    if e.factors:
        raise ConfigError("algorithm.factors is for decentral.run: with join, give the values themselves")
    if e.network.burst or not e.network.is_reliable or e.network.intervening_key:
        raise ConfigError(
            "[network] simulates lost, late and false messages in decentral.run, and join trains on the real "
            'network: leave it out. For ranks that are slow or fail, give patience or on_loss="continue"'
        )
    if e.time.is_per_agent:
        raise ConfigError("[time] models links and speeds, and join trains on the real network: leave it out")
    if not e.schedule.is_constant:
        raise ConfigError("[schedule] is for decentral.run: with join, use a scheduler of torch.optim.lr_scheduler")
    for key in sorted(options.keys.keys() & nonsmooth.KEYS & e.problem.keys()):
        raise ConfigError(f"{key} is for decentral.run: join minimizes the loss that your script computes")
    if e.transport.patience:
        _check_patience(choice)
    if options.agent == "host" and not choice.is_inside:
        raise ConfigError(
            f'agent="host" needs a method that works inside your optimizer, but this training has "{choice.method_name}": '
            'call join(model, optimizer, agent="host")'
        )


def _check_patience(choice: Choice) -> None:
    e = choice.experiment
    if choice.traits.ignores_patience:
        log.warning(
            f'patience has no effect with "{choice.method_name}" under join, so each step waits for all neighbors. '
            'To skip slow ranks, call join(model, optimizer, algorithm="pairs", patience=...)'
        )
        return
    if not choice.is_elastic:
        raise ConfigError(
            f'patience = {e.transport.patience:g} needs the method "pairs" and an optimizer, but this training has '
            f'"{choice.method_name}": give algorithm="pairs", or leave patience out'
        )
    if e.method_keys.has_delay:
        raise ConfigError("patience and delay exclude each other, because a delayed exchange must wait for its partner")


def _with_defaults(choice: Choice) -> dict[str, Any]:
    """Return the table [algorithm] with the defaults of a loop. Raise ConfigError if it conflicts with the optimizer."""
    options = choice.options
    method = dict(choice.experiment.algorithm)
    # Only a method with a built-in optimizer has a usual step size.
    own_step = getattr(algorithms.load(method["name"]), "usual_step", None)
    if choice.is_inside:
        if others := sorted(options.given & method.keys() - INSIDE_KEYS):
            raise ConfigError(
                f'algorithm.{others[0]} is given, but "{method["name"]}" takes its steps from your optimizer: leave it out. '
                "every=K exchanges after every K-th step"
            )
    elif options.has_optimizer and own_step:
        raise ConfigError(
            f'algorithm "{method["name"]}" has a built-in optimizer: leave the optimizer out of join(model, ...)'
        )
    elif options.has_optimizer and options.every is not None:
        # The optimizer's `every` steps are the local steps, so by default the method adds none.
        for key, value in (("local_steps", 1), ("probability", 1.0)):
            if key in method and key not in options.given:
                method[key] = value
    if method.get("step_size") == "auto":  # The formulas need a smoothness constant, which is unknown.
        method["step_size"] = 1.0 if options.has_optimizer else own_step or STEP
    if method.get("delay") and not options.has_optimizer and choice.traits.engine is not EngineKind.FLAT:
        log.warning(
            "without an optimizer, each step waits for its exchange in spite of delay=True. To overlap them, call "
            "join(model, optimizer, delay=True)"
        )
    if choice.traits.adapts_to_optimizer and options.has_optimizer and options.every:
        method["local_steps"] = int(options.every)  # The default of mixing_step depends on them.
    if choice.traits.adapts_to_optimizer and options.is_sgd:
        method["optimizer"] = "sgd"
    return method
