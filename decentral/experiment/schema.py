"""The typed tables of a configuration, and their conversion to TOML. `parsing` builds them from a file."""

import json
import math
from collections.abc import Mapping
from dataclasses import fields
from functools import cached_property, lru_cache
from pathlib import Path
from typing import Annotated, Any, Literal

import tomli_w
from msgspec import Struct, field, to_builtins

from decentral import algorithms, estimators, problems
from decentral.algorithms.choice import Origin
from decentral.algorithms.run_length import UNLIMITED
from decentral.algorithms.schedule import Schedule
from decentral.data import site_paths, sites
from decentral.data.rank_samples import RankSamples, is_per_rank
from decentral.data.registry import RECIPES
from decentral.errors import ConfigError, unknown
from decentral.experiment import digest, pickle_migration, starts
from decentral.experiment.digest import BENCHMARK, OBJECTIVE, POOLED
from decentral.experiment.factors import FACTORS, check_sweep
from decentral.experiment.graphs import topologies
from decentral.experiment.network_tables import NetworkTable as NetworkTable
from decentral.experiment.network_tables import TimeTable as TimeTable
from decentral.experiment.site_files import combined, site_digests
from decentral.experiment.table_keys import DataKeys, MethodKeys, ProblemKeys
from decentral.kinds import kind_of
from decentral.kinds.base import ProblemKind
from decentral.metrics import own_metrics
from decentral.metrics.names import METRICS, TEST_GROUPS, WORST
from decentral.registry import named
from decentral.registry.first_keys import drop_new_defaults
from decentral.roles import Declaration, Hashed, Role, Roles, declared, flat, put
from decentral.storage.records import COLUMNS


class GraphTable(Struct, frozen=True):
    """The table [graph].

    Attributes:
        topology: A family such as "ring" or "torus:4x4", "file:PATH", or "package.module:function".
        agents: The number of agents, or 0 if `topology` determines it.
        seed: The seed of a random graph. It defaults to the top-level seed.
        params: The parameters of the family.
        weights: The mixing matrix, as a name, a table with a name and parameters, or a file.
        label: The name of the graph in tables and figures.
    """

    topology: Annotated[str, Role.FROM_THE_START] = "ring"
    agents: Annotated[int, Role.FROM_THE_START] = 0
    seed: Annotated[int | None, Role.FROM_THE_START] = None
    params: Annotated[dict[str, Any], Role.FROM_THE_START] = field(default_factory=dict)
    weights: Annotated[str | dict[str, Any], Role.FROM_THE_START] = "metropolis"
    label: Annotated[str, Role.OUTPUT] = ""


class RecordTable(Struct, frozen=True):
    """The table [record]. The defaults differ for neural networks and for data with a test set.

    Attributes:
        every: The rounds between two rows of the trace.
        metrics: The metrics in each row.
        checkpoint: The rounds between checkpoints. With 0, they are written by elapsed time, the first after a minute.
        best: The metric by which the mean model of the best row is kept, or "".
        early_stopping: If it is not 0, the run ends after this many rows without a better value of `best`.
        tensorboard: Whether the rows are also written as TensorBoard events.
        final: Whether final.npz has the models of all agents, or only their mean.
        adaptive: Whether a large run may have fewer rows than `every` gives. It is set if `every` is a default.
        log: "file.py:function", which gets each new row of the trace and of training.csv on rank 0, or "".
        log_every: The rounds between two rows of a task's training.csv.
    """

    every: Annotated[int, Role.OUTPUT, Hashed.IN_DIGEST] = 1
    metrics: Annotated[list[str], Role.FROM_NOW_ON] = field(
        default_factory=lambda: ["grad_norm_sq", "consensus", "gap"]
    )
    checkpoint: Annotated[int, Role.OUTPUT] = 0
    best: Annotated[str, Role.FROM_THE_START] = ""
    early_stopping: Annotated[int, Role.STOPPING, Hashed.IN_ORIGIN] = 0
    tensorboard: Annotated[bool, Role.OUTPUT] = False
    final: Annotated[Literal["agents", "mean"], Role.OUTPUT] = "agents"
    adaptive: Annotated[bool, Role.OUTPUT] = False
    log: Annotated[str, Role.OUTPUT] = ""
    log_every: Annotated[int, Role.OUTPUT] = 4


