"""Import paths of earlier releases. They keep working, with a DeprecationWarning that names the new path."""

from __future__ import annotations

import sys
import warnings
from collections.abc import Callable
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder
from itertools import product
from types import ModuleType
from typing import Any

MOVED = {
    "allocation": "host",
    "assembly": "experiment.assembly metrics.rows metrics.snapshots metrics.names metrics.held_out storage.records",
    "autotune.direct": "autotune.climb autotune.own_models",
    "autotune.proximal": "autotune.climb",
    "autotune.learning_rate": "autotune.climb autotune.own_models autotune.constants _compat.step_search",
    "autotune.step_sizes": "_compat.step_search autotune.pattern autotune.testbed autotune.grid",
    "changing": "graph.time_varying",
    "checkpoint": "storage.checkpoint runner.resuming.checkpoint_choice",
    "cli": "cli.parser cli.commands cli.comparing cli.reporting",
    "cli.network_preview": "cli.neural_preview",
    "cli.status": "transport.status",
    "compression": "autotune.compression",
    "contracts": "testing.components",
    "cores": "host",
    "coroutine": "torch.loop.engines.coroutine",
    "device": "kernels.devices",
    "experiment": "experiment.schema experiment.parsing",
    "experiment.checkpoint": "storage.checkpoint runner.resuming.checkpoint_choice",
    "experiment.choice": "algorithms.choice",
    "experiment.metrics": "metrics.rows metrics.snapshots metrics.names metrics.held_out storage.records",
    "experiment.notebook": "experiment.from_python",
    "experiment.relabel": "runner.resuming.relabel",
    "experiment.site_metrics": "metrics.held_out",
    "experiment.task_metrics": "networks.task_evaluator",
    "experiment.tasks": "networks.task_loading",
    "folder": "storage.folder",
    "graph": "graph.graph graph.weights",
    "metrics": "metrics.rows metrics.snapshots metrics.names metrics.held_out storage.records",
    "mixing": "graph.weights graph.summary",
    "neighborhood.base": "neighborhood.neighborhood neighborhood.layout neighborhood.exchange neighborhood.means "
    "neighborhood.encoding neighborhood.turns",
    "neighborhood.handles": "neighborhood.exchange neighborhood.means",
    "neighborhood.mpi": "transport.mpi neighborhood.mpi_neighborhood neighborhood.mpi_exchange",
    "neighborhood.watch": "transport.watchdog",
    "notebook": "experiment.from_python",
    "optimizers": "estimators.optimizers",
    "parameters": "registry",
    "patience": "neighborhood.stragglers",
    "preparation.network": "preparation.communication",
    "preparation.rates": "timing.rates",
    "prepare": "preparation.prepare host logs",
    "printing": "cli.printing cli.tables",
    "problems.intercept": "problems.penalty",
    "problems.kind": "kinds.base",
    "problems.network": "problems.neural kinds.neural",
    "problems.networks": "networks.models",
    "problems.torch_module": (
        "networks.array_problem networks.tensors networks.losses networks.keys networks.checks networks.array_model"
    ),
    "problems.training_mode": "networks.training_mode",
    "pruning": "torch.pruning",
    "recorder": "storage.recorder storage.records",
    "report": "report.reading.runs",
    "report.clock": "report.reading.modelled_time",
    "report.extras": "errors",
    "report.holdings": "report.drawing.setting_plots",
    "report.ignored": "report.tables.notes",
    "report.live": "report.page_data",
    "report.properties": "report.drawing.cost_plots",
    "report.twins": "report.tables.notes",
    "runner": "runner.driver runner.outcome runner.progress runner.running.signals runner.resuming.resume "
    "runner.running.attempt runner.running.output runner.judging.health runner.judging.course "
    "runner.judging.final_checks preparation.prepare",
    "runner.network": "preparation.communication",
    "runner.task_setup": "networks.task_kind",
    "steps": "_compat.step_search autotune.pattern autotune.testbed autotune.grid",
    "steps.bias": "autotune.error_floor",
    "steps.copy": "autotune.surrogate",
    "steps.rates": "autotune.climb _compat.step_search",
    "steps.track": "autotune.trial",
    "study": "study.grid",
    "survivors": "runner.resuming.recovery",
    "torch": "torch.loop.choice.options torch.loop.choice.traits torch.loop.choice.method torch.loop.engines.flat",
    "torch.checks": "torch.loop.checks.arguments",
    "torch.coroutine": "torch.loop.engines.coroutine",
    "torch.elastic": "torch.loop.pairs",
    "torch.elastic.training": "torch.loop.pairs.elastic",
    "torch.engines": "torch.loop.joining",
    "torch.engines.pairs": "torch.loop.pairs.engine",
    "torch.engines.primal_dual": "torch.loop.engines.gossip",
    "torch.exits": "launcher",
    "torch.files": "torch.loop.saving.storage",
    "torch.hooks": "torch.loop.optimizer.optimizer_hooks",
    "torch.loop.elastic": "torch.loop.pairs",
    "torch.loop.elastic.training": "torch.loop.pairs.elastic",
    "torch.loop.engines.pairs": "torch.loop.pairs.engine",
    "torch.loop.saving.migration": "_compat.training_states",
    "torch.migration": "_compat.training_states",
    "torch.notes": "torch.loop.core.monitor",
    "torch.primal_dual": "torch.loop.engines.gossip torch.loop.optimizer.correction torch.loop.model.parameters",
    "torch.rows": "torch.loop.engines.flat",
    "torch.states": "torch.loop.saving.checkpoint",
    "testing": "testing.algorithm testing.components",
}
"""For each former module of `decentral`, the modules that define its names, in the order in which they are searched."""
REFILED = {
    ("", "cli"): "arguments bench installation preview",
    ("", "experiment"): "memory",
    ("", "graph"): "effective spectrum",
    ("", "neighborhood"): "message ranks",
    ("", "_compat"): "first_keys",
    ("", "runner.models"): "prediction",
    ("", "runner.running"): "provenance",
    ("", "storage"): "formats",
    ("data", "_compat"): "first_reader",
    ("experiment storage", "_compat"): "wrong_start",
    ("", "study"): "trials tuning workers",
    ("bench", "cli.bench"): "auto ddp exchange kernels rounds steps target trainers workload",
    ("experiment", "metrics"): "own_metrics running_statistics",
    ("experiment", "storage"): "folder npz recorder records",
    ("neighborhood", "transport"): "channel collectives fragments gpu_sharing host_names liveness mailbox overhead "
    "progress rendezvous roll_call serialization tags thread_gpu watchdog",
    ("runner", "preparation"): "cache checks common_data inputs prepare sites starting_points",
    ("runner preparation", "_compat"): "stored_graph",
    (
        "runner",
        "runner.running",
    ): "attempt clock heartbeat output provenance recipe signals termination training_log user_log",
    (
        "runner",
        "runner.judging",
    ): "advice best course final_checks findings gradient_bound health hindsight intercept_bias judge "
    "metrics_traffic remedies stopping target_checks task_faults uneven_sites",
    (
        "runner",
        "runner.resuming",
    ): "changed_inputs checkpoint_choice copies newest_copy past recovery relabel resume site_tables survivors",
    ("runner", "runner.models"): "coefficient_table linear_model model_choice model_export own_model prediction",
    (
        "report",
        "report.reading",
    ): "budget groups keys modelled_time naming replayed retuning runs targets tuned unrecorded",
    (
        "report",
        "report.tables",
    ): "at_budget columns compare comparison differences graph_verdict latex notes order recorded rows tidy verdict",
    (
        "report",
        "report.drawing",
    ): "choice cost_plots figures heat_maps marked_points own_axes palette plots setting_plots "
    "size_plots training_plots",
    ("report", "_compat"): "uneven",
    ("runner", "self_check"): "gpu_fallback gpu_kernels gpu_samples",
    ("runner", "storage"): "final verification",
    ("steps", "autotune"): "forecast search",
    ("torch", "torch.ddp"): "compression gradient_checks gradient_scales nodes quantized_mean",
    ("torch", "torch.loop"): "averaging peers",
    ("torch", "torch.loop.checks"): "identical_data sharded_optimizers",
    ("torch", "torch.loop.optimizer"): "correction dual iterations muon optimizer_hooks optimizers weight_copies",
    ("torch", "torch.loop.saving"): "checkpoint frozen model_state storage",
    ("torch torch.loop", "torch.loop.choice"): "options",
    ("torch torch.loop", "torch.loop.core"): "monitor training",
    ("torch torch.loop", "torch.loop.model"): "overlap parameters sample shadow",
    ("torch torch.loop", "torch.loop.ranks"): "agents connection job link relay team",
    ("torch torch.loop torch.loop.optimizer", "torch.loop.core"): "clipping",
    ("torch torch.loop.saving", "torch.loop.model"): "load_detection",
    ("torch.elastic torch.loop.elastic", "torch.loop.pairs"): "catch_up matchmaking",
    ("torch.elastic torch.loop.elastic", "torch.loop.ranks"): "calls ending roster",
    ("torch.engines", "torch.loop.engines"): "base coroutine flat",
    ("torch.engines torch.loop.engines", "torch.loop.pairs"): "buckets gains",
}
"""The modules that have kept their name, by their former packages and their current one. "" is `decentral`."""
for (_formers, _current), _modules in REFILED.items():
    for _former, _module in product(_formers.split(" "), _modules.split()):
        MOVED[f"{_former}.{_module}".lstrip(".")] = f"{_current}.{_module}"
