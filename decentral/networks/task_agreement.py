"""Check that all ranks have built the same task. Processors may differ in how they round its weights and data."""

from collections.abc import Callable
from typing import TYPE_CHECKING

from decentral import logs
from decentral.errors import ConfigError
from decentral.networks import task_digest
from decentral.networks.task import Task
from decentral.networks.task_problem import INITIAL_MODEL, TaskProblem

if TYPE_CHECKING:
    from decentral.neighborhood.ranks import Ranks

log = logs.Logger(__name__)


def check_object(name: str, task: Task, ranks: Ranks) -> None:
    """Raise ConfigError if the weights or data of a Task object differ at all, since its name covers them. COLLECTIVE."""
    if len(set(ranks.all_gather(name))) == 1:
        return
    digests = ranks.all_gather([task_digest.of_model(task), task_digest.of_data(task, has_workers=True).probed])
    if any(own != digests[0] for own in digests):
        _require_close("initial weights", lambda: task_digest.sketch_of_model(task), ranks)
        _require_close("data", lambda: task_digest.sketch_of_data(task, has_workers=True, probes=True), ranks)
        raise ConfigError(
            "the Task object differs between ranks by rounding, as on different processors: "
            'give problem.task as "file.py:function"'
        )


def check(problem: TaskProblem, ranks: Ranks) -> task_digest.DataDigest:
    """Return the digest of the common data. Raise ConfigError if they or the model differ beyond rounding. COLLECTIVE."""
    task = problem.task
    has_workers = problem.keys.workers > 0
    data = ranks.together(lambda: task_digest.of_data(task, has_workers))
    models, shallow, probed = zip(*ranks.all_gather([problem.digests[INITIAL_MODEL], *data]), strict=True)
    if len(set(models)) > 1:
        _require_close("initial weights", lambda: task_digest.sketch_of_model(task), ranks)
    compared = probed
    if not all(probed):
        data = data._replace(probed="")
        compared = shallow
    if len(set(compared)) > 1:
        _require_close("data", lambda: task_digest.sketch_of_data(task, has_workers, all(probed)), ranks)
        log.warning("the task's common data differ slightly between ranks, as by rounding on different processors")
    return data


def _require_close(what: str, make: Callable[[], task_digest.Sketch], ranks: Ranks) -> None:
    own = ranks.together(make)
    sketches = [task_digest.Sketch(*fields) for fields in ranks.all_gather((own.exact, own.projections))]
    hosts = ranks.hosts()
    for rank, sketch in enumerate(sketches):
        if not sketch.is_close(sketches[0]):
            raise ConfigError(
                f"the task has different {what} on different ranks (0 on {hosts[0]}, {rank} on {hosts[rank]}): give all "
                "the same files and libraries, give each random generator the same seed, and sort lists of files. "
                "If each agent has its own data, let `train` be a function of the agent"
            )
