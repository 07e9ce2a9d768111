"""The warnings and errors of a run, in the terms of an estimator. They are selected by their kind, never by their text."""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager

from decentral.errors import AutoRoundsError, DecentralError, EstimatorError, Notice, Topic

IRRELEVANT = (Topic.SPEED, Topic.RESTART, Topic.FOLDER, Topic.LABEL_CODINGS, Topic.SAME_DATA, Topic.COEFFICIENT_ERROR)
"""These do not bear on the fitted model. `fit` itself agrees on the classes, looks for copies of a table, and checks its error."""
REMEDIES = {Topic.IGNORED_AUTO: "Give a value in the table `algorithm`"}
"""They replace advice on configuration keys."""


def relevant(warnings: Iterable[str]) -> list[str]:
    """Return the warnings that bear on the fitted model. One without a topic always does."""
    texts = []
    for warning in warnings:
        if not isinstance(warning, Notice):
            texts.append(str(warning))
        elif warning.topic in REMEDIES:
            texts.append(f"{warning.finding}. {REMEDIES[warning.topic]}")
        elif warning.topic not in IRRELEVANT:
            texts.append(str(warning))
    return list(dict.fromkeys(texts))


@contextmanager
def as_estimator_error() -> Iterator[None]:
    """Raise each error of a run as an EstimatorError, because users of scikit-learn catch ValueError."""
    try:
        yield
    except EstimatorError:
        raise
    except AutoRoundsError as error:
        raise EstimatorError(f'{error.reason}: choose a method that converges to the optimum, such as "lead"') from None
    except DecentralError as error:
        raise EstimatorError(str(error)) from None
