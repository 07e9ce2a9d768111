"""The scores of a `Task`, which its functions compute from the predictions for a whole test set."""

import math
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

import numpy as np

from decentral.errors import ProblemError
from decentral.networks.task import check_name, users_code
from decentral.networks.task_problem import TaskProblem
from decentral.networks.task_shares import TEST, test_source
from decentral.networks.tensors import tensor_of
from decentral.registry.seeding import seeded
from decentral.state import Array

if TYPE_CHECKING:
    from decentral.neighborhood.ranks import Ranks

PADDING = -100
"""Predictions whose lengths differ between batches are filled up with this value, as in Transformers."""
Predictions = dict[int, dict[int, list[Array]]]
"""The results of `predict`, by `Request.source` and by the index of each batch's first sample."""


def own_batches(problem: TaskProblem, ranks: Ranks) -> slice:
    """Return the part of each test set with which this rank evaluates a model that all ranks have."""
    if problem.task.has_site_tests:
        return slice(None)
    return slice(ranks.rank, None, ranks.size)


def find_names(problem: TaskProblem, ranks: Ranks) -> tuple[str, ...]:
    """Score the initial model, because a function may return a dictionary. COLLECTIVE."""

    def predict() -> Predictions:
        own: Predictions = {}
        with problem.holding(problem.start):
            for request, batch in problem.reader.read(problem.test_requests(own_batches(problem, ranks))):
                results = problem.model.predict(batch, request.seed + 1, len(request.indices))
                own.setdefault(request.source, {})[request.indices[0]] = results
        return own

    if not problem.task.scores:
        return ()
    return tuple(of_all_ranks(problem, ranks.together(predict), ranks))


def of_all_ranks(problem: TaskProblem, own: Predictions, ranks: Ranks) -> dict[str, float]:
    """Return the scores of the predictions for the `own_batches` of all ranks. All ranks get the same. COLLECTIVE."""
    if problem.task.has_site_tests:
        return _weighted_means(ranks.gather(lambda: _of_sites(problem, own)))
    batches = ranks.gather(lambda: own.get(TEST, {}))
    return ranks.share(lambda: of_batches(problem, batches))


def _of_sites(problem: TaskProblem, own: Predictions) -> dict[int, dict[str, Any]]:
    sites = {}
    for share in problem.shares:
        source = test_source(share.agent)
        sites[share.agent] = {"samples": 0, "scores": {}}
        if source in own:  # A site may have no test samples.
            scores = of_batches(problem, list(own[source].values()))
            sites[share.agent] = {"samples": len(problem.test_sets[source]), "scores": scores}
    return sites


def _weighted_means(sites: list[dict[str, Any]]) -> dict[str, float]:
    """Average each score over the sites at which it is a number, weighted by their samples."""
    means = {}
    for name in dict.fromkeys(name for site in sites for name in site["scores"]):
        defined = [site for site in sites if not math.isnan(site["scores"].get(name, math.nan))]
        total = sum(site["samples"] * site["scores"][name] for site in defined)
        means[name] = total / (sum(site["samples"] for site in defined) or math.nan)
    return means


def of_batches(problem: TaskProblem, batches: list[list[Array]]) -> dict[str, float]:
    """Return the scores of the predictions for these batches, in their order."""
    from decentral.networks.task_model import as_number  # imports PyTorch

    if len({tuple(array.ndim for array in batch) for batch in batches}) > 1:
        raise ProblemError("predict must return as many tensors, with as many dimensions, for each batch")
    results = [_joined(parts) for parts in zip(*batches, strict=True)]
    scores = {}
    for key, function in problem.task.score_functions.items():
        try:
            with seeded(0), users_code(f'the score "{key}"'):
                returned = function(*(tensor_of(result.copy()) for result in results))
        except ProblemError:
            if all(np.isfinite(result).all() for result in results):
                raise
            returned = math.nan  # scikit-learn refuses NaN.
        if not isinstance(returned, Mapping):
            returned = {key: returned}
        for name, value in returned.items():
            check_name(name, f'the score "{key}" returned')
            if name in scores:
                raise ProblemError(f'Task: two scores have the name "{name}": rename one')
            scores[name] = as_number(value, f'the score "{name}" is not one number')
    return scores


def _joined(parts: tuple[Array, ...]) -> Array:
    """Concatenate the rows of arrays, which are first padded to the same shape."""
    shape = np.max([part.shape for part in parts], axis=0)
    if all(part.shape[1:] == tuple(shape[1:]) for part in parts):
        return np.concatenate(parts)
    if parts[0].dtype.kind not in "if":
        raise ProblemError(f"predict returned rows of {parts[0].dtype} with different lengths: pad them to one length")
    padded = []
    for part in parts:
        missing = shape - part.shape
        missing[0] = 0
        padded.append(np.pad(part, [(0, count) for count in missing], constant_values=PADDING))
    return np.concatenate(padded)
