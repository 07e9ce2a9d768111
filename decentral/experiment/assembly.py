"""From the tables of a configuration to a graph, a mixing matrix, data and local losses."""

import itertools
from collections.abc import Iterator
from typing import Any

import numpy as np
from msgspec import Struct
from msgspec.structs import asdict, replace

from decentral import data, logs, problems
from decentral.data import lazy, scratch, sparse
from decentral.data.dataset import FREE, PENALIZED, divided
from decentral.data.nodes import BY_NAME, Nodes
from decentral.data.sites import Shares
from decentral.data.split import rows_of_agents
from decentral.errors import ConfigError, DataError, listed
from decentral.experiment import own_data
from decentral.experiment.graphs import mixing, topologies
from decentral.experiment.schema import Experiment, Fault
from decentral.graph import Graph
from decentral.graph.weights import MixingMatrix
from decentral.kinds.base import Evaluator
from decentral.metrics.held_out import CommonRows, HeldOut, SiteRows
from decentral.neighborhood import Neighborhood
from decentral.problems import Problem, penalty
from decentral.problems.coordinates import LEAST_BLOCK
from decentral.problems.sparse_coordinates import AnyCoordinates
from decentral.registry import named
from decentral.state import Array
from decentral.storage.run_record import DataFacts, Holding

log = logs.Logger(__name__)


def build_graph(experiment: Experiment, despite_doubt: bool = False) -> Graph:
    """Build the graph of [graph], without the agents that are removed before the first round.

    `despite_doubt` accepts a doubtful file as earlier releases did, to find and continue their runs.

    Raises:
        GraphError, ConfigError: If the graph is invalid, or the number of agents is missing or does not fit it.
    """
    table = experiment.graph
    seed = experiment.seed if table.seed is None else table.seed
    build = topologies.build_despite_doubt if despite_doubt else topologies.build
    graph = build(table.topology, table.agents or None, seed, **table.params)
    if graph.changes is not None and (experiment.faults or experiment.transport.on_loss == "continue"):
        why = "changes from round to round, and such a graph does not support losing agents"
        raise ConfigError(f'{graph.name} {why}: remove [[faults]] and transport.on_loss = "continue"')
    if experiment.faults:
        # This rejects invalid faults before the run begins.
        graph.without([agent for fault in experiment.faults for agent in fault.agents])
    return graph.without(experiment.gone) if experiment.gone else graph


def build_mixing(experiment: Experiment, graph: Graph) -> MixingMatrix:
    """The mixing matrix of graph.weights, a name or a table with parameters."""
    table = named(experiment.graph.weights, "graph.weights")
    if experiment.gone and table.get("name") == "given":  # the given weights are those of the complete set of agents
        table = {}
    return mixing(graph, table.pop("name", "metropolis"), **table)


LEAST_SUBSAMPLE = 100
"""A gradient over fewer rows of a site would say too much about them."""
PAIRS = ("test", "public")
"""The fields of a data set that hold a pair (X, y) of rows other than the training rows."""
NOT_KEYS = {
    "needs_dense": "for dense samples, set data.sparse = false",
    "nodes": "the nodes come from [graph]",
    "on_demand": "large files are read on demand where that is possible",
}
"""The arguments of `data.load` that the run sets."""


