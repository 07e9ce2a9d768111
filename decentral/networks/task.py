"""A user's own PyTorch job, and the errors of its code. This module does not import PyTorch."""

import sysconfig
import traceback
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import KW_ONLY, dataclass
from pathlib import Path
from typing import Any

from decentral.errors import DecentralError, ProblemError
from decentral.networks.task_groups import checked_groups
from decentral.networks.tensors import import_torch


@dataclass(frozen=True, eq=False, repr=False)
class Task:
    """A model with its data and its loss, for the key `problem.task`. Only your functions look inside a batch.

    Attributes:
        model: A `torch.nn.Module`. Its parameters with `requires_grad` are trained.
        train: A map-style Dataset, which `data.split` divides, or a function from an agent's number to its Dataset.
        test: A map-style Dataset for the test metrics, or a function from an agent's number to its part of it,
            which may be empty.
        loss: A function of (model, batch) that returns a scalar. By default it is `model(**batch).loss`.
        metrics: A function of (model, batch) that returns means over the batch, by name. "dice" becomes the column
            `test_dice`. An entry "loss" replaces the call of `loss` on test batches.
        collate_fn: A function that makes a batch from a list of samples, as in `DataLoader`.
        labels: One label for each training sample, for all splits but "iid". The split "group" reads them as groups.
        weight: A function of a batch that returns the number of items that `loss` and `metrics` average over. By
            default it counts the samples, or with the default loss the labels that are not -100.
        predict: A function of (model, batch) that returns a tensor, or a tuple of them, with one row per sample.
        scores: A function, or functions by name, which get the results of `predict` for a whole test set. Each returns a
            number, or a dictionary of numbers by name. With a test set at each site, "f1" becomes `test_f1_site_mean`.
        maximize: The names of the metrics and scores for which higher is better.
        param_groups: Dictionaries with "params", and "weight_decay" or "lr_scale" for these parameters.

    Raises:
        ProblemError: If an argument cannot be used.

    Notes:
        A run calls `model.train()`, and `model.eval()` for metrics. If the model is in training mode, a single layer or
        a frozen part on which you have called `eval()` stays in evaluation mode. A part with trainable layers, such as
        a body from `from_pretrained`, trains. Afterwards each layer has its own mode again. The module
        keeps its types. The method computes in float64 for a float64 module, and otherwise in float32. The mean model
        has the mean of the agents' buffers, and pooled statistics for BatchNorm. With `device = "cuda"`, the module
        and the tensors of each batch move to the GPU. Only an agent's own rank calls `train` if it is a function.

        Test batches and micro-batches count by their `weight`. A batch of weight 0 is skipped, and so is one in which a
        metric is NaN, with a warning. The default weight leaves out the first label of each sequence if the model shifts
        them. A last micro-batch of one sample joins the previous one if the model has BatchNorm.

        `scores` get the predictions in order, on the CPU of every rank. Rows of different lengths are padded with -100.
        Their names come from scoring the initial model. Sites count by their test samples, unless their score is NaN.

        With AdamW, `param_groups` act as in `torch.optim`. Other methods get `lr_scale * (gradient + weight_decay *
        parameter)`. A parameter without a gradient in a step is not decayed, but its momentum goes on, with a warning.

        A run of a Task object leaves its weights unchanged: `Outcome.load_into` gives it the trained ones. Such a run is
        repeated rather than reused. Call `torch.manual_seed` before you build it, so that all ranks and a
        resumed script have the same task.

        Iterable Datasets, the estimators "full" and "saga", the method "kta", `decentral.predict`
        and `decentral prune` are refused.

    Examples:
        >>> import torch
        >>> x = torch.randn(64, 3)
        >>> samples = torch.utils.data.TensorDataset(x, x.sum(dim=1, keepdim=True))
        >>> def loss(model, batch):
        ...     return torch.nn.functional.mse_loss(model(batch[0]), batch[1])
        >>> task = decentral.torch.Task(torch.nn.Linear(3, 1), samples, test=samples, loss=loss)
        >>> outcome = decentral.run({"task": task, "algorithm": "lt-admm-cc", "step_size": 0.05, "graph": "ring:4", "rounds": 30})
        >>> outcome.row["test_loss"] < 0.01
        True
    """

    model: Any
    train: Any
    _: KW_ONLY
    test: Any = None
    loss: Callable[[Any, Any], Any] | None = None
    metrics: Callable[[Any, Any], Mapping[str, Any]] | None = None
    collate_fn: Callable[[list[Any]], Any] | None = None
    labels: Any = None
    weight: Callable[[Any], Any] | None = None
    predict: Callable[[Any, Any], Any] | None = None
    scores: Mapping[str, Callable[..., Any]] | Callable[..., Any] | None = None
    maximize: Sequence[str] = ()
    param_groups: Iterable[Mapping[str, Any]] = ()

    def __post_init__(self) -> None:
        nn = import_torch().nn
        if not isinstance(self.model, nn.Module):
            raise ProblemError(f"Task: model is of type {type(self.model).__name__}: give a torch.nn.Module")
        if isinstance(self.model, nn.parallel.DistributedDataParallel | nn.DataParallel):
            raise ProblemError(f"Task: model is a {type(self.model).__name__}: give the plain module, model.module")
        if not self.has_sites:
            check_dataset(self.train, "train")
        if self.test is not None and not self.has_site_tests:
            check_dataset(self.test, "test")
        for name in ("loss", "metrics", "collate_fn", "weight", "predict"):
            function = getattr(self, name)
            if function is not None and not callable(function):
                raise ProblemError(f"Task: {name} is of type {type(function).__name__}: give a function")
        if isinstance(self.loss, nn.modules.loss._Loss):
            raise ProblemError(
                f"Task: loss is a {type(self.loss).__name__}: give a function of (model, batch), such as "
                "lambda model, batch: criterion(model(batch[0]), batch[1])"
            )
        if self.metrics is not None and self.test is None:
            raise ProblemError("Task: metrics are computed on the test set: give test too")
        self._check_scores()
        names = self.maximize
        if not isinstance(names, list | tuple | set) or not all(isinstance(name, str) for name in names):
            raise ProblemError(f'Task: maximize = {names!r}: give a list of names, such as ["accuracy"]')
        # Generators, such as model.parameters(), can be read only once.
        object.__setattr__(self, "param_groups", checked_groups(self.param_groups, self.model))

    def _check_scores(self) -> None:
        if self.scores is None and self.predict is None:
            return
        if not self.scores or self.predict is None or self.test is None:
            raise ProblemError("Task: scores get the results of predict on the test set: give scores, predict and test")
        functions = self.score_functions
        if not isinstance(functions, Mapping) or not all(map(callable, functions.values())):
            raise ProblemError(
                'Task: scores must be functions by name, such as {"f1": lambda predictions, targets: ...}'
            )
        for name in functions:
            check_name(name, "scores has")

    @property
    def score_functions(self) -> Mapping[str, Callable[..., Any]]:
        """The functions of `scores` by name. A single function has the name "score"."""
        if callable(self.scores):
            return {"score": self.scores}
        return self.scores or {}

    @property
    def has_sites(self) -> bool:
        """Whether `train` is a function that returns each agent's own Dataset."""
        return _is_function(self.train)

    @property
    def has_site_tests(self) -> bool:
        """Whether `test` is such a function."""
        return _is_function(self.test)

    def loss_of(self, batch: Any) -> Any:
        """Return the model's loss on a batch, as a scalar tensor."""
        remedy = "give Task(loss=...), a function of (model, batch) that returns a scalar tensor"
        if self.loss is not None:
            loss = self.loss(self.model, batch)
        elif isinstance(batch, Mapping):
            outputs = self.model(**batch)
            loss = outputs.get("loss") if isinstance(outputs, Mapping) else getattr(outputs, "loss", None)
            if loss is None:
                raise ProblemError(f"model(**batch) returned no loss for a batch with the keys {list(batch)}: {remedy}")
        else:
            raise ProblemError(f"the default loss needs a dict as the batch, not a {type(batch).__name__}: {remedy}")
        if not isinstance(loss, import_torch().Tensor):
            raise ProblemError(f"the loss is of type {type(loss).__name__}: {remedy}")
        if loss.numel() != 1:
            raise ProblemError(f"the loss has shape {tuple(loss.shape)}: return a scalar, such as its mean")
        return loss


