"""From the value of `problem.task` to the `Task`."""

from copy import deepcopy
from typing import TYPE_CHECKING, Any

from decentral import host, kernels
from decentral.errors import ConfigError
from decentral.networks import task_digest
from decentral.networks.task import Task, users_code
from decentral.networks.tensors import device_in_torch, import_torch
from decentral.registry import own_files, own_function
from decentral.registry.seeding import seeded

if TYPE_CHECKING:
    from decentral.kinds.base import Configuration

OBJECT = "object-"
"""With a digest after it, this is the value of `problem.task` for a Task that was given from Python."""
TASK_OBJECT = "the Task object"
"""Under this description, a run that keeps the `former_name` of its task records the present one."""
_objects: dict[str, Task] = {}
_present_names: dict[str, str] = {}
"""For each `former_name` of a Task object, the one that it stands for."""


def register(task: Task) -> str:
    """Return the name under which a configuration of this process refers to a Task object."""
    _initialize_lazy_layers(task, 0, has_workers=True)
    name = f"{OBJECT}{task_digest.of_object(task)}-{task_digest.of_code(task)}"
    _objects[name] = task
    former_name(name)
    return name


def former_name(name: str) -> str:
    """Return the name of a Task object under `Former.SHORT_TASK_NAMES`, and let it stand for this one from now on."""
    former = "-".join(name.split("-")[:2])
    if former != name and name in _objects:
        _objects[former] = _objects[name]
        _present_names[former] = name
    return former


def present_name(name: Any) -> str:
    """Return the name that a `former_name` stands for, or "" for any other value."""
    return _present_names.get(name, "")


def is_object(name: str) -> bool:
    return name.startswith(OBJECT) and ":" not in name


def load_task(e: Configuration) -> Task:
    """Return the configured task. The seed fixes what its function draws, such as initial weights, also on the run's GPU."""
    import_torch()
    table = e.problem
    seed = e.seed
    name = table["task"]
    what = f'problem.task = "{name}"'
    if is_object(name):
        if name not in _objects:
            raise ConfigError(
                f"{what} is a Task object of another Python process: use it from a script that creates it"
            )
        if table["params"]:
            raise ConfigError("problem.params are the arguments of a function, but problem.task is a Task object")
        return _objects[name]
    gpu = None
    if e.device != "cpu" and kernels.device is not None:
        gpu = device_in_torch(kernels.device)
    with seeded(seed, gpu):
        make = own_function(name, what)
    # An import draws only the first time, so it must not shift these draws. Rounding depends on the number of threads.
    with seeded(seed, gpu), host.torch_threads(1), users_code(what), own_files.running(name):
        task = make(**deepcopy(table["params"]))
    if not isinstance(task, Task):
        raise ConfigError(f"{what} returned a {type(task).__name__}: return a decentral.torch.Task")
    _initialize_lazy_layers(task, seed, has_workers=table["workers"] > 0)
    return task


def _initialize_lazy_layers(task: Task, seed: int, has_workers: bool) -> None:
    from decentral.networks.task_reader import copied_to  # Both import PyTorch.
    from decentral.networks.task_state import Modes

    torch = import_torch()
    tensors = [*task.model.parameters(), *task.model.buffers()]
    if not any(map(torch.nn.parameter.is_lazy, tensors)):
        return
    if task.has_sites:
        raise ConfigError("the module has lazy layers: call it once on a batch before you make the Task")
    collate = task.collate_fn or torch.utils.data.default_collate

    def read() -> Any:
        return collate([task.train[0], task.train[0]])

    device = tensors[0].device
    evaluation = Modes(task.model).switched(training=False)
    with evaluation, seeded(seed, device), torch.no_grad(), users_code("initializing the lazy layers"):
        if has_workers:
            batch = task_digest.apart_from_workers([task.train], read)
        else:
            batch = read()
        task.loss_of(copied_to(batch, device))
