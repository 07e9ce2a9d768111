"""This module turns the arguments of `join` into a configuration of the graph and the method."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass, fields
from enum import Enum
from typing import Any

from msgspec.structs import replace

from decentral import algorithms, logs
from decentral.algorithms.lt_admm_cc_adamw import LTADMMCCInner
from decentral.algorithms.replicas import suits
from decentral.errors import ConfigError, nearest
from decentral.experiment import Experiment, load
from decentral.experiment.graphs import topologies
from decentral.experiment.notebook import configure
from decentral.experiment.parsing import read
from decentral.problems import nonsmooth
from decentral.torch.loop.engines import INSIDE_OPTIMIZER, Engine, FlatEngine
from decentral.torch.loop.engines.common_model import CommonModelEngine
from decentral.torch.loop.optimizer import optimizers
from decentral.torch.loop.optimizer.dual import Rule

log = logs.Logger(__name__, stderr=True)

STEP = 0.1
"""This is the default `step_size` of a method that receives gradients, because `join` was given no optimizer."""
PATIENCE = 600.0
"""This is the default of `transport.timeout` in seconds. It is long, because a rank may be busy with an evaluation."""
THEIR_KEYS = {"name", "compressor", "dual_step", "mixing_momentum", "mixing_step", "penalty", "delay", "parts", "gains"}
THEIR_KEYS |= {"exchange", "outer_momentum"}
"""A method that works inside the optimizer accepts only these keys. The user's optimizer determines the others."""
LEAD_KEYS = {"step_size", "mixing_step", "reference_step", "warm_start", "estimator"}
"""If one of these keys is given and no method is named, `join` uses LEAD."""
AGENTS = ("host", "rank")
INNER = "lt-admm-cc-inner"
RECIPE = {"delay": True, "compressor": "eden:2"}
RECIPE_KEYS = {"parts", "exchange"}
"""If one of these is given and no method is named, `join` uses LT-ADMM-CC with AdamW with the defaults of `RECIPE`."""


class Defaults(Enum):
    """The release whose default method applies, so that a saved state resumes with the method that made it."""

    CURRENT = "pairs"
    V0_9 = "block"
    """Up to release 0.9 "lt-admm-cc-inner" had block gains, and "lt-admm-cc" with `penalty` or `dual_step` was form E."""
    V0_4 = "lt-admm-cc-inner"
    """Up to release 0.4 this method had a mixing step of 0, and "lt-admm-cc" did not select it with `eden`."""
    V0_2 = "primal-dual"
    """It also serves states of release 0.3 in which "lt-admm-cc" ran inside the optimizer despite ``published=True``."""
    V0_1 = "lead"
    """Release 0.1 applied LEAD to the change that the optimizer makes to the parameters."""


def method_name(e: Experiment) -> str:
    return str(e.algorithm["name"]).rpartition(":")[2]