def _is_function(dataset: Any) -> bool:
    return callable(dataset) and not hasattr(type(dataset), "__getitem__")


def check_name(name: object, where: str) -> None:
    """Raise ProblemError unless the name of a metric or a score can be part of a column's name."""
    if not isinstance(name, str) or not name.isidentifier() or name.split("_")[-1] in ("agents", "worst"):
        raise ProblemError(f"{where} the name {name!r}: use letters, digits and _, and do not end with agents or worst")


def check_dataset(dataset: Any, name: str, may_be_empty: bool = False) -> None:
    """Raise ProblemError unless the argument `name` of a task is a map-style Dataset with samples."""
    data = import_torch().utils.data
    given = f"Task: {name} is of type {type(dataset).__name__}"
    allowed = "give a map-style Dataset, with __len__ and __getitem__"
    if isinstance(dataset, data.IterableDataset):
        raise ProblemError(f"{given}, an IterableDataset, but agents draw samples by index: {allowed}")
    if isinstance(dataset, data.DataLoader):
        raise ProblemError(f"{given}: give its dataset, and the batch size as algorithm.estimator.batch")
    if isinstance(dataset, tuple):
        raise ProblemError(f"{given}: give a list of samples, or TensorDataset(X, y) for tensors")
    if isinstance(dataset, str | Mapping) or not (hasattr(dataset, "__len__") and hasattr(dataset, "__getitem__")):
        raise ProblemError(f"{given}: {allowed}")
    if len(dataset) == 0 and not may_be_empty:
        raise ProblemError(f"Task: {name} has no samples")


@contextmanager
def users_code(what: str) -> Iterator[None]:
    """Turn an exception into a ProblemError that says `what` failed, and in which line of the user's files."""
    try:
        yield
    except DecentralError:
        raise
    except (Exception, SystemExit) as error:
        raise ProblemError(f"{what} failed{_place(error)}: {type(error).__name__}: {error}") from error


def _place(error: BaseException) -> str:
    """Name the innermost line of a traceback outside this package, and if possible outside all installed ones."""
    package = Path(__file__).parents[1]
    frames = traceback.extract_tb(error.__traceback__)
    frames_outside = [frame for frame in frames if not Path(frame.filename).is_relative_to(package)]
    if not frames_outside:
        return ""
    own = [frame for frame in frames_outside if not _is_installed(frame.filename)]
    frame = (own or frames_outside)[-1]
    return f" in {frame.filename}, line {frame.lineno}"


def _is_installed(filename: str) -> bool:
    if filename.startswith(("<frozen", sysconfig.get_path("stdlib"))):
        return True
    return "site-packages" in filename or "dist-packages" in filename