WEIGHTINGS = ("equal", "samples")
LABEL = Declaration(Role.OUTPUT, Hashed.NOWHERE)
"""The declaration of algorithm.label, which no class has as a field."""


class TransportTable(Struct, frozen=True):
    """The table [transport].

    Attributes:
        placement: The assignment of agents to ranks: "block", "cyclic", "random", or the rank of each agent.
        timeout: The seconds to wait for a message or heartbeat before the run fails. 0 waits forever.
        on_loss: Whether the run stops or continues when a rank dies.
        patience: A rank that needs more than this multiple of the median time per round skips rounds. 0 waits for all.
        threads: The threads of the compiled kernels per rank. 0 uses the rank's cores.
        device_buffers: Whether MPI sends directly from GPU memory. "auto" means "no".
    """

    placement: Annotated[str | list[int], Role.EXECUTION] = "block"
    timeout: Annotated[float, Role.EXECUTION] = 60.0
    on_loss: Annotated[Literal["stop", "continue"], Role.EXECUTION] = "stop"
    patience: Annotated[float, Role.FROM_THE_START] = 0.0
    threads: Annotated[int, Role.EXECUTION] = 0
    device_buffers: Annotated[Literal["auto", "yes", "no"], Role.EXECUTION] = "auto"


class Fault(Struct, frozen=True):
    """An entry of [[faults]]: `agents` are removed after `round` rounds (0: before the start), and the others continue."""

    round: int
    agents: list[int]


TABLES: dict[str, Any] = {
    "graph": GraphTable,
    "record": RecordTable,
    "transport": TransportTable,
    "time": TimeTable,
    "network": NetworkTable,
    "schedule": Schedule,
}


class Top(Struct, frozen=True):
    """The first keys of `Experiment`, which are not typed tables."""

    name: Annotated[str, Role.OUTPUT] = ""
    seed: Annotated[int, Role.FROM_THE_START] = 0
    rounds: Annotated[int | Literal["auto"], Role.STOPPING] = 1000
    out: Annotated[str, Role.OUTPUT] = "results"
    target: Annotated[dict[str, float], Role.STOPPING] = field(default_factory=dict)
    dtype: Annotated[Literal["float64", "float32", "model"], Role.FROM_THE_START] = "float64"
    device: Annotated[str, Role.EXECUTION, Hashed.IN_DIGEST] = "cpu"
    x0: Annotated[str | float | list[Any] | dict[str, Any], Role.FROM_THE_START] = "zero"
    problem: Annotated[dict[str, Any], Role.FROM_THE_START] = field(default_factory=dict)
    data: Annotated[dict[str, Any], Role.FROM_THE_START] = field(default_factory=dict)
    algorithm: Annotated[dict[str, Any], Role.FROM_THE_START] = field(default_factory=dict)

    @property
    def has_auto_rounds(self) -> bool:
        """Whether the run goes on until its target, and chooses the work of its rounds."""
        return self.rounds == "auto"

    @property
    def most_rounds(self) -> int:
        """`rounds` as a number."""
        if self.rounds == "auto":
            return UNLIMITED
        return self.rounds


class TopKeys(Top, frozen=True):
    """All keys of a file that are not typed tables. In `Experiment` the newer ones come last, so that positional calls keep working."""

    published: bool = False
    epochs: float = 0.0
    max_rounds: int = 0
    extrapolate: bool | Literal["auto"] = False
    sweep: list[str] = field(default_factory=list)
    newton_finish: bool = False


NOT_KEYS = ("sources", "samples")
"""The fields of an `Experiment` that no file has."""