def names_timeout(arguments: dict[str, Any]) -> bool:
    transport = arguments.get("transport")
    if isinstance(transport, dict) and "timeout" in transport:
        return True
    return "timeout" in arguments or "transport.timeout" in arguments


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
    """The arguments of `join`, from which the configuration and the engine that performs the exchanges are derived.

    Attributes:
        hooked: Whether the optimizer supports PyTorch's step hooks.
        config: The path of a configuration file, or an empty string.
        keys: The configuration keys that were passed as keyword arguments.
        is_sgd: Whether the optimizer is SGD, for which LT-ADMM-CC has other defaults.
        averages_gradients: Whether `join` must average them within a host, because neither DDP nor FSDP does.
    """

    has_optimizer: bool
    hooked: bool
    every: int | None
    config: str
    keys: dict[str, Any]
    overlap: bool = False
    defaults: Defaults = Defaults.CURRENT
    is_sgd: bool = False
    agent: str | None = None
    averages_gradients: bool = False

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

    def experiment(self, agents: int) -> Experiment:
        """Return the configuration for this number of agents, or raise a DecentralError if the arguments are invalid."""
        displacement = self.defaults is Defaults.V0_1
        if not self.hooked and self._asks_for_recipe():
            key = max(RECIPE_KEYS & self._given())
            raise ConfigError(
                f"{key} needs an optimizer with PyTorch's step hooks: call join(model, optimizer, {key}=...)"
            )
        if self.hooked and (self._asks_for_recipe() or not displacement):
            e = self._preferred()
        else:
            e = self._parsed("lead")
        if e.algorithm.get("compressor", {}).get("name") == "auto":
            raise ConfigError('join does not support compressor "auto": name a compressor, e.g. compressor="quantize"')
        if e.algorithm["name"] == "pairs" and not self.names_graph(e):
            e = replace(e, graph=replace(e.graph, topology="one-peer"))
        if e.network.burst or not e.network.is_reliable:
            raise ConfigError(
                "[network] simulates lost messages and sleeping agents in decentral.run, and join trains on the real "
                'network: leave it out. For ranks that are slow or fail, give patience or on_loss="continue"'
            )
        if e.time.is_per_agent:
            raise ConfigError("[time] models links and speeds, and join trains on the real network: leave it out")
        if not e.schedule.is_constant:
            raise ConfigError("[schedule] is for decentral.run: with join, use a scheduler of torch.optim.lr_scheduler")
        for key in sorted(self.keys.keys() & nonsmooth.KEYS & e.problem.keys()):
            raise ConfigError(f"{key} is for decentral.run: join minimizes the loss that your script computes")
        self._check_patience(e)
        if self.agent == "host" and not self.inside(e):
            raise ConfigError(
                f'agent="host" needs a method that works inside your optimizer, but this training has "{method_name(e)}": '
                'call join(model, optimizer, parts=8, agent="host")'
            )
        if agents == 1:
            topologies.refuse_unknown(e.graph.topology)
            graph = replace(e.graph, topology="ring", agents=1, params={}, weights="metropolis")
        elif e.graph.agents in (0, agents):
            graph = replace(e.graph, agents=agents)
        else:
            unit = self.agent or "rank"
            raise ConfigError(
                f"graph.agents = {e.graph.agents} on {agents} {unit}s: join needs exactly one agent per {unit}"
            )
        return replace(e, graph=graph, algorithm=self._method(e, displacement))

    def names_graph(self, e: Experiment) -> bool:
        """Return whether the user has named a topology, or changed any key of [graph] other than `agents`."""
        arguments = self._arguments()
        table = arguments.get("graph", {})
        named = not isinstance(table, dict) or "topology" in table or arguments.keys() & {"topology", "graph.topology"}
        return bool(named) or replace(e.graph, agents=0) != type(e.graph)()

    def _check_patience(self, e: Experiment) -> None:
        if not e.transport.patience:
            return
        if e.algorithm["name"] in ("d-psgd", "atc-tracking"):  # They have a patience in configured runs.
            log.warning(
                f'patience has no effect with "{method_name(e)}" under join, so each step waits for all neighbors. '
                'To skip slow ranks, call join(model, optimizer, algorithm="pairs", patience=...)'
            )
            return
        if "parts" in self._given():
            raise ConfigError(
                "patience and parts exclude each other, because parts keep replicas that every message must reach. Leave "
                "out patience for a narrow link. For slow ranks, call join(model, optimizer, patience=...) without parts"
            )
        if not self.is_elastic(e):
            raise ConfigError(
                f'patience = {e.transport.patience:g} needs the method "pairs" and an optimizer, but this training has '
                f'"{method_name(e)}": give algorithm="pairs", or leave patience out'
            )
        if e.algorithm["delay"]:
            raise ConfigError(
                "patience and delay exclude each other, because a delayed exchange must wait for its partner"
            )

    def is_elastic(self, e: Experiment) -> bool:
        """Return whether the other ranks continue without one that is slow, hangs or has crashed, which needs an `ElasticTraining`."""
        wanted = bool(e.transport.patience) or e.transport.on_loss == "continue"
        return wanted and self.inside(e) and e.algorithm["name"] == "pairs"

    def has_parts(self, e: Experiment) -> bool:
        return self.inside(e) and bool(RECIPE_KEYS & self._given())

    def hides_parts(self, e: Experiment) -> bool:
        """Return whether the user has asked for parts that travel beside the gradients."""
        return self.has_parts(e) and bool(e.algorithm["delay"])

    def inside(self, e: Experiment) -> bool:
        """Return whether the method works inside the optimizer, by adding a dual variable in its step hooks."""
        return e.algorithm["name"] in INSIDE_OPTIMIZER and self.hooked

    def engine(self, e: Experiment) -> type[Engine]:
        """Return the engine that runs the method of this configuration."""
        if self.inside(e) and e.algorithm.get("exchange") == "mean":
            return CommonModelEngine
        return INSIDE_OPTIMIZER[e.algorithm["name"]] if self.inside(e) else FlatEngine

    def expectation(self, optimizer: Any, e: Experiment, rule: Rule | None) -> str:
        """Return a warning if the method cannot give the result of all-reduce with this optimizer, or the empty string.

        `rule` is how the method corrects the optimizer, if it does.
        """
        kind = type(optimizer).__name__
        if not self.has_optimizer:
            return "an optimizer steps this model, but join was not given it, so nothing is exchanged: call join(model, optimizer)"
        if not optimizers.has_hooks(optimizer):
            return f"{kind} has no step hooks of torch.optim.Optimizer: call peers.step() after each optimizer.step()"
        if not self.inside(e):
            return ""
        if rule is None and optimizers.finds_own_step_size(optimizer):
            return (
                f"{kind} finds its own step size, and is not corrected here: expect a higher loss than with DDP where the "
                'ranks\' data differ. join(model, optimizer, parts=8, exchange="mean") corrects it'
            )
        if rule is None:
            return (
                f"with {kind} the parameters are averaged with the neighbors but not corrected: expect a higher loss than with "
                "DDP, above all where the ranks' data differ. A new training with join(model, optimizer, parts=1) corrects "
                "any optimizer"
            )
        if rule.caveat:
            return f"{kind} {rule.caveat}"
        return ""

    def _arguments(self) -> dict[str, Any]:
        if self.config:
            return read(self.config)
        return self.keys

    def _refuse_misspelled_parts(self) -> None:
        """`configure` cannot suggest the `RECIPE_KEYS`, because the default methods lack them."""
        if self._named_method() is not None:
            return
        for key in self.keys.keys() - RECIPE_KEYS:
            if guess := nearest(key, sorted(RECIPE_KEYS), cutoff=0.8):
                raise ConfigError(f'unknown key "{key}"{guess}')

    def _parsed(self, default: str, method: dict[str, Any] | None = None) -> Experiment:
        """Return the configuration from the file or the keyword arguments of `join`.

        If the arguments name no method, `default` is used. The entries of `method` replace those of [algorithm].
        """
        arguments = self._arguments()
        method = method or {}
        if self.config and method and isinstance(table := arguments.get("algorithm"), dict):
            method = {"name": default, **table, **method}  # An override of the name drops the file's other keys.
        overrides = {f"algorithm.{key}": value for key, value in method.items()}
        if self.config:
            e = load(self.config, list(overrides.items()))
        else:
            self._refuse_misspelled_parts()
            e = configure(**{"algorithm": default, **self.keys, **overrides})
        if names_timeout(arguments):
            return e
        return replace(e, transport=replace(e.transport, timeout=PATIENCE))

    def _given(self) -> set[str]:
        """Return the names of all keyword arguments, and of the keys of [algorithm] that the user has given."""
        table = self._arguments().get("algorithm")
        dotted = {key.split(".")[1] for key in self.keys if key.startswith("algorithm.")}
        return {*self.keys, *dotted, *(table if isinstance(table, dict) else ())}

    def _named_method(self) -> Any:
        """Return the name of the method as the user has given it, or None."""
        arguments = self._arguments()
        method = arguments.get("algorithm.name", arguments.get("algorithm"))
        if isinstance(method, dict):
            return method.get("name")
        return method

    def _asks_for_recipe(self) -> bool:
        return bool(RECIPE_KEYS & self._given()) and self._named_method() is None

    def _recipe(self) -> Experiment:
        added = {key: value for key, value in RECIPE.items() if key not in self._given()}
        e = self._parsed(INNER, {"name": INNER, **added})
        words = "".join(f", {key}={value!r}" for key, value in added.items())
        log.info(f"{max(RECIPE_KEYS & self._given())} selects LT-ADMM-CC in your optimizer: algorithm={INNER!r}{words}")
        return e

    def _lt_admm_cc(self) -> Experiment:
        """Return LT-ADMM-CC with AdamW for the name "lt-admm-cc", unless the arguments need one of the paper's forms."""
        given = self._given()
        paper = algorithms.load("lt-admm-cc")
        form_keys = {field.name for field in fields(paper)}
        has_inner_keys = bool(given & THEIR_KEYS - form_keys - {"name"})
        reasons = sorted(given & form_keys - THEIR_KEYS)
        if "estimator" in given and not has_inner_keys:
            reasons.append("estimator")
        if self.defaults is not Defaults.CURRENT and not has_inner_keys:
            reasons += sorted(given & {"penalty", "dual_step"})
        if self._arguments().get("published") and self.defaults is not Defaults.V0_2:
            reasons.append("published")
        if not reasons:
            method = {"name": INNER}
            if "compressor" not in given:
                method["compressor"] = configure(algorithm="lt-admm-cc").algorithm["compressor"]
            e = self._parsed(INNER, method)
            takes = LTADMMCCInner.takes if self.defaults in (Defaults.CURRENT, Defaults.V0_9) else suits
            if has_inner_keys or takes(e.method()[0].compressor):
                return e
            reasons.append("this compressor")
        e = self._parsed("lt-admm-cc")
        if not given & {"form", "published"}:
            log.info(f"with {reasons[0]}, \"lt-admm-cc\" runs the paper's method on the optimizer's displacement")
        return e

    def _preferred(self) -> Experiment:
        """Return a configuration whose method works inside the optimizer, unless the arguments require another method."""
        given = self._given()
        if self._asks_for_recipe():
            return self._recipe()
        if self._named_method() == "lt-admm-cc":
            return self._lt_admm_cc()
        if self.config or given & {"algorithm", "name"}:
            return self._parsed("lead")
        if lead_keys := sorted(given & LEAD_KEYS):
            why = f"{lead_keys[0]} is a key of LEAD"
        elif (pairs := self._pairs()) is not None:
            return pairs
        else:
            e = self._implied("primal-dual")
            if suits(e.method()[0].compressor):
                return e
            why = "primal-dual needs a quantizer with about 4 bits or more, and fails with this compressor"
        e = self._implied("lead")
        log.warning(
            f"{why}, so LEAD is used on the optimizer's displacement. It takes more memory, and its loss is higher than DDP's"
        )
        return e

    def _implied(self, name: str) -> Experiment:
        """Return the configuration with a method that the user has not named. A key that it lacks is not called unknown."""
        try:
            return self._parsed(name)
        except ConfigError:
            own_keys = {field.name for field in fields(algorithms.load(name))}
            inner_keys = THEIR_KEYS & {field.name for field in fields(LTADMMCCInner)}
            for key in sorted(self._given() & inner_keys - own_keys):
                raise ConfigError(
                    f'{key} is given, but the other arguments select "{name}", which does not have it. '
                    "LT-ADMM-CC has it: add parts=1, or more parts for a narrow link"
                ) from None
            raise

    def _pairs(self) -> Experiment | None:
        """Return the configuration with "pairs", the default method, or None if it does not apply.

        The method does not apply with the defaults of older releases, on a static graph, or if the user has given a key
        that "pairs" does not accept, such as a compressor.
        """
        if self.defaults in (Defaults.CURRENT, Defaults.V0_9, Defaults.V0_4):
            with suppress(ConfigError):
                e = self._parsed("pairs")
                family = e.graph.topology.partition(":")[0]
                if not self.names_graph(e) or family in topologies.CHANGING or topologies.base_of(family):
                    return e
        return None

    def _method(self, e: Experiment, displacement: bool) -> dict[str, Any]:
        """Return the table [algorithm] with the defaults that suit a user-defined training loop.

        Args:
            displacement: Whether the defaults of release 0.1 apply, in which `every` does not change the local steps.

        Raises:
            ConfigError: If the method or one of its keys conflicts with the user's optimizer.
        """
        method = dict(e.algorithm)
        given = self._given()
        # Only a method with a built-in optimizer has a usual step size.
        own_step = getattr(algorithms.load(method["name"]), "usual_step", None)
        if self.inside(e):
            if others := sorted(given & method.keys() - THEIR_KEYS):
                raise ConfigError(
                    f'algorithm.{others[0]} is given, but "{method["name"]}" takes its steps from your optimizer: leave it out. '
                    "every=K exchanges after every K-th step"
                )
        elif self.has_optimizer and own_step:
            raise ConfigError(
                f'algorithm "{method["name"]}" has a built-in optimizer: leave the optimizer out of join(model, ...)'
            )
        elif self.has_optimizer and self.every is not None and not displacement:
            # The optimizer's `every` steps are the local steps, so by default the method adds none.
            for key, value in (("local_steps", 1), ("probability", 1.0)):
                if key in method and key not in given:
                    method[key] = value
        if method.get("step_size") == "auto":  # The formulas need a smoothness constant, which is unknown.
            method["step_size"] = 1.0 if self.has_optimizer else own_step or STEP
        if method.get("delay") and not self.has_optimizer and method["name"] in INSIDE_OPTIMIZER:
            log.warning(
                "without an optimizer, each step waits for its exchange in spite of delay=True. To overlap them, call "
                "join(model, optimizer, delay=True)"
            )
        if method["name"] == INNER:
            method |= self._inner_defaults(given)
        is_form_a = method["name"] == "lt-admm-cc" and method.get("form") == "A"
        if is_form_a and self.defaults is not Defaults.CURRENT and "edge_reference" not in given:
            method["edge_reference"] = "damped"
        return method

    def _inner_defaults(self, given: set[str]) -> dict[str, Any]:
        """Return the keys of LT-ADMM-CC with AdamW that follow from the optimizer, or from the release of a saved state."""
        keys: dict[str, Any] = {}
        if self.defaults not in (Defaults.CURRENT, Defaults.V0_9):
            if "mixing_step" not in given:
                keys["mixing_step"] = 0.0
        elif self.has_optimizer and self.every:
            keys["local_steps"] = int(self.every)  # The default of mixing_step depends on them.
        if self.hooked and self.defaults is not Defaults.CURRENT and "gains" not in given:
            keys["gains"] = "block"
        if self.is_sgd:
            keys["optimizer"] = "sgd"
        return keys
