"""What a configured run asks of a problem besides its losses: checks, loading, digests, metrics and export.

`ProblemKind` answers for a problem on arrays, and networks override its answers. `kind_of` selects the kind.
"""

from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol

from decentral.errors import ConfigError
from decentral.problems.base import Problem
from decentral.roles import Roles, declared
from decentral.state import Array
from decentral.storage.layout import Layout

if TYPE_CHECKING:
    from decentral.data import Dataset
    from decentral.kernels.devices import Device
    from decentral.neighborhood import Neighborhood
    from decentral.neighborhood.ranks import Ranks

BRIEF_SAMPLES = 256
"""About this many test samples compare the agents' final models with their mean."""
SITE = "the data of agent {}"
"""The description of the digest of an agent's own data."""

Configuration = Any
"""An `Experiment`, whose package builds on this one."""


class Evaluator(Protocol):
    """A test set. A model is a row of d parameters, which its s running statistics follow.

    Attributes:
        names: What is measured, the loss first.
        moves_models: Whether the samples stay at their sites, so that `of_each` sends every model to every rank.
    """

    names: tuple[str, ...]
    moves_models: bool

    def of_common(self, models: Array) -> Array:
        """Return the values (K, names) of K models that all ranks have. COLLECTIVE."""

    def of_each(self, models: Array, briefly: bool = False) -> Array:
        """Return the values (K, n, names) of the local agents' models, on all samples or about `BRIEF_SAMPLES`. COLLECTIVE."""