class Experiment(Top, frozen=True, dict=True):
    """The configuration of one run. Create it with `load`, `parse` or `configure`; the attributes are the keys of the file.

    Attributes:
        name: The name of the run. Its folder is out/name-digest.
        out: The folder that holds the run folders.
        seed: The seed of all random draws.
        rounds: The maximum number of rounds, or "auto" to solve a smooth convex problem to its target. Without `rounds`
            and `target`, an exact method on your own linear data runs until its coefficients are accurate.
        target: A level for each of some metrics. The run stops when all are at or below their level.
        dtype: The floating-point type of models and data. "model" is that of a task's module.
        device: "cpu", "cuda" or "cuda:N".
        x0: The initial point: "zero", "random", "model" (the initialization of a PyTorch module), one number for all
            entries, an array or a file.
        problem: The `name` of the loss, and its parameters.
        data: The `name` of the data set, and its parameters.
        algorithm: The `name` of the method, and its parameters.
        published: Whether methods run as published, so that neither defaults nor "auto" deviate from their papers.
        graph: The topology and the mixing matrix.
        record: The metrics of the trace, and the intervals between its rows and between checkpoints.
        transport: The placement of agents on ranks, and what happens if a rank is slow, hangs or dies.
        time: The modelled cost of a gradient and of an exchange.
        faults: The agents to remove on purpose, and when.
        network: The probabilities that a message is lost and that an agent skips a round.
        schedule: The change of the step size from round to round.
        epochs: If it is not 0, the passes over the samples of all agents, in place of `rounds`.
        max_rounds: If it is not 0, the most rounds of all attempts together, for rounds = "auto".
        extrapolate: Whether the state is extrapolated every few rounds. "auto" does so where it applies.
        objective: The key data.objective, which `data` lacks.
        sweep: The step sizes that a study varies around this run. They do not decide its recursion, and it never restarts.
        newton_finish: Whether Newton steps finish a linear model if further rounds would cost far more.
        sources: By dotted key, whether the user gave a value or which rule chose it. `==` ignores it.
        samples: With data.per_rank, the arrays of this rank. They are never stored or sent, and `==` ignores them.
    """

    graph: GraphTable = field(default_factory=GraphTable)
    record: RecordTable = field(default_factory=RecordTable)
    transport: TransportTable = field(default_factory=TransportTable)
    time: TimeTable = field(default_factory=TimeTable)
    faults: Annotated[list[Fault], Role.FROM_THE_START] = field(default_factory=list)
    network: NetworkTable = field(default_factory=NetworkTable)
    published: Annotated[bool, Role.FROM_THE_START] = False
    schedule: Schedule = field(default_factory=Schedule)
    epochs: Annotated[float, Role.STOPPING] = 0.0
    max_rounds: Annotated[int, Role.STOPPING] = 0
    extrapolate: Annotated[bool | Literal["auto"], Role.FROM_THE_START] = False
    objective: Annotated[str, Role.FROM_THE_START] = BENCHMARK
    sweep: Annotated[list[str], Role.FROM_THE_START] = field(default_factory=list)
    newton_finish: Annotated[bool, Role.FROM_THE_START] = False
    sources: dict[str, Origin] = field(default_factory=dict)
    samples: RankSamples | None = None

    def __post_init__(self) -> None:
        pickle_migration.upgrade(self)
        starts.check(self.x0)
        check_sweep(self.sweep)
        for key, value, least in (
            ("rounds", self.most_rounds, 0),
            ("max_rounds", self.max_rounds, 0),
            (
                "record.every",
                self.record.every,
                int(not (self.epochs or self.has_auto_rounds)),
            ),  # 0 leaves it to the set-up.
            ("record.early_stopping", self.record.early_stopping, 0),
            ("record.log_every", self.record.log_every, 1),
            ("record.checkpoint", self.record.checkpoint, 0),
            ("graph.agents", self.graph.agents, 0),
            ("transport.threads", self.transport.threads, 0),
        ):
            if value < least:
                raise ConfigError(f"{key} = {value}: give an integer, at least {least}")
        if not 0 <= self.epochs < float("inf"):
            raise ConfigError(f"epochs = {self.epochs}: give a positive finite number")
        if self.record.early_stopping and not self.record.best:
            raise ConfigError('record.early_stopping needs a metric: give record.best too, e.g. "test_loss"')
        if (weighting := self.data.get("weighting", "equal")) not in WEIGHTINGS:
            raise ConfigError(unknown("data.weighting", weighting, WEIGHTINGS))
        if not isinstance(self.data.get("per_rank", False), bool):
            raise ConfigError(f"data.per_rank = {self.data['per_rank']!r}: give true or false")
        self.network.check()
        _check_faults(self.faults)
        for key, seed in (("seed", self.seed), ("graph.seed", self.graph.seed)):
            if seed is not None and not 0 <= seed < 2**64:  # random keys hold 64 bits of the seed
                raise ConfigError(f"{key} = {seed}: give an integer from 0 to {2**64 - 1}")
        self.time.check()
        if not 0 <= self.transport.timeout < float("inf"):
            raise ConfigError(f"transport.timeout = {self.transport.timeout}: give a finite number, at least 0")
        if not ((patience := self.transport.patience) == 0 or 1 < patience < float("inf")):
            raise ConfigError(f"transport.patience = {patience}: give a number above 1, or 0 to wait for all ranks")
        of_problem = []
        if self.test_metrics and self.kind.has_own_test_metrics:
            of_problem = self.test_metrics
        _check_metrics(self.record, self.target, of_problem)
        if self.dtype == "model" and not self.kind.has_own_dtype:
            raise ConfigError('dtype = "model" needs problem.task: give "float64" or "float32"')
        if not self.name or not self.name.isprintable() or "/" in self.name or self.name[0] in ".-":
            raise ConfigError(
                f"name = {json.dumps(self.name, ensure_ascii=False)} is not a valid folder name: give one or more "
                'printable characters, without "/" or a leading "." or "-"'
            )

    def configured(self) -> dict[str, Any]:
        """Return the fields that a configuration sets."""
        return {key: getattr(self, key) for key in self.__struct_fields__ if key not in NOT_KEYS}

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Experiment) and self.configured() == other.configured()

    def __ne__(self, other: object) -> bool:  # A Struct does not derive it from `__eq__`.
        return not self == other

    def __repr__(self) -> str:
        return f"Experiment({', '.join(f'{key}={value!r}' for key, value in self.configured().items())})"

    @cached_property
    def problem_keys(self) -> ProblemKeys:
        return ProblemKeys.of(self.problem)

    @cached_property
    def data_keys(self) -> DataKeys:
        return DataKeys.of(self.data)

    @cached_property
    def method_keys(self) -> MethodKeys:
        return MethodKeys.of(self.algorithm)

    @property
    def metrics(self) -> tuple[str, ...]:
        """The names of the metrics that the run computes, which are those in `record.metrics`, `record.best` and `target`."""
        wanted = [*self.record.metrics, *self.target, self.record.best]
        if self.has_auto_rounds:  # These show a stall, and give the curves.
            wanted += ["grad_norm_sq", "consensus", *(mean for mean, worst in WORST.items() if worst in self.target)]
        built_in = [m for m in METRICS if m in wanted]
        of_task = [name for name in self.test_metrics if name not in METRICS]
        return (*of_task, *built_in, *own_metrics.by_column(self.record.metrics))

    @property
    def test_metrics(self) -> list[str]:
        """The metrics that use the test set. Which of them a task has is known only once it is built."""
        own = own_metrics.by_column(self.record.metrics)
        names = dict.fromkeys([*self.record.metrics, *self.target, self.record.best])
        return [name for name in names if name.split("_")[0] == "test" and ":" not in name and name not in own]

    @cached_property
    def kind(self) -> ProblemKind:
        """How the problem behaves in a run."""
        return kind_of(problems.load(self.problem.get("name", "logistic")))

    @cached_property
    def roles(self) -> Roles:
        """The roles of this configuration's keys. The keys that a user's class adds have that of their table."""
        roles = Roles({**declared(Experiment), **self.kind.roles})
        # It changes the coordinates of a new run, and a checkpoint has its own. Only the newer objectives hash it.
        is_hashed = self.objective in (problems.AUTO, POOLED) and self.data.get("fewest_rows") != sites.FEWEST_ROWS
        roles["data.fewest_rows"] = Declaration(Role.EXECUTION, Hashed.IN_DIGEST if is_hashed else Hashed.NOWHERE)
        roles["data.encoding"] = Declaration(Role.EXECUTION, Hashed.IN_DIGEST)  # A stopped run may name it later.
        if "name" in self.algorithm:
            roles |= declared(algorithms.load(self.algorithm["name"]), "algorithm.")
        estimator = named(self.algorithm.get("estimator", {}), "algorithm.estimator").get("name")
        if estimator in estimators.NAMES:
            roles |= declared(estimators.load(estimator), "algorithm.estimator.")
        if self.label == self.algorithm.get("label"):  # Otherwise it is a parameter of the method.
            roles["algorithm.label"] = LABEL
        if self.schedule.has_shares:  # The length then decides the step sizes.
            for key in ("rounds", "epochs"):
                roles[key] = Declaration(Role.FROM_NOW_ON, roles[key].hashed)
        return roles

    @property
    def names_data(self) -> bool:
        """Whether [data] names a data set. Otherwise the problem brings its own samples, or has none."""
        return "name" in self.data

    @property
    def is_on_named_data(self) -> bool:
        """Whether [data] names a built-in data set."""
        name = self.data.get("name")
        return isinstance(name, str) and (name in RECIPES or name == "synthetic")

    @property
    def may_have_own_data(self) -> bool:
        """Whether data.objective = "auto" may differ from "benchmark"; see `own_data`."""
        if self.data.get("name") == "diabetes":
            return self.problem.get("name") in problems.LINEAR
        return self.is_task or (self.names_data and not self.is_on_named_data)

    @property
    def has_own_data(self) -> bool:
        """Whether the defaults of the pooled objective apply. For a task, the set-up may still decide against them."""
        return self.objective == POOLED or (self.objective != BENCHMARK and not self.is_on_named_data)

    @property
    def is_task(self) -> bool:
        """Whether `problem.task` defines the problem."""
        return self.problem.get("name") == "task"

    @property
    def label(self) -> str | None:
        """The user's name for the method, algorithm.label. It is None if the method has a parameter of that name."""
        if "label" not in self.algorithm or self._is_parameter("label"):
            return None
        return self.algorithm["label"]  # type: ignore[no-any-return]

    @property
    def factors(self) -> dict[str, float]:
        """The table algorithm.factors. It is empty if the method has a parameter of that name."""
        if FACTORS not in self.algorithm or self._is_parameter(FACTORS):
            return {}
        return self.algorithm[FACTORS]  # type: ignore[no-any-return]

    def _is_parameter(self, key: str) -> bool:
        return any(one.init and one.name == key for one in fields(algorithms.load(self.algorithm["name"])))

    @cached_property
    def folder(self) -> Path:
        """The path of the run folder, which is `<out>/<name>-<digest>`."""
        return Path(self.out) / f"{self.name}-{self.digest}"

    @property
    def gone(self) -> list[int]:
        """The agents that are removed before the first round, in order of removal."""
        return [agent for fault in self.faults if fault.round == 0 for agent in fault.agents]

    @property
    def draws(self) -> int:
        """The seed of minibatches and messages. It changes when agents are lost, because the method restarts at round 0."""
        return (self.seed + 0x9E3779B97F4A7C15 * len(self.gone)) % 2**64

    def table(self) -> dict[str, Any]:
        """Return the configuration as nested dictionaries, which `parse` reads back to an equal experiment.

        Defaults are included. The exception is a key that a later release added to an existing table or component: it
        is omitted at its default, so that the digests of earlier runs stay the same.
        """
        table = toml_values(to_builtins(self.configured()))
        for key in TABLES:
            drop_new_defaults(table[key], getattr(self, key), key)
        for entry, fault in zip(table["faults"], self.faults, strict=True):
            drop_new_defaults(entry, fault, "faults")
        drop_new_defaults(table, self, "")
        table.pop("objective", None)
        if self.may_have_own_data or self.objective == POOLED:
            put(table, OBJECTIVE, self.objective)
        if self.epochs:
            del table["rounds"]
        for key in ("data", "faults"):
            if not table[key]:
                del table[key]
        return table

    @cached_property
    def by_key(self) -> Mapping[str, Any]:
        """The content of `table`, by dotted key."""
        return flat(self.table())

    def toml(self) -> str:
        """Return the content of `table` as the text of a TOML configuration file."""
        return tomli_w.dumps(self.table())

    @cached_property
    def digest(self) -> str:
        """A hash of the settings that determine what the run computes and records.

        It is the first 8 hexadecimal digits of their SHA-256. The keys `name`, `out`, `record.checkpoint`, the
        labels and most of `transport` do not affect it.
        """
        return digest.of(self.canonical)

    @cached_property
    def canonical(self) -> str:
        """Everything that determines what a run computes and records, as JSON. This process reads all its files."""
        return self.canonical_with(self._sites_digest() if sites.is_per_agent(self.data) else "")

    def canonical_with(self, sites_digest: str) -> str:
        """Return `canonical`, given the digest of the agents' own files or samples if they have any."""
        return digest.canonical(self.table(), self.roles, self.objective, sites_digest)

    def _sites_digest(self) -> str:
        """The digest of one file per agent. In a run, each rank hashes only its own; see `NamedRun`."""
        sites.check(self.data, self.samples)
        if is_per_rank(self.data):
            raise ConfigError("with data.per_rank, the run folder depends on the data of all ranks: use outcome.folder")
        table = self.graph
        seed = self.seed if table.seed is None else table.seed
        graph = topologies.build_despite_doubt(table.topology, table.agents or None, seed, **table.params)
        agents = (graph.without(self.gone) if self.gone else graph).ids
        names = site_paths.names_of(graph.names, agents)
        return combined(site_digests(self.data, name, names, self.samples)["all"] for name in names)

    @cached_property
    def setting(self) -> str:
        """The keys that determine graph, data and losses, as JSON with the seed last. The method does not affect it."""
        table = json.loads(self.canonical)
        parts = ("problem", "data", "graph", "dtype", "seed")
        return json.dumps([self.gone, self.objective, *(table.get(part) for part in parts)])

    def method(self) -> tuple[Any, Any]:
        """Build (algorithm, estimator) from [algorithm]. Raises ConfigError for unknown names and parameters."""
        table = dict(self.algorithm)
        if self.label is not None:
            del table["label"]
        if FACTORS in table and not self._is_parameter(FACTORS):
            del table[FACTORS]
        if any(":" in value for value in flat(table).values() if isinstance(value, str)):
            return _build_method(table)  # It may name a user's class, whose file or instance can change.
        return _build_built_in_method(json.dumps(table))


