"""The arguments of `join`, from its keywords or from a file."""

from dataclasses import dataclass
from functools import cached_property
from typing import Any

from msgspec.structs import replace
from torch import optim

from decentral import logs
from decentral.errors import ConfigError, nearest
from decentral.experiment import Experiment, load
from decentral.experiment.from_python import configure
from decentral.experiment.parsing import read
from decentral.torch.loop.choice.traits import PARTS_KEYS

DEFAULT_TIMEOUT = 600.0
"""The default of `transport.timeout` in seconds. It is long, because a rank may be busy with an evaluation."""
AGENTS = ("host", "rank")
NORMALIZING = (optim.Adadelta, optim.Adafactor, optim.Adagrad, optim.Muon, optim.RMSprop, optim.Rprop)


def normalizes_steps(optimizer: Any) -> bool:
    """Return whether an optimizer is one of `NORMALIZING`, or has the `betas` of Adam and its relatives."""
    groups = getattr(optimizer, "param_groups", ())
    return isinstance(optimizer, NORMALIZING) or all("betas" in group for group in groups)


def names_transport_key(arguments: dict[str, Any], key: str) -> bool:
    transport = arguments.get("transport")
    if isinstance(transport, dict) and key in transport:
        return True
    return key in arguments or f"transport.{key}" in arguments


def checked_interval(every: Any, has_optimizer: bool) -> int:
    """Return the number of steps between two exchanges, or raise ConfigError if `every` is invalid."""
    if not hasattr(every, "real") or not every >= 1 or every % 1:
        raise ConfigError(f"every = {every!r}: give an integer, at least 1")
    if every > 1 and not has_optimizer:
        raise ConfigError(
            f"every = {every} counts the steps of an optimizer, but no optimizer was passed: call join(model, optimizer)"
        )
    return int(every)


@dataclass(frozen=True)
class Options:
    """The arguments of `join`.

    Attributes:
        hooked: Whether the optimizer supports PyTorch's step hooks.
        config: The path of a configuration file, or an empty string.
        keys: The configuration keys that were passed as keyword arguments.
        is_sgd: Whether the optimizer is SGD, for which LT-ADMM-CC has other defaults.
        averages_gradients: Whether `join` must average them within a host, because neither DDP nor FSDP does.
        normalizes_steps: Whether the optimizer is known to divide its steps by the size of the gradients, as Adam does.
    """

    has_optimizer: bool
    hooked: bool
    every: int | None
    config: str
    keys: dict[str, Any]
    overlap: bool = False
    is_sgd: bool = False
    agent: str | None = None
    averages_gradients: bool = False
    normalizes_steps: bool = True

    def __post_init__(self) -> None:
        checked_interval(1 if self.every is None else self.every, self.has_optimizer)
        if self.overlap not in (True, False):
            raise ConfigError(f"overlap = {self.overlap!r}: give True or False")
        if self.agent not in (None, *AGENTS):
            raise ConfigError(f'agent = {self.agent!r:.40}: give "host" or "rank"{nearest(str(self.agent), AGENTS)}')
        if self.config and self.keys:
            raise ConfigError(
                f'{next(iter(self.keys))} cannot be given together with config = "{self.config}": set it in that file'
            )

    @property
    def interval(self) -> int:
        """Return the steps between two exchanges, until the script sets `Peers.every`."""
        return int(self.every or 1)

    def names_graph(self, e: Experiment) -> bool:
        """Return whether the user has named a topology, or changed any key of [graph] other than `agents`."""
        arguments = self.arguments
        table = arguments.get("graph", {})
        named = not isinstance(table, dict) or "topology" in table or arguments.keys() & {"topology", "graph.topology"}
        return bool(named) or replace(e.graph, agents=0) != type(e.graph)()

    @cached_property
    def arguments(self) -> dict[str, Any]:
        if self.config:
            return read(self.config)
        return self.keys

    def parsed(self, default: str, method: dict[str, Any] | None = None) -> Experiment:
        """Return the configuration from the file or the keyword arguments of `join`.

        If the arguments name no method, `default` is used. The entries of `method` replace those of [algorithm].
        """
        arguments = self.arguments
        method = method or {}
        if self.config and method and isinstance(table := arguments.get("algorithm"), dict):
            method = {"name": default, **table, **method}  # An override of the name drops the file's other keys.
        overrides = {f"algorithm.{key}": value for key, value in method.items()}
        if self.config:
            with logs.listening(mute=True):  # `arguments` has warned of the file, and no key is really dropped.
                e = load(self.config, list(overrides.items()))
        else:
            e = configure(**{"algorithm": default, **self.keys, **overrides})
        if names_transport_key(arguments, "timeout"):
            return e
        return replace(e, transport=replace(e.transport, timeout=DEFAULT_TIMEOUT))

    @cached_property
    def given(self) -> set[str]:
        """Return the names of all keyword arguments, and of the keys of [algorithm] that the user has given."""
        table = self.arguments.get("algorithm")
        dotted = {key.split(".")[1] for key in self.keys if key.startswith("algorithm.")}
        return {*self.keys, *dotted, *(table if isinstance(table, dict) else ())}

    @cached_property
    def named_method(self) -> Any:
        """Return the name of the method as the user has given it, or None."""
        method = self.arguments.get("algorithm.name", self.arguments.get("algorithm"))
        if isinstance(method, dict):
            return method.get("name")
        return method

    @property
    def key_of_parts(self) -> str:
        """Return the first of the `PARTS_KEYS` that the user has given, or an empty string."""
        for key in PARTS_KEYS:
            if key in self.given:
                return key
        return ""

    def not_given(self, defaults: dict[str, Any]) -> dict[str, Any]:
        return {key: value for key, value in defaults.items() if key not in self.given}
