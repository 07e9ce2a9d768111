"""The coefficients of a trained linear model, by name and in the units of the user's columns."""

import os
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

from decentral import logs, problems
from decentral.errors import ConfigError, Notice, Topic
from decentral.runner.models.model_choice import chosen_models, folder_of, record_of
from decentral.state import Array
from decentral.storage.models import Models
from decentral.storage.records import read_arrays, read_settings
from decentral.storage.run_record import DataFacts, RunRecord

log = logs.Logger(__name__, stderr=True)
LOGISTIC = ("logistic", "nonconvex-logistic", "softmax")
"""The problems whose outputs are the logarithms of probabilities, up to a constant."""
LINEAR = (*LOGISTIC, "least-squares")
"""The problems that have coefficients. A user's subclass of one may compute anything from its parameters."""


@dataclass(frozen=True, eq=False)
class Coefficients:
    """A linear model, whose scores for unscaled rows X are `X @ coef.T + intercept`. The shapes are those of scikit-learn.

    In a regression, the score is the prediction. With two classes there is one score, which is positive for
    `classes[1]`. It is the log-odds of that class, except for least squares, which fits the targets −1 and +1.
    With more classes, each has a score, and the probabilities are their softmax.

    Attributes:
        names: The name of each feature. A text column has a feature "column=value" for each value, which is 1 or 0.
            Columns without names are called "x0", "x1", and so on.
        coef: The coefficients. The shape is (features,) for a regression, (1, features) for two classes, and otherwise
            (classes, features).
        intercept: The constant term: a number for a regression, and otherwise one for each row of `coef`.
            Centered columns give one even without `data.intercept`.
        classes: The labels as in the training data. The list is empty for a regression.
        unit_rows: Whether each row of X must first be divided by its Euclidean norm. This is so with
            `data.scale = "unit"`, which no coefficients can undo.
    """

    names: list[str]
    coef: Array
    intercept: Array | float
    classes: list[Any]
    unit_rows: bool = False


def coefficients(run: str | os.PathLike[str], *, agent: int | str | None = None, best: bool = False) -> Coefficients:
    """Return the coefficients of a logistic, softmax or least-squares model, in the units of the original columns.

    They are those of the mean of the agents' final models, which `predict` uses too. Any rank may call this, alone or
    with others. Coefficients that have failed the run's test of their accuracy give a `RunWarning`.

    Args:
        run: The `Outcome` of a finished run, or its folder.
        agent: The number or the node name of an agent, for its own model in place of the mean model.
        best: Whether to take the mean model that `record.best` has kept.

    Returns:
        The coefficients with their names, the intercept and the classes.

    Raises:
        ConfigError: If the run has no such model, has not finished, or has diverged.

    Examples:
        >>> import numpy as np
        >>> X = np.random.default_rng(0).normal(290, 10, size=(40, 2))
        >>> data = {"X": X, "y": X @ [2.0, -0.5] + 7, "scale": "standard", "intercept": "free"}
        >>> job = decentral.configure(data=data, problem="least-squares", l2=0, algorithm="nids", graph="ring:4", rounds=500)
        >>> model = decentral.coefficients(decentral.run(job))
        >>> model.names, model.coef.round(2).tolist(), round(model.intercept, 2)
        (['x0', 'x1'], [2.0, -0.5], 7.0)
    """
    folder = folder_of(run)
    with logs.listening(logs.to_warnings):
        record = record_of(folder)
        if not is_linear(folder):
            raise ConfigError(f"{folder} has no coefficients: give a run of one of the problems {', '.join(LINEAR)}")
        check_usable(folder, record, best, agent)
        models, row = chosen_models(folder, record, best, agent)
        return in_original_units(folder, record.data, models, row)


def is_linear(folder: Path) -> bool:
    """Whether the problem of a run is one of `LINEAR`."""
    return read_settings(folder).get("problem.name") in LINEAR


def in_original_units(folder: Path, data: DataFacts, models: Models, row: int | None) -> Coefficients:
    """Undo the scaling of the model in this row, or of the mean model. Raises ConfigError."""
    weights = _parameters(models, row).reshape(-1, data.features or 0)
    if len(weights) == 2:  # softmax regression with two classes
        weights = weights[1:] - weights[:1]
    intercept = np.zeros(len(weights))
    if data.intercept:
        intercept = weights[:, -1]
        weights = weights[:, :-1]

    scaling = read_arrays(folder / "final.npz", without=("x", "statistics"))
    unit_rows = data.scale == "unit"
    if unit_rows:  # Pixels also have a size, which cancels in the norm.
        log.warning('with data.scale = "unit", the coefficients apply to rows that are divided by their Euclidean norm')
    elif "size" in scaling:
        weights = weights / scaling["size"]
        intercept = intercept - (weights * scaling["shift"]).sum(axis=1)

    names = _feature_names(data, weights.shape[1])
    classes = classes_of(read_settings(folder)["problem.name"], data)
    if not classes:
        return Coefficients(names, weights[0], float(intercept[0]), classes, unit_rows)
    return Coefficients(names, weights, intercept, classes, unit_rows)


def classes_of(problem_name: str, data: DataFacts) -> list[Any]:
    """Return the classes that a model predicts. A regression has none, although its targets may be whole numbers."""
    if problems.load(problem_name).targets == "numbers" and len(data.classes) > 2:
        return []
    return list(data.classes)


def require_scaling(folder: Path, data: DataFacts) -> None:
    """Raise ConfigError unless the run has recorded how its data were scaled."""
    if data.features is None:
        raise ConfigError(
            f"{folder} was written by an earlier version, which did not record how the data were scaled: run it again with --force"
        )


def check_usable(folder: Path, record: RunRecord, best: bool, agent: int | str | None) -> None:
    """Raise ConfigError for a run that has diverged or not ended, and warn if its model may be inaccurate."""
    if not record.has_models:
        raise ConfigError(f"{folder} {record.shortfall}: give the folder of another run")
    if not (folder / "final.npz").exists():
        raise ConfigError(
            f"{folder} has no final.npz ({record.status}), which holds the scaling of the columns: finish the run first"
        )
    require_scaling(folder, record.data)
    if record.shortfall and not best:
        log.warning(Notice.of(Topic.FOLDER, f"{folder} {record.shortfall}"))
    elif record.exact is False and not (record.accurate and not best and agent is None):  # Only the mean was tested.
        inexact = f"{record.label} does not converge to the optimum ({record.floor_reason})"
        log.warning(Notice.of(Topic.COEFFICIENT_ERROR, f"the coefficients of {folder} may be inaccurate: {inexact}"))


def _parameters(models: Models, row: int | None) -> Array:
    """Return the model in this row, or the mean model, in float64."""
    total: Any = 0.0
    count = 0
    for index, values in enumerate(models.rows("x")):
        if row is None or index == row:
            total = total + values.astype(np.float64)
            count += 1
    return np.asarray(total / count)


def _feature_names(data: DataFacts, count: int) -> list[str]:
    """Return the names of the `count` features. A column without a name is called by its position."""
    columns = data.inputs or [{"name": name} for name in data.columns or [""] * count]
    names = []
    for position, column in enumerate(columns):
        name = column["name"] or f"x{position}"
        if "values" in column:
            names += [f"{name}={value}" for value in column["values"]]
        else:
            names.append(name)
    return names