TOP_KEYS = tuple(key for key in Experiment.__struct_fields__ if key not in ("objective", *NOT_KEYS))
"""The top-level keys of a file."""


def _build_method(table: dict[str, Any]) -> tuple[Any, Any]:
    estimator = table.pop("estimator", "full")
    return algorithms.build(table), estimators.build(named(estimator, "algorithm.estimator"))


@lru_cache(maxsize=64)
def _build_built_in_method(table: str) -> tuple[Any, Any]:
    """A run asks for its method a dozen times, and built-in components are immutable. `table` is JSON."""
    return _build_method(json.loads(table))


def _check_faults(faults: list[Fault]) -> None:
    lost = [agent for fault in faults for agent in fault.agents]
    if twice := [agent for agent in lost if lost.count(agent) > 1]:
        raise ConfigError(f"[[faults]] lists agent {twice[0]} twice: list each agent once")
    if any(not fault.agents for fault in faults):
        raise ConfigError("an entry of [[faults]] has no agents: give at least one, e.g. agents = [6, 7]")
    if wrong := [fault.round for fault in faults if fault.round < 0]:
        raise ConfigError(f"faults.round = {wrong[0]}: give an integer, at least 0")


def _check_metrics(record: RecordTable, target: dict[str, float], of_task: list[str]) -> None:
    own = own_metrics.by_column(record.metrics, taken=(*METRICS, *COLUMNS))
    known = (*METRICS, *own, *of_task)
    for metric in (*(name for name in record.metrics if name not in own.values()), *target):
        if metric not in known:
            raise ConfigError(unknown("metric", metric, known, "decentral list metrics"))
    if record.best and (record.best not in known or record.best in TEST_GROUPS):
        single = [name for name in known if name not in TEST_GROUPS]
        raise ConfigError(f"record.best: {unknown('metric', record.best, single, 'decentral list metrics')}")
    for metric, level in target.items():
        if metric in TEST_GROUPS:
            raise ConfigError(f"target.{metric} names several metrics: give one, such as test_loss")
        is_own_level = metric in of_task and metric not in METRICS and math.isfinite(level)
        if not level > 0 and not is_own_level:
            raise ConfigError(f"target.{metric} = {level}: give a level above 0")


def toml_values(value: Any) -> Any:
    """Tables and lists of TOML values, without the keys whose value is None."""
    if isinstance(value, (str, int, float)):  # Most are, and the next test is slow.
        return value
    if isinstance(value, Mapping):
        return {str(k): toml_values(v) for k, v in value.items() if v is not None}
    return [toml_values(v) for v in value] if isinstance(value, list | tuple) else value