class Data(Struct, eq=False):
    """A data set and the agent of each of its rows.

    Attributes:
        shares: If each agent has its own file, the summary of all sites. `dataset` then has only this rank's rows.
        first_reader: Whether the file was read as under `Former.FIRST_READERS`.
        coordinates: With problem.precondition, those in which the losses get the samples.
        weight_factors: With data.sample_weight, the factor on the weights of each agent, by its id.
        l2: For a linear model, the value of problem.l2 in the original coordinates.
    """

    dataset: data.Dataset
    owner: Array
    split: str
    shares: Shares | None = None
    first_reader: bool = False
    coordinates: AnyCoordinates | None = None
    weight_factors: Array | None = None
    l2: float | None = None

    @property
    def rows(self) -> int:
        """The training rows of all agents."""
        return len(self.dataset.y) if self.shares is None else sum(agent["samples"] for agent in self.shares.agents)

    def safe_stride(self, every: int) -> int:
        """Return `every`, or a smaller stride with which the subsample of each site has `LEAST_SUBSAMPLE` rows, or all."""
        if self.shares is None:
            return every
        smallest = min(int(agent["samples"]) for agent in self.shares.agents)
        return max(1, min(every, smallest // LEAST_SUBSAMPLE))

    @classmethod
    def load(
        cls,
        experiment: Experiment,
        agents: int,
        say: logs.Say | None = None,
        parts: dict[str, Any] | None = None,
        graph: Graph | None = None,
        first_reader: bool = False,
        on_demand: bool = True,
    ) -> Data:
        """Load the data of a run, and split them among its agents.

        Args:
            parts: The result of `parts` on another rank, which has already validated and split the data.
            graph: The graph whose nodes the data may refer to by name. By default the agents have only numbers.
            first_reader: Whether to read a file and assign its rows as under `Former.FIRST_READERS`.
            on_demand: Whether large samples may stay on disk.
        """
        table = own_data.with_intercept(experiment, named(experiment.data, "data"))
        table.pop("weighting", None)
        split = named(table.pop("split", "iid"), "data.split")
        name, how, adopt = table.pop("name"), split.pop("name", "iid"), table.pop("adopt", False)
        for key, remedy in NOT_KEYS.items():
            if key in table:
                raise ConfigError(f"{key} is not a key of [data]: {remedy}")
        if not isinstance(adopt, bool):
            raise ConfigError(
                f"data.adopt = {adopt!r}: give true or false. With true, the remaining agents take over the data of lost agents"
            )
        for key in ("seed", "agents"):  # those of the run
            if key in table or key in split:
                raise ConfigError(
                    f"{key} is not a key of [data]: set it for the whole run with the key {'' if key == 'seed' else 'graph.'}{key}"
                )
        nodes = _nodes(experiment, agents, graph, how) if name == "file" or ":" in name else None
        first_reader = first_reader and name == "file"
        if first_reader:
            dataset = data.load_with_first_reader(seed=experiment.seed, **table)
        else:
            dataset = data.load(
                name,
                seed=experiment.seed,
                agents=agents,
                say=say,
                needs_dense=needs_dense(experiment),
                nodes=nodes,
                on_demand=on_demand,
                **table,
            )
        if ":" in name:
            dataset = experiment.kind.fitted(dataset, experiment)
        if parts:
            return cls(with_targets(dataset, experiment), parts["owner"], parts["split"])
        if nodes and dataset.owner is not None and len(empty := np.setdiff1d(np.arange(agents), dataset.owner)):
            keys = " and ".join(f"data.{key}" for key in ("classes", "test", "public", "rows") if key in table)
            who = listed([nodes.names[i] for i in empty])
            raise DataError(f"after applying {keys}, these nodes have no rows left: {who}. Give each at least one row")
        owner = data.split(dataset, agents=agents, seed=experiment.seed, name=how, **split)
        if notes := tuple(notes_on_keys(experiment, dataset)):
            dataset = replace(dataset, notes=(*dataset.notes, *notes))
            with logs.listening(logs.to_callback(say)):
                for note in notes:
                    log.warning(note)
        # The rows of lost agents are shared evenly. If all agents then have equally many, the optimum is unchanged.
        if adopt and experiment.gone:
            rows = np.flatnonzero(np.isin(owner, experiment.gone))
            others = np.setdiff1d(np.arange(agents), experiment.gone)
            owner = owner.copy()
            owner[rows] = others[np.arange(len(rows)) % len(others)]
        if dataset.owner is not None:
            how = BY_NAME if dataset.by_name else "as the data says"
        elif split:
            how += f"({', '.join(f'{k}={v}' for k, v in split.items())})"
        return cls(with_targets(dataset, experiment), owner, how, first_reader=first_reader)

    @property
    def is_on_disk(self) -> bool:
        """Whether other processes that see the same files can load the samples without a large copy of them."""
        X = self.dataset.X
        if isinstance(X, lazy.Rows):
            return X.origin != lazy.Origin.TEMPORARY
        return self.dataset.name in data.RECIPES and (sparse.nbytes(X) <= lazy.SMALL or sparse.is_mapped(X))

    def parts(self) -> dict[str, Any]:
        """Return the arrays and JSON values to send to other ranks. Rows that are not in memory are omitted."""
        if self.dataset.name in data.RECIPES or isinstance(self.dataset.X, lazy.Rows):
            return {"owner": self.owner, "split": self.split}
        return self.all_parts()

    def all_parts(self) -> dict[str, Any]:
        """Return the arrays, `lazy.Rows` and JSON values from which `whole` rebuilds the data."""
        found: dict[str, Any] = {"owner": self.owner, "split": self.split}
        for name, value in asdict(self.dataset).items():
            if name in PAIRS:
                found |= {f"{name}.{i}": part for i, part in enumerate(value or ())}
            elif value is not None:
                found[f"dataset.{name}"] = value
        return sparse.flattened(found)

    @classmethod
    def whole(cls, parts: dict[str, Any]) -> Data:
        """Rebuild the data from a result of `parts` that includes the rows."""
        parts = sparse.restored(parts)
        own = {name.removeprefix("dataset."): value for name, value in parts.items() if name.startswith("dataset.")}
        own |= {name: (parts[f"{name}.0"], parts[f"{name}.1"]) for name in PAIRS if f"{name}.0" in parts}
        own |= {name: tuple(own[name]) for name in ("classes", "notes", "columns", "inputs")}
        return cls(data.Dataset(**own), parts["owner"], parts["split"])

    def problem(self, experiment: Experiment, own: Array, every: int = 1, in_file: bool = False) -> Problem:
        """Build the local losses of the agents `own`, on one in `every` of their samples. See `data.partition`."""
        dataset = replace(self.dataset, y=_targets(self.dataset, experiment))
        if self.coordinates is None:
            X, y, ptr = data.partition(dataset, self.owner, own, every, experiment.dtype, in_file)
        else:  # Rounding must wait until the columns are centered.
            X, y, ptr = _unread_partition(dataset, self.owner, own, every, in_file)
            X = _in_coordinates(X, ptr, self.coordinates, experiment.dtype, in_file)
        for array in sparse.arrays(dataset.X):
            scratch.release_pages(array)
        found = problems.OwnData(own, experiment.seed, experiment.dtype, X, y, ptr, len(dataset.classes))
        if (weights := self.weights_of(own, every)) is not None:
            found = replace(found, sample_weights=weights.astype(experiment.dtype))
        if self.coordinates is None:
            found = replace(found, has_free_intercept=own_data.has_free_intercept(experiment))
        else:
            found = replace(found, l2_by_feature=self.coordinates.l2)
        table = experiment.problem if self.l2 is None else experiment.problem | {"l2": self.l2}
        problem = problems.build(table, found)
        if self.coordinates is not None and (term := problem.nonsmooth_term) is not None:
            has_free_intercept = own_data.has_free_intercept(experiment)
            problem.nonsmooth_term = penalty.in_coordinates(
                term, self.coordinates.scales, problem.d, has_free_intercept
            )
        problem.public = self.public(experiment)
        return problem

    def weights_of(self, own: Array, every: int = 1) -> Array | None:
        """Return the weights of the samples that `problem` gives these agents, or None."""
        if self.dataset.weights is None or self.weight_factors is None:
            return None
        rows, _ = rows_of_agents(self.owner, own, every)
        weights: Array = self.dataset.weights[rows] * self.weight_factors[self.owner[rows]]
        return weights

    def _as_seen(self, X: Array) -> tuple[Array, float]:
        """Return test or public rows in the `coordinates` of the losses, and their `Dataset.unit`."""
        if self.coordinates is None:
            return X, self.dataset.unit
        return lazy.applied(divided(X, self.dataset.unit), self.coordinates.samples), 1.0

    def public(self, experiment: Experiment) -> tuple[Array, Array] | None:
        """The samples that all agents have, see `Problem.public`; None where they have no classes."""
        if self.dataset.public is None or not (self.dataset.text or self.dataset.classes):
            return None
        X, y = self.dataset.public
        if sparse.is_sparse(X):
            X = sparse.dense(X, "data.public", "Public samples are stored as a dense array: lower data.public")
        classes = y if self.dataset.text else replace(self.dataset, y=y).indices()
        features = data.numbers(*self._as_seen(X), experiment.dtype)
        return np.require(features, requirements="W"), classes  # PyTorch warns about read-only arrays

    def held_out(self, experiment: Experiment) -> HeldOut | None:
        """The test set, as the problem takes it."""
        if self.dataset.test is None:
            return None
        X, y = self.dataset.test
        if self.shares is not None and experiment.gone:
            staying = np.flatnonzero(~np.isin(self.shares.test_owner, experiment.gone))
            X, y = X[staying], y[staying]
        X, unit = self._as_seen(X)
        return HeldOut(X, _targets(replace(self.dataset, y=y), experiment), unit, experiment.dtype)

    def evaluator(self, experiment: Experiment, problem: Problem, hood: Neighborhood) -> Evaluator | None:
        """Return the test set for `Metrics`, or None."""
        rows = self.held_out(experiment)
        if rows is None:
            return None
        if self.shares:
            return SiteRows(rows, problem, hood)
        return CommonRows(rows, problem, hood)

    def facts(self) -> dict[str, Any]:
        """Return the entry "data" of run.json."""
        dataset = self.dataset
        test = len(dataset.test[1]) if dataset.test else 0
        holdings = self.shares.agents if self.shares else data.summary(dataset, self.owner)
        intercept = dataset.parameters.get("intercept")
        if intercept in (FREE, PENALIZED):
            intercept = True
        return DataFacts(
            name=dataset.name, rows=self.rows, test=self.shares.test_rows if self.shares else test,
            public=len(dataset.public[1]) if dataset.public else 0, features=dataset.X.shape[1],
            columns=[*dataset.columns], text=dataset.text, inputs=[*dataset.inputs], first_reader=self.first_reader,
            scale=dataset.parameters.get("scale"), intercept=intercept,
            source=dataset.source, split=self.split, classes=[*dataset.classes],
            agents=[Holding.of(holding) for holding in holdings],
        ).content  # fmt: skip


def _unread_partition(
    dataset: data.Dataset, owner: Array, own: Array, every: int, in_file: bool
) -> tuple[Any, Array, Array]:
    """Return `data.partition` in float64, without a copy of many dense samples."""
    if sparse.is_sparse(dataset.X):
        return data.partition(dataset, owner, own, every, "float64", in_file)
    rows, ptr = rows_of_agents(owner, own, every)
    X = lazy.taken(lazy.in_blocks(dataset.X), rows)
    return lazy.applied(X, lambda block: data.numbers(block, dataset.unit, "float64")), dataset.y[rows], ptr


def _in_coordinates(X: Array, ptr: Array, coordinates: AnyCoordinates, dtype: str, in_file: bool) -> Array:
    """Return the samples in these coordinates. Each block has rows of one agent, so its bits do not depend on the others."""
    if sparse.is_sparse(X):
        of_agents = (sparse.view(X, start, stop) for start, stop in itertools.pairwise(ptr))
        blocks = (coordinates.samples(rows).astype(dtype) for own in of_agents for rows in sparse.blocks(own))
        if in_file:
            return sparse.joined(blocks)  # type: ignore[no-any-return]
        from scipy.sparse import vstack

        parts: Any = list(blocks)
        stacked: Any = vstack(parts, format="csr")
        return stacked
    changed: Array = np.empty(X.shape, dtype)
    if in_file:
        changed = scratch.zeros(X.shape, np.dtype(dtype))
    height = max(1, lazy.BLOCK // X.shape[1])
    if coordinates.is_rotated:
        height = max(height, LEAST_BLOCK)
    for start, stop in itertools.pairwise(ptr):
        for first in range(start, stop, height):
            block = slice(first, min(first + height, stop))
            (rows,) = lazy.blocks(lazy.taken(X, block), least_rows=height)
            changed[block] = coordinates.samples(rows)
    return changed


def keeps_numbers(experiment: Experiment, from_floats: bool = False) -> bool:
    """Whether labels that are whole numbers are quantities, and no classes. `from_floats` is as in `Dataset`."""
    if not experiment.has_own_data or "classes" in experiment.data:
        return False
    return experiment.kind.takes_numbers(experiment.problem, from_floats)


def with_targets(dataset: data.Dataset, experiment: Experiment) -> data.Dataset:
    """Return the data with the targets that the loss gets. The split has already seen their classes."""
    if keeps_numbers(experiment, dataset.from_floats):
        return dataset.with_numeric_targets()
    return dataset


def needs_dense(experiment: Experiment) -> str:
    """What in a configuration cannot work with sparse samples, or ""."""
    name = experiment.problem["name"]
    if not problems.takes_sparse(problems.load(name)):
        return f'problem "{name}"'
    return "" if experiment.device == "cpu" else f'device = "{experiment.device}"'


def _nodes(experiment: Experiment, agents: int, graph: Graph | None, split: str) -> Nodes:
    names = graph.names if graph else None
    generated = names is None and not experiment.graph.topology.startswith("file:")
    given = split if "split" in experiment.data else None
    return Nodes(names or tuple(map(str, range(agents))), graph.left_out if graph else (), generated, given)


def notes_on_keys(experiment: Experiment, dataset: data.Dataset) -> Iterator[str]:
    """Yield a warning for each key of [data] that has no effect in this configuration, or that seems to be lacking."""
    table = experiment.data
    split = named(table.get("split", "iid"), "data.split").get("name", "iid")
    matched = dataset.by_name and dataset.group is None  # as data.group and the split "group" ask
    if dataset.owner is not None and "split" in table and not (matched and split == "group"):
        yield f'data.split = "{split}" has no effect: data "{dataset.name}" says which agent has each row'
    if "group" in table and not matched and (split != "group" or dataset.owner is not None):
        how = ': set data.split = "group" to keep the rows of a group on one agent' if dataset.owner is None else ""
        yield f"data.group = {table['group']!r} has no effect on the partition, and only leaves the column out{how}"
    if "fallback" in table and table["name"] not in data.RECIPES:
        yield f'data.fallback has no effect: data "{table["name"]}" is not downloaded'
    if table.get("adopt") and not (experiment.faults or experiment.gone or experiment.transport.on_loss == "continue"):
        yield 'data.adopt has no effect without faults or transport.on_loss = "continue"'


def _targets(dataset: data.Dataset, experiment: Experiment) -> Array:
    """Return the targets y in the form that the problem needs, or raise DataError if they cannot be converted."""
    kind = problems.load(experiment.problem["name"])
    if dataset.y.ndim > 1 and not dataset.text and not kind.text:
        raise DataError(f'data "{dataset.name}" has several targets per sample, which needs problem.name = "torch"')
    wanted = "classes" if dataset.text and not kind.text else kind.targets  # text is refused
    take = {"signs": dataset.signs, "classes": dataset.indices, "numbers": dataset.numbers}
    return take[wanted]() if wanted in take else dataset.y


def without_data(experiment: Experiment, own: Array, everybody: int, source: Any = None) -> Problem:
    """Build the local losses of the agents `own`, for a problem that brings its data. `everybody` counts all agents."""
    no_samples = problems.OwnData(
        agents=own,
        seed=experiment.seed,
        dtype=experiment.kind.dtype(experiment, source),
        X=np.empty((0, 0)),
        y=np.empty(0),
        ptr=np.zeros(len(own) + 1, np.int64),
        everybody=everybody,
        split=experiment.data.get("split"),
        source=source,
    )
    return problems.build(experiment.problem, no_samples)


def describe(experiment: Experiment) -> str:
    """The problem in a line."""
    return experiment.kind.describe(experiment.problem)


def without(e: Experiment, lost: list[int], placement: str | list[int] = "block") -> Experiment:
    """Return a copy of `e` in which the agents with the ids `lost` are absent from round 0, like those removed earlier.

    The remaining agents keep their data, and `placement` assigns them to ranks.
    """
    later = [
        Fault(fault.round, [agent for agent in fault.agents if agent not in lost]) for fault in e.faults if fault.round
    ]
    faults = [Fault(0, [*e.gone, *lost]), *(fault for fault in later if fault.agents)]
    return replace(e, faults=faults, transport=replace(e.transport, placement=placement))
