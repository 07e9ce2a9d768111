"""Fit the targets of a data function to `problem.loss`, and say where the loss gets other values than it returned.

Several targets per sample arrive here as floats. Integer targets with the shape of integer samples arrive as text.
"""

import numpy as np

from decentral import logs
from decentral.data.dataset import USE_TASK, Dataset
from decentral.errors import DataError
from decentral.networks.losses import LOSSES

log = logs.Logger(__name__)
IGNORE_INDEX = -100


def for_loss(dataset: Dataset, loss: str) -> Dataset:
    """Return the data of a user's function as a network with this loss takes them. Raises DataError."""
    what = f'data "{dataset.name}"'
    labels = dataset.classes
    if dataset.X.dtype == np.uint8 and not dataset.text:
        log.warning(
            f"{what} has uint8 samples, which are converted and not divided by 255. To keep their type, {USE_TASK}"
        )
    if dataset.text and loss in LOSSES and dataset.y.min() < 0:
        raise DataError(f'{what} has negative targets, but "{loss}" has no ignore_index: {USE_TASK}')
    if dataset.text or not labels or isinstance(labels[0], str):
        return dataset
    if loss == "mse" and len(labels) > 2:
        return dataset.with_numeric_targets()
    if loss == "mse" or (dataset.from_floats and loss not in LOSSES):  # The loss gets the numbers themselves.
        return dataset
    remedy = f"If they are quantities, set data.regression = true. To pass them on unchanged, {USE_TASK}"
    if [label for label in labels if label < 0] == [IGNORE_INDEX] and "classes" not in dataset.parameters:
        raise DataError(
            f"{what} has targets of {IGNORE_INDEX}, which would be a class and not an ignore_index. {remedy}"
        )
    if labels != tuple(range(len(labels))):
        log.warning(
            f"{what} has targets from {min(labels)} to {max(labels)}. They are taken as the labels of {len(labels)} "
            f"classes, which the loss gets as the integers 0 to {len(labels) - 1}. {remedy}"
        )
    return dataset