PACKAGES = ("cli", "experiment", "graph", "metrics", "report", "runner", "study", "testing", "torch")
"""Former modules whose name is now that of a package, which uses `former_name`."""
RENAMED: dict[str, str] = {
    "cli:_parser": "cli.parser:build_parser",
    "experiment.tasks:load": "networks.task_loading:load_task",
    "memory:size": "logs:byte_text",
    "memory:there_is": "experiment.memory:available_memory",
    "printing:plan": "cli.tables:print_plan",
    "printing:tell": "cli.printing:print_outcome",
    "printing:tell_pruned": "cli.tables:print_pruned",
    "printing:tell_study": "cli.tables:print_study",
    "problems.network:Network": "problems.neural:NeuralProblem",
    "problems.network:NetworkKind": "kinds.neural:NeuralKind",
    "torch:PATIENCE": "torch.loop.choice.options:DEFAULT_TIMEOUT",
    "torch:THEIR_KEYS": "torch.loop.choice.traits:INSIDE_KEYS",
    "torch:Unseen": "torch.loop.engines.flat:ParameterShapes",
    "torch.engines.primal_dual:PrimalDualEngine": "torch.loop.engines.gossip:GossipEngine",
    "torch.primal_dual:PrimalDualEngine": "torch.loop.engines.gossip:GossipEngine",
    "torch.exits:note": "launcher:note_exit",
    "torch.notes:Notes": "torch.loop.core.monitor:Monitor",
    "torch.rows:RowEngine": "torch.loop.engines.flat:FlatEngine",
    "torch.rows:Unseen": "torch.loop.engines.flat:ParameterShapes",
    "tuning:tell": "cli.tables:print_tuned",
    "prepare:AGAIN": "autotune.plan:MAX_RESTARTS",
    "prepare:KEPT": "preparation.cache:MAX_DATA",
    "prepare:LARGEST": "preparation.prepare:MAX_CURVATURE",
    "prepare:MANY": "preparation.prepare:OVERDETERMINED",
    "runner:AGAIN": "autotune.plan:MAX_RESTARTS",
    "runner:BEAT": "runner.running.attempt:HEARTBEAT",
    "runner:FIRST": "runner.running.attempt:CHECKPOINT_INTERVAL",
    "runner:MOST": "runner.judging.course:LARGEST_SCALE",
    "runner:Run": "runner.running.attempt:Attempt",
    "runner:SETTLED": "runner.judging.health:WARM_UP",
    "runner:SHARE": "runner.running.attempt:CHECKPOINT_SHARE",
    "survivors:sentence": "runner.resuming.recovery:describe",
    "folder:PATIENCE": "storage.folder:LOCK_TIMEOUT",
    "neighborhood.watch:PATIENCE": "transport.watchdog:GRACE_FACTOR",
    "neighborhood.watch:Watch": "transport.watchdog:Watchdog",
    "compression:Plain": "autotune.surrogate:ExactOracle",
    "compression:in_words": "autotune.compression:describe",
    "steps.copy:copy_of": "autotune.surrogate:fit",
    "steps.copy:descend": "autotune.surrogate:lbfgs_path",
    "steps.copy:sample_of": "autotune.surrogate:reduced_problem",
    "steps.copy:slopes": "autotune.surrogate:gradients_at",
    "steps.copy:squared_slope": "autotune.surrogate:grad_norm_sq",
    "steps.copy:thinned": "autotune.surrogate:subsample",
    "steps.search:SINGLE": "autotune.constants:FIELDS",
    "steps.search:columns": "autotune.forecast:columns",
    "steps.search:flat": "autotune.forecast:flat",
    "steps.search:grows": "autotune.forecast:grows",
    "steps.search:late": "autotune.search:biased_gossip",
    "steps.track:Counted": "autotune.trial:CountingOracle",
    "steps.track:Look": "autotune.forecast:Point",
    "steps.track:Track": "autotune.trial:Trials",
    "steps.track:reading": "autotune.trial:gradient_counts",
}
"""A map from "former module:former name" to the current "module:name"."""


