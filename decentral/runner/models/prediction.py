"""Predictions for new rows from the average of the final models of a run.

decentral.predict("results/people-1a2b3c4d", rows)      # array(['rich', 'poor', ...])
"""

import warnings
from pathlib import Path
from typing import Any

import numpy as np

from decentral import problems
from decentral.data import encoder, sparse, typed_columns
from decentral.data.table_source import places_of
from decentral.data.typed_table import Column
from decentral.errors import ConfigError, DataError, RunWarning
from decentral.experiment import Experiment
from decentral.metrics.running_statistics import final_statistics
from decentral.problems.base import softmax
from decentral.runner.models.linear_model import LOGISTIC, classes_of, require_scaling
from decentral.runner.models.model_choice import folder_of
from decentral.runner.models.stored_experiment import stored_experiment
from decentral.runner.outcome import Outcome
from decentral.state import Array
from decentral.storage.records import read_run_record, read_with_mean
from decentral.storage.run_record import DataFacts


def predict(run: Outcome | str | Path, rows: Any, *, probabilities: bool = False) -> Array:
    """Predict the class or the target of each row, with the average of the agents' final models.

    Args:
        run: The `Outcome` of a finished run, or its folder.
        rows: An array, a frame or a SciPy sparse matrix of shape (n, features). It has the columns of the training data
            in their order, without the label and the dropped columns. The columns of a frame are selected by name, in any order.
            `decentral data` describes the columns of the built-in data sets. Give unscaled values: the scaling of the training
            data is applied here.
        probabilities: Whether to return the probability of each class, for logistic or softmax regression.

    Returns:
        An array of shape (n,) with the class of each row, named as in the training data, or the predicted number.
        A network with k > 1 outputs and no classes gives shape (n, k). Probabilities have the shape
        (n, classes), with the columns in the order of `coefficients(run).classes`.

    Raises:
        ConfigError: If the run has no final model or was not trained on rows and targets, or `rows` lacks the columns of the
            training data or has a value that is masked or not a finite number. Also if the model has no probabilities.

    Examples:
        >>> import numpy as np
        >>> X = np.linspace(-1, 1, 40)[:, None]
        >>> y = np.where(X[:, 0] > 0, "high", "low")
        >>> outcome = decentral.run(decentral.configure(algorithm="nids", graph="ring:4", data=(X, y), rounds=50))
        >>> decentral.predict(outcome, [[-0.8], [0.7]]).tolist()
        ['low', 'high']
        >>> decentral.coefficients(outcome).classes
        ['high', 'low']
        >>> decentral.predict(outcome, [[0.7]], probabilities=True).round(1).tolist()
        [[0.9, 0.1]]
    """
    folder = folder_of(run)
    record = read_run_record(folder)
    final = read_with_mean(folder / "final.npz")
    if not record or "x" not in final:
        raise ConfigError(f"{folder} has no final model: give the folder of a finished run")
    if notice := record.change_notice:
        warnings.warn(f"{notice} of this run", RunWarning, stacklevel=2)
    if record.shortfall:
        warnings.warn(f"{folder} {record.shortfall}", RunWarning, stacklevel=2)
    e = stored_experiment(folder)
    described = record.data
    e.kind.check_prediction(folder)
    if not e.data or described.text:
        raise ConfigError(f"{folder} was not trained on features and targets, so it cannot predict")
    require_scaling(folder, described)
    name = e.problem_keys.name
    if probabilities and name not in LOGISTIC:
        raise ConfigError(
            f'{folder} is a run of "{name}", and only {", ".join(LOGISTIC)} give probabilities: leave out probabilities=True'
        )
    _refuse_masked(rows)
    X = _prepared(_as_matrix(rows, described, folder), described, final)
    classes = classes_of(name, described)
    if not X.shape[0]:
        if probabilities:
            return np.empty((0, len(classes)))
        return np.array(classes)[:0]
    problem, outputs = _outputs(e, folder / "final.npz", final["x"], X, classes, list(record.problem.target_shape))
    if probabilities:
        return softmax(outputs.astype(np.float64))
    if not classes:
        return e.kind.predicted_numbers(outputs)
    return np.array(classes)[e.kind.predicted_classes(problem, outputs, len(classes))]


def _refuse_masked(rows: Any) -> None:
    """Raise ConfigError for a masked entry of a masked array, or of a list of them. NumPy would read the value beneath it."""
    if isinstance(rows, np.ma.MaskedArray):
        masked = np.ma.getmaskarray(np.atleast_2d(rows)).nonzero()[0].tolist()
    elif isinstance(rows, list | tuple):
        masked = [number for number, row in enumerate(rows) if np.ma.is_masked(row)]
    else:
        return
    if masked:
        raise ConfigError(
            f"row {masked[0]} has a masked entry: leave out such rows, or give values with rows.filled(…)"
        )