class ProblemKind:
    """The behavior of the problems of one class in a run. The methods are in the order of a run's stages."""

    seeks_exact_optimum = True
    """If so, the gradient shows progress, rounding errors matter, and large models too are averaged in float64."""
    is_reusable = True
    """Whether consecutive runs of one process may share the losses."""
    is_neural = False
    """Whether the agents start at the initialization of a model, whose evaluation costs as much as many rounds."""
    has_module = False
    """Whether the model is a PyTorch module, which `layout` describes."""
    is_task = False
    """Whether the problem is a user's `Task`, which reads its own batches and evaluates one model at a time."""
    has_own_dtype = False
    """Whether dtype = "model" is allowed."""
    has_own_test_metrics = False
    """Whether any metric "test_NAME" may exist, so that only `columns` can check the name."""

    def __init__(self, problem_class: Any):
        self.problem_class = problem_class

    # --- configuration ---

    @property
    def roles(self) -> Roles:
        """The roles that the keys of [problem] declare."""
        return Roles(declared(self.problem_class.table or object, "problem."))

    def check_keys(self, top: Mapping[str, Any]) -> None:
        """Raise ConfigError if the top level of a configuration asks for something that the problem lacks."""
        problem = self.problem_class
        name = top["problem"]["name"]
        if top.get("x0") == "model" and problem.x0 != "model":
            raise ConfigError(f'x0 = "model" requires a PyTorch model; problem "{name}" starts at "{problem.x0}"')
        for gap, other in (("gap", "grad_norm_sq"), ("gap_worst", "grad_norm_sq_worst")):
            if gap in top.get("target", {}) and not problem.convex:
                raise ConfigError(f"target.{gap} = {top['target'][gap]}: the optimum of {name} is unknown; use {other}")
        self._check_data_keys(name, top.get("data", {}))

    def _check_data_keys(self, name: str, data: Mapping[str, Any]) -> None:
        if self.problem_class.makes_data and data:
            raise ConfigError(f'problem "{name}" generates its own data: remove [data]')

    def describe(self, table: Mapping[str, Any]) -> str:
        """Return the table [problem] in a line."""
        parts = [self.problem_class.label or table["name"]]
        for key, value in table.items():
            if key == "precondition" and value is True:
                parts.append("preconditioned (our addition)")
            elif isinstance(value, float):
                parts.append(f"{key} = {value:g}")
            elif key != "name" and value != {}:
                parts.append(f"{key} = {value}")
        return ", ".join(parts)

    # --- set-up ---

    def load(self, e: Configuration, ranks: Ranks) -> Any:
        """Return `OwnData.source`. It is loaded before the ranks connect, since it may decide `dtype`. COLLECTIVE."""
        return None

    def dtype(self, e: Configuration, source: Any) -> str:
        """Return the floating-point type of the run."""
        return str(e.dtype)

    def fitted(self, dataset: Dataset, e: Configuration) -> Dataset:
        """Return the data of a user's function as the loss takes them. Raises DataError."""
        return dataset

    def takes_numbers(self, table: Mapping[str, Any], from_floats: bool) -> bool:
        """Whether the loss of this table [problem] fits whole numbers as they are. They may have been given as floats."""
        return bool(self.problem_class.targets == "numbers")

    def prepare(self, problem: Any, e: Configuration, ranks: Ranks, device: Device | None) -> None:
        """Make the new losses of this rank ready for a run. COLLECTIVE."""

    def continue_run_of(self, version: str, problem: Any) -> None:
        """Adapt new losses to a stored run that this version of the package began."""

    def initializes_by_seed(self, e: Configuration) -> bool:
        """Whether x0 = "random" takes `Problem.start` of other seeds, in place of normal entries."""
        return False

    def read_weights(self, problem: Any, path: Path) -> Array:
        """Return the model in a safetensors file as a row. Raises ConfigError."""
        raise ConfigError(f'x0 = "{path}" has the weights of a PyTorch module: give a .npy, .npz or .csv file')

    # --- the run folder ---

    def layout(self, problem: Any) -> Layout | None:
        """Return the names and shapes of the tensors that a model consists of, if it has any."""
        return None

    def data_entry(self, problem: Any) -> dict[str, Any] | None:
        """Return the entry "data" if the problem brings its own."""
        return None

    def problem_entries(self, problem: Any) -> dict[str, Any]:
        """Return additions to the entry "problem"."""
        return {}

    def digests(
        self, e: Configuration, model_sizes: list[int] | None, problem: Any = None, sites: Iterable[int] = ()
    ) -> Iterator[tuple[str, str]]:
        """Yield a description and the digest of each result of the user's code.

        Without a `problem`, that code is called, and the own data of the agents `sites` are read.
        """
        return iter(())

    def unverifiable(self, e: Configuration) -> str:
        """Name an input that may have changed although all digests are equal, or return ""."""
        return ""

    # --- metrics ---

    def columns(self, e: Configuration, problem: Any, dataset: Dataset | None) -> tuple[str, ...]:
        """Return the metrics of the trace. Raise ConfigError for one that cannot be computed."""
        if "error_rate" in e.metrics and not problem.classes:
            raise ConfigError(
                'metric "error_rate" needs a problem with classes, such as softmax, but the problem is '
                f"{e.kind.describe(e.problem)}"
            )
        for metric in e.metrics:
            if metric.startswith("test"):
                self._check_test_metric(metric, e, problem, dataset)
        return tuple(e.metrics)

    def _check_test_metric(self, metric: str, e: Configuration, problem: Any, dataset: Dataset | None) -> None:
        if type(problem).judge is Problem.judge:
            raise ConfigError(
                f'metric "{metric}" needs a problem that can judge a test set, but {e.kind.describe(e.problem)} does '
                "not implement the method `judge`"
            )
        if dataset is None or dataset.test is None:
            raise ConfigError(
                f'metric "{metric}" needs a test set, and the data have none: data.test = 0.1 holds out a tenth of the rows'
            )
        if "error" in metric and not dataset.classes:
            raise ConfigError(f'metric "{metric}" needs classes, and the data have regression targets: use "test_loss"')

    def evaluator(self, problem: Any, hood: Neighborhood, ranks: Ranks) -> Evaluator | None:
        """Return the test set if the problem brings its own."""
        return None

    def maximized(self, problem: Any) -> tuple[str, ...]:
        """Return the columns in which higher is better."""
        return ()

    # --- after the run ---

    def check_prediction(self, folder: object) -> None:
        """Raise ConfigError if `decentral.predict` can never use a run of this kind."""

    def predicted_numbers(self, outputs: Array) -> Array:
        """Return the predictions of a regression, from the outputs (rows, k) of a model."""
        return outputs[:, 0]

    def predicted_classes(self, problem: Any, outputs: Array, count: int) -> Array:
        """Return the indices of the predicted classes, of which there are `count`."""
        if outputs.shape[1] > 1:
            return outputs.argmax(axis=1)
        return (outputs[:, 0] > 0).astype(int)