def _locate(old: str, name: str) -> tuple[ModuleType, str]:
    """Return the current module and name of `name` in the former module `old`, or raise AttributeError."""
    if target := RENAMED.get(f"{old}:{name}"):
        new, _, renamed = target.partition(":")
        if hasattr(module := import_module(f"decentral.{new}"), renamed):
            return module, renamed
    if not name.startswith("__") or name == "__all__":
        for new in MOVED[old].split():
            if hasattr(module := import_module(f"decentral.{new}"), name):
                return module, name
    raise AttributeError(f"module 'decentral.{old}' has no attribute {name!r}")


def _warn(old: str, new: str) -> None:
    """Warn at the first frame outside this module and the import system."""
    frame, level = sys._getframe(), 1
    while frame.f_back and frame.f_globals.get("__name__", "").partition(".")[0] in ("decentral", "importlib"):
        level += "importlib._bootstrap" not in frame.f_code.co_filename  # `warnings` skips these frames itself
        frame = frame.f_back
    warnings.warn(f"{old} has moved to {new}", DeprecationWarning, stacklevel=level)


def former_name(package: str, name: str) -> Any:
    """The value of a name that a package had when it was a module, and does not export. Raises AttributeError."""
    if f"{package}.{name}".removeprefix("decentral.") in MOVED:
        return import_module(f"{package}.{name}")
    # a submodule, not imported yet
    if name.startswith("__") or PathFinder.find_spec(name, sys.modules[package].__path__):
        raise AttributeError(f"module {package!r} has no attribute {name!r}")
    module, new = _locate(package.removeprefix("decentral."), name)
    _warn(f"{package}.{name}", f"{module.__name__}.{new}")
    return getattr(module, new)