def _frame_columns(frame: Any, names: list[str], folder: Path) -> list[Column]:
    """Return the columns of a frame that have these names, in this order. Without names, return all."""
    source = typed_columns.source_of(frame, "rows")
    if not names:
        return [load() for position, load in enumerate(source.loaders) if position not in source.declared_index]
    # A text file has the name 0 as "0", and earlier releases have stored the name "0" as "column 0".
    header = [name.removeprefix("column ") for name in source.first]
    exact = {name: [position] for position, name in enumerate(source.first)}
    places = [exact.get(name) or places_of(name.removeprefix("column "), header) for name in names]
    if missing := [name for name, found in zip(names, places, strict=True) if not found]:
        raise ConfigError(
            f"the frame has no column {', '.join(missing)}, and {folder} was trained on {', '.join(names)}"
        )
    return [source.loaders[found[0]]() for found in places]


def _encoded(rows: Any, described: DataFacts, folder: Path) -> Any:
    """Encode the rows of a frame or a table as the training data were. Return other rows as they are."""
    inputs = [*described.inputs] or [{"name": name} for name in described.columns]
    names = [one["name"] for one in inputs] if described.columns else []
    if typed_columns.is_frame(rows):
        if not described.inputs and sparse.is_sparse(stored := sparse.of_frame(rows)):
            return sparse.of_frame(rows[names]) if names else stored
        columns = _frame_columns(rows, names, folder)
        inputs = inputs or [{"name": ""}] * len(columns)
        shape: tuple[int, ...] = (len(columns[0].cells) if columns else 0, len(columns))
    elif described.inputs and not sparse.is_sparse(rows):
        cells = np.asarray(rows, object)
        shape = cells.shape
        columns = [typed_columns.column_of(column, "rows") for column in cells.T] if cells.ndim == 2 else []
    else:
        return rows
    if shape[1:] != (len(inputs),):
        hint = ": for one row give [row]" if shape == (len(inputs),) else ""
        raise ConfigError(f"rows of shape {shape} were given, and the data had (rows, {len(inputs)}){hint}")
    return encoder.dense_features(columns, inputs, shape[0], "rows")


def _as_matrix(rows: Any, described: DataFacts, folder: Path) -> Any:
    """Convert rows to a dense or sparse matrix of numbers, with the features of the training data before scaling."""
    try:
        rows = _encoded(rows, described, folder)
    except DataError as error:
        raise ConfigError(str(error)) from None
    features = (described.features or 0) - bool(described.intercept)
    try:
        X = sparse.canonical(rows) if sparse.is_sparse(rows) and rows.ndim == 2 else np.asarray(rows, np.float64)
    except (TypeError, ValueError) as error:
        raise ConfigError(f"rows must be numbers: {error}") from None
    if X.ndim != 2 or X.shape[1] != features:
        hint = ": for one row give [row]" if X.shape == (features,) else ""
        if sparse.is_sparse(X):  # a LibSVM file does not state its width
            hint = f": if only the last columns differ, call rows.resize(({X.shape[0]}, {features}))"
        raise ConfigError(f"rows of shape {X.shape} were given, and {folder} was trained on (rows, {features}){hint}")
    return X


def _outputs(
    e: Experiment, final: Path, parameters: Array, X: Any, classes: list[Any], target_shape: list[int]
) -> tuple[Any, Array]:
    """The problem, and the outputs (rows, k) of the mean model of final.npz, with `parameters` (1, d), for the scaled rows X."""
    count = X.shape[0]
    X = X.astype(e.dtype) if sparse.is_sparse(X) else np.ascontiguousarray(X, e.dtype)
    if sparse.is_sparse(X) and not problems.takes_sparse(problems.load(e.problem_keys.name)):
        X = sparse.dense(X, "rows", "Pass fewer rows at a time")
    y = np.zeros(count, np.int64) if len(classes) > 2 else np.ones((count, *target_shape), e.dtype)
    own = problems.OwnData(np.zeros(1, np.int64), e.seed, e.dtype, X, y, np.array([0, count]), len(classes), 1)
    problem: Any = problems.build(problems.resolved(e.problem), own)
    mean = np.concatenate((parameters, final_statistics(final, problem)), axis=1, dtype=e.dtype)
    return problem, problem.outputs(mean, X)[0].reshape(count, -1)


def _prepared(X: Any, described: DataFacts, final: dict[str, Array]) -> Any:
    """Dense or sparse rows, scaled and extended as the training data were. `described` is "data" of run.json."""
    if sparse.is_sparse(X) and "size" in final and (final["shift"].any() or len(final["size"]) != X.shape[1]):
        X = sparse.dense(X, "rows", "Pass fewer rows at a time")
    if sparse.is_sparse(X):
        if not np.isfinite(X.data).all():
            raise ConfigError(
                f"row {X.tocoo().row[np.isfinite(X.data).argmin()]} has an entry that is not a finite number"
            )
        if "size" in final:
            X = sparse.divided(X, final["size"][X.indices])
        if described.scale == "unit":
            X = sparse.scaled(X, "unit", 0)[0]
        return sparse.with_ones(X) if described.intercept else X
    if not np.isfinite(X).all():
        raise ConfigError(f"row {int(np.argmin(np.isfinite(X).all(axis=1)))} has an entry that is not a finite number")
    if "size" in final:
        X = (X - final["shift"]) / final["size"]
    if described.scale == "unit":
        X = X / np.maximum(np.linalg.norm(X, axis=1, keepdims=True), 1e-300)
    return np.column_stack((X, np.ones(len(X)))) if described.intercept else X