class Forwarding(ModuleType):
    """A module that sets and deletes its former names where they are now, so that `mock.patch` works on them."""

    _deleted: dict[str, tuple[ModuleType, str]] = {}

    def __setattr__(self, name: str, value: Any) -> None:
        if place := self._deleted.pop(f"{self.__name__}:{name}", None):
            setattr(*place, value)
        elif isinstance(value, Alias) and callable(vars(self).get(name)):
            pass  # Importing the former module report.groups must not replace the function of that name.
        elif name in vars(self) or name.startswith("__") or isinstance(value, ModuleType) or not hasattr(self, name):
            super().__setattr__(name, value)
        else:
            setattr(*_locate(self.__name__.removeprefix("decentral."), name), value)

    def __delattr__(self, name: str) -> None:
        if name in vars(self):
            super().__delattr__(name)
        else:
            self._deleted[f"{self.__name__}:{name}"] = place = _locate(self.__name__.removeprefix("decentral."), name)
            delattr(*place)


class FormerModule(Forwarding):
    """A package that was a module. It forwards the names that it does not export."""

    def __getattr__(self, name: str) -> Any:
        return former_name(self.__name__, name)


def keep_former_names(package: str) -> None:
    """Make a package a `FormerModule`; the last statement of its `__init__` calls this."""
    sys.modules[package].__class__ = FormerModule


class Alias(Forwarding):
    """A former module. Reading or setting an attribute acts on the module that has it now."""

    def __getattr__(self, name: str) -> Any:
        old = self.__name__.removeprefix("decentral.")
        if f"{old}.{name}" in MOVED:
            return import_module(f"{self.__name__}.{name}")
        try:
            return getattr(*_locate(old, name))
        except AttributeError:
            if name != "__all__":
                raise
            return dir(self)

    def __dir__(self) -> list[str]:
        old = self.__name__.removeprefix("decentral.")
        names = {name for new in MOVED[old].split() for name in dir(import_module(f"decentral.{new}"))}
        names |= {key.removeprefix(f"{old}:") for key in RENAMED if key.startswith(f"{old}:")}
        return sorted(name for name in names if not name.startswith("_"))

    def __reduce__(self) -> tuple[Callable[[str], ModuleType], tuple[str]]:
        """Pickle by reference, so that ``pool.map(decentral.mixing, graphs)`` works."""
        return import_module, (self.__name__,)


class MixingAlias(Alias):
    """``decentral.mixing``, which is public both as a function and as a former module. It does not warn."""

    def __call__(self, /, graph: Any, name: str = "metropolis", **params: Any) -> Any:
        """Return the mixing matrix of a rule, as `decentral.graph.mixing` does."""
        return self.mixing(graph, name, **params)


class Finder:
    """Finds and loads former modules. It comes first, because `git pull` leaves folders such as steps/__pycache__ behind."""

    @classmethod
    def find_spec(cls, name: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        package, _, old = name.partition(".")
        if package != "decentral" or old not in MOVED or old in PACKAGES:
            return None
        return ModuleSpec(name, cls, is_package=any(other.startswith(f"{old}.") for other in MOVED))  # type: ignore[arg-type]

    @staticmethod
    def create_module(spec: ModuleSpec) -> ModuleType:
        return (MixingAlias if spec.name == "decentral.mixing" else Alias)(spec.name)

    @staticmethod
    def exec_module(module: ModuleType) -> None:
        if not isinstance(module, MixingAlias):
            new = MOVED[module.__name__.removeprefix("decentral.")].split()[0]
            _warn(module.__name__, f"decentral.{new}")


sys.meta_path.insert(0, Finder)
