"""This module saves the state of a training and resumes from it, also on a different number of ranks.

`Peers.state_dict` returns the state of one rank, with these keys:

    format, version, steps, ranks
    method, displacement    the method's name, and whether it was chosen by `Defaults.V0_1`
    inner_mixes             whether "lt-admm-cc-inner" mixes by default, which it did not up to `Defaults.V0_4`
    entry_gains             whether it has gains by entry by default, which it had not up to `Defaults.V0_9`
    parameters              the parameters that are exchanged with other ranks, by name
    requires_grad           the flags of the parameters that were frozen or unfrozen after `join`
    copies, found           the optimizers' copies of the weights; see `WeightCopies`
    duals                   the dual variables; see `Correction`
    team, rotates           the active ranks, and whether their schedule of partners shifts; see `Team`
    gap, attendance, order  step counters and the order of the optimizers; see `Training` and `Iterations`
    iteration               the step at which `Peers.range` continues, or None
    weight_change           whether the weights were changed before the first step; see `LoadDetector`
    written                 the parameters that the script has written to since the last step
    engine                  the communication state of the method, or None on an inactive rank and after ranks have died
    place, agenda, shadow   present only if there is an engine; see `Team`, `Monitor` and `Shadow`
    in_flight               the keys on which its unapplied messages depend, or None
    relay, relayed          the other ranks' sketches for clipping, if they are relayed; see `Relay`

A file of `Peers.save` holds this state under "peers", and adds "random", "others", their "labels" (see `OptimizerHooks`),
"frozen" (see `frozen`) and the entries of `model_state`. If several ranks share a model, "ranks" counts the models, every tensor
is this rank's shard, and the file has the "layout" (see `agents`) and the "shards" of the others (see `sharding`).
"""

from __future__ import annotations

import operator
from collections.abc import Callable, Iterator
from copy import deepcopy
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

import torch

from decentral import formats, logs
from decentral.errors import ConfigError, DivergedError
from decentral.torch import sharding, tensors
from decentral.torch.loop.agents import Layout
from decentral.torch.loop.job import Job
from decentral.torch.loop.monitor import Agenda
from decentral.torch.loop.optimizer import optimizers
from decentral.torch.loop.optimizer.iterations import Order
from decentral.torch.loop.options import INNER, Defaults, method_name
from decentral.torch.loop.saving import frozen, migration, model_state, storage
from decentral.torch.loop.saving.load_detection import Change
from decentral.torch.loop.saving.storage import KIND
from decentral.torch.loop.training import Attendance, Iteration, Training

FOREIGN = (
    "the state does not fit this training: call join with the model, the graph and the method that it was saved with"
)
UNFIT = "with a different memory format or device, so its dual variables are lost"


class OtherDefaults(ConfigError):
    """The error that is raised if a checkpoint uses the default method of a different release.

    `Peers` catches the error, and restarts the training with the `defaults` of that release.
    """

    def __init__(self, defaults: Defaults):
        super().__init__(FOREIGN)
        self.defaults = defaults


def state_of(training: Training) -> dict[str, Any]:
    """Return this rank's training state, without copying its tensors. No message may be in flight."""
    parameters, ranks = training.parameters, training.ranks
    at_join = set(parameters.trainable_at_join)
    state = formats.stamp(KIND) | {
        "steps": training.steps,
        "ranks": ranks.size,
        "method": training.method_name,
        "displacement": training.options.defaults is Defaults.V0_1,
        "inner_mixes": training.options.defaults in (Defaults.CURRENT, Defaults.V0_9),
        "entry_gains": training.options.defaults is Defaults.CURRENT,
        "parameters": {name: tensors.local(p).detach() for name, p in parameters.exchanged.items()},
        "requires_grad": {
            name: p.requires_grad for name, p in parameters.named.items() if p.requires_grad != (name in at_join)
        },
        "copies": [[name, key, holder] for (name, key), holder in training.copies.holders.items()],
        "found": sorted(training.copies.found),
        "duals": training.correction.state_dict(),
        "team": [ranks.names.index(name) for name in training.team.names if name in ranks.names],
        "rotates": training.team.rotates,
        "gap": training.gap,
        "attendance": asdict(training.attendance),
        "order": asdict(training.iterations.order),
        "weight_change": training.weight_change().value,
        "iteration": training.iteration and training.iteration.resumes_at,
        "written": sorted(training.shadow.written()),
        "engine": None,
        "in_flight": _keys_of_messages(training),
    }
    if training.engine is not None and training.team.is_member:
        state["engine"] = training.engine.state_dict()
        state["place"] = training.team.place()
        state["agenda"] = asdict(training.monitor.agenda)
        state["shadow"] = training.shadow.state_dict()
        if training.relay is not None:
            state |= training.relay.state_dict()
    return state


def _keys_of_messages(training: Training) -> list[Any] | None:
    """Return the keys that must not change, if the state holds messages that are received but not applied."""
    table = training.team.experiment.algorithm
    if training.method_name == INNER and (table.get("exchange") == "mean" or table["delay"] > 1):
        return [table.get(key) for key in ("exchange", "parts", "delay", "compressor", "gains")]
    return None


def checked(state: Any, training: Training) -> dict[str, Any]:
    """Return a saved state in the current format, or raise ConfigError if it does not match this model."""
    named = training.parameters.named
    try:
        formats.check(KIND, state, "this")
        state = migration.upgraded(state, training.parameters)
        fits = all(tensors.local(named[name]).shape == t.shape for name, t in state["parameters"].items())
        if fits and state["steps"] >= 0:
            return state  # type: ignore[no-any-return]
    except (AttributeError, KeyError, RuntimeError):
        pass
    raise ConfigError(FOREIGN)


def load(training: Training, state: Any) -> None:
    """Restore a training from a saved state. This call is COLLECTIVE.

    If the number of ranks or the graph has changed, the method restarts from the mean of the loaded models.
    """
    ranks = training.ranks
    state = ranks.together(lambda: checked(state, training))
    _check_method(training, state)
    _load_parameters(training, state)
    if state.get("ranks", ranks.size) != ranks.size:
        obstacle = f"by {state['ranks']} ranks, but this job has {ranks.size}"
    elif state.get("in_flight") != _keys_of_messages(training):
        obstacle = "with other values of exchange, parts, delay, compressor or gains"
    else:
        obstacle = _continue(training, state)
    if obstacle:
        report = training.warning if obstacle == UNFIT else training.info
        report(f"the state was saved {obstacle}: all ranks continue from the mean model")
        training.disconnect()
        training.correction.load_state_dict({}, {})
        counts = state.get("ranks") != ranks.size or state["engine"] is not None
        someone_counts = any(ranks.all_gather(counts))
        training.regroup(ranks, stays=True, counts=counts or not someone_counts)
    _watch_weights(training, state)


def _watch_weights(training: Training, state: dict[str, Any]) -> None:
    earlier = Change(state.get("weight_change", Change.NONE.value))
    training.watch_weights(fresh=not training.steps, earlier=earlier)
    training.shadow.note_versions(state.get("written", ()))


def _check_method(training: Training, state: dict[str, Any]) -> None:
    """Check that all ranks load the same step, and that the state was saved with this training's method.

    This call is COLLECTIVE. It raises OtherDefaults if the defaults of another release select the saved method, and
    ConfigError for any other mismatch.
    """
    every = training.ranks.all_gather((state["steps"], state.get("method"), bool(state["displacement"])))
    steps, method, displacement = every[0]
    for rank, (its_steps, its_method, _) in enumerate(every):
        if (its_steps, its_method) != (steps, method):
            raise ConfigError(
                f"rank {rank} loads a state from step {its_steps}, but rank 0 from step {steps}: load states from the same step"
            )
    options = training.options
    if displacement:
        candidates = [Defaults.V0_1]
    elif method != "lt-admm-cc-inner":
        candidates = [Defaults.CURRENT, Defaults.V0_9, Defaults.V0_4, Defaults.V0_2]
    elif all(training.ranks.all_gather(state.get("entry_gains", False))):
        candidates = [Defaults.CURRENT]
    elif all(training.ranks.all_gather(state.get("inner_mixes", False))):
        candidates = [Defaults.V0_9]
    else:
        candidates = [Defaults.V0_4, Defaults.V0_2]
    if options.defaults in candidates and method in (None, training.method_name):
        return
    for defaults in candidates:
        with logs.listening(mute=True):
            chosen = replace(options, defaults=defaults).experiment(training.team.experiment.graph.agents)
        if method in (None, method_name(chosen)):
            raise OtherDefaults(defaults)
    raise ConfigError(
        f'this state was saved with the method "{method}", but join has selected "{training.method_name}": '
        "call join with the same arguments as when the state was saved"
    )


def _load_parameters(training: Training, state: dict[str, Any]) -> None:
    """Load the parameters and step counters, which do not depend on the number of ranks or on the graph."""
    parameters = training.parameters
    parameters.exchange_only(state["parameters"])
    for name, p in parameters.exchanged.items():
        tensors.local(p).data.copy_(state["parameters"][name])
    for name, wanted in state["requires_grad"].items():
        parameters.named[name].requires_grad_(wanted)
    training.copies.holders = {
        (name, key): value.to(parameters.named[name].device, copy=True) for name, key, value in state["copies"]
    }
    training.copies.found = set(state["found"])
    training.steps = state["steps"]
    training.team.rotates = state.get("rotates", False)
    training.gap = state["gap"]
    training.iteration = None if state.get("iteration") is None else Iteration(state["iteration"])
    training.attendance = Attendance(**state["attendance"])
    if "order" in state:
        training.iterations.load(Order(**deepcopy(state["order"])))


def _continue(training: Training, state: dict[str, Any]) -> str:
    """Restore which ranks take part in the exchanges, and the method's state. This call is COLLECTIVE.

    The result is an empty string on success. Otherwise it is a phrase that completes the message
    "the state was saved ...", such as "by a different rank or on a different graph".
    """
    ranks, team = training.ranks, training.team
    members = state.get("team", list(range(ranks.size)))
    every = ranks.all_gather((members, state["engine"] is not None))
    connected = [rank for rank, (_, has_engine) in enumerate(every) if has_engine]
    if any(other != members for other, _ in every) or connected not in ([], members):
        return "by a different rank or on a different graph"
    same_team = team.names == [ranks.names[rank] for rank in members]
    if not all(ranks.all_gather(same_team and training.connected == (ranks.rank in connected))):
        training.disconnect()
        team.form(ranks, ranks.rank in members)
        if ranks.rank in connected:
            training.connect()
    if any(ranks.all_gather(ranks.rank in connected and state.get("place", team.place()) != team.place())):
        return "by a different rank or on a different graph"
    if any(ranks.all_gather(not _load_method(training, state))):
        if not training.options.inside(team.experiment):
            training.close()
            raise ConfigError(FOREIGN)
        return UNFIT
    return ""


def _load_method(training: Training, state: dict[str, Any]) -> bool:
    """Load the state of the training algorithm, such as its dual variables and round counter. All ranks must call this.

    Returns:
        False if the saved state does not match this training, for example if the model had another `torch.memory_format`.
        The caller then restarts the algorithm from the mean model, or raises ConfigError if the algorithm cannot do that.
    """
    fits = True
    try:
        training.correction.load_state_dict(state["duals"], training.exchanged())
    except (KeyError, ValueError, RuntimeError):
        fits = False
    if state["engine"] is None:
        return fits
    try:
        training.connect(state["engine"])
    except (KeyError, ValueError, RuntimeError) as error:
        if training.ranks.lost(error):
            raise
        return False
    if "agenda" in state:
        training.monitor.agenda = Agenda(**state["agenda"])
        training.shadow.load_state_dict(state["shadow"])
    if "relay" in state and training.relay is not None:
        training.relay.load_state_dict(state)
    return fits


# --- folders ---


def _gpu(training: Training) -> torch.device:
    """Return the GPU whose random number generator the model uses.

    After `model.to("cuda:1")`, the model's GPU may differ from the current one.
    """
    parameters = (*training.parameters.exchanged.values(), *training.parameters.named.values())
    return next((p.device for p in parameters if p.is_cuda), torch.device("cuda"))


def save(training: Training, folder: Path, others: tuple[Any, ...], done: Any, with_frozen: bool) -> None:
    """Write one checkpoint file for each rank, and then delete older checkpoints in the folder. This call is COLLECTIVE.

    The arguments are those of `Peers.save`, where `with_frozen` is named `frozen`.
    """
    ranks = training.job.world
    members: Any = training.job.members.values()
    if any(other is not training and folder.resolve() in other.folders for other in members):
        raise ConfigError(
            f'another model saves to "{folder}" too, and they would overwrite each other: give each a folder of its own'
        )
    training.folders.add(folder.resolve())
    given = ranks.all_gather(ranks.together(lambda: _checked_save(training, others, done)))
    if min(given) != max(given):
        training.warning(
            f"peers.save was called with done = {min(given)} on rank {given.index(min(given))} and {max(given)} on rank "
            f"{given.index(max(given))}. All ranks will resume with {max(given)}"
        )

    files = storage.Folder(folder, ranks)
    frozen_entry = frozen.save(training.parameters, training.job, folder, with_frozen)

    def content() -> dict[str, Any]:
        found = formats.stamp(KIND) | model_state.capture(training.parameters, frozen_entry["fingerprints"])
        found["frozen"] = frozen_entry
        found["peers"] = state_of(training)
        found["others"], found["shards"] = sharding.split_off_shards([other.state_dict() for other in others])
        if training.job.is_lane:
            found["layout"] = asdict(training.job.layout)
        found["labels"] = [training.hooks.label_of(optimizers.unwrapped(other)) for other in others]
        found["random"] = torch.get_rng_state()
        if torch.cuda.is_initialized():
            found["random_cuda"] = torch.cuda.get_rng_state(_gpu(training))
        return found

    files.replace(files.unused(training.steps, max(given)), content, frozen_entry["file"])


def _checked_save(training: Training, others: tuple[Any, ...], done: Any) -> int:
    """Validate the arguments of `Peers.save` and check the parameters for NaN, and return `done` as an int.

    Raising a DecentralError here prevents an unusable checkpoint from replacing the previous one.
    """
    for other in others:
        if type(other) in (list, tuple):
            raise ConfigError(f"peers.save got a {type(other).__name__}: unpack it, as in save(folder, *optimizers)")
        if not hasattr(other, "state_dict"):
            raise ConfigError(
                f"peers.save got {other!r:.40}, which has no state_dict(). Pass a number by keyword, as in done=epoch + 1"
            )
    for name, p in training.parameters.exchanged.items():
        if any(part.isnan().any() for part in tensors.chunks(p)):
            raise DivergedError(f'parameter "{name}" has NaN entries, so it is not saved. The last state is kept')
    try:
        return operator.index(done)
    except TypeError:
        raise ConfigError(f"done = {done!r:.40}: give an integer, such as the number of finished epochs") from None


def resume(training: Training, folder: Path, others: tuple[Any, ...]) -> int:
    """Load the newest complete checkpoint in a folder, and return its `done` value, or 0 if there is none.

    This call is COLLECTIVE.
    """
    job = training.job
    saved = storage.Folder(folder, job.world).newest()
    if saved is None:
        return 0

    first_rank = job.world.rank if saved.ranks == job.world.size else 0
    first = job.world.together(lambda: storage.read(saved.path(folder, first_rank)))
    unused = {first_rank: first}  # A loaded file is modified in place, so it is used only once.
    layout = Layout(**first["layout"]) if "layout" in first else Layout.one_rank_each(saved.ranks)
    lane = _saved_lane(layout, job)

    def read(agent: int) -> dict[str, Any]:
        rank = layout.agents[agent][lane]
        file = unused.pop(rank) if rank in unused else storage.read(saved.path(folder, rank))
        return _checked_file(file, training, len(others))

    same_agents = len(layout.agents) == job.ranks.size
    content = job.world.together(lambda: read(job.ranks.rank if same_agents else 0))
    if not same_agents:
        members = content["peers"].get("team", list(range(len(layout.agents))))
        content = job.world.together(lambda: read(members[0]) if members[0] else content)
        _average(content, read, members, others, training)
    _add_frozen(content, folder, training)
    _check_method(training, content["peers"])
    for other, label in zip(others, content.get("labels", ()), strict=False):
        training.hooks.restore(optimizers.unwrapped(other), label)
    load(training, content["peers"])
    model_state.restore(training.parameters, content)
    states = deepcopy(content["others"])  # An optimizer would keep the memory-mapped file open.
    for other, state in zip(
        others, sharding.with_shards(states, content.get("shards", {}), training.model), strict=True
    ):
        if isinstance(other, torch.optim.Optimizer):  # `unwrapped` would also find the optimizer of a scheduler.
            _free_state(optimizers.unwrapped(other))
        other.load_state_dict(state)
    if same_agents and layout.lanes == job.layout.lanes:  # Otherwise ranks would draw the same numbers.
        torch.set_rng_state(content["random"])
        if "random_cuda" in content and torch.cuda.is_available():
            torch.cuda.set_rng_state(content["random_cuda"], _gpu(training))
    _watch_weights(training, content["peers"])
    return saved.done


def _free_state(optimizer: Any) -> None:
    """Drop the state that `load_state_dict` is about to replace. PyTorch would hold both on the device at once."""
    if getattr(type(optimizer), "load_state_dict", None) is torch.optim.Optimizer.load_state_dict:
        optimizer.state.clear()


def _saved_lane(saved: Layout, job: Job) -> int:
    """Return which of the ranks that shared a saved model wrote this rank's shard, as an index into that group of ranks.

    It raises ConfigError if the number of shards has changed.
    """
    if saved.shards != job.layout.shards:
        raise ConfigError(
            f"the saved model has {saved.shards} shards, and this one has {job.layout.shards}. Resume with {saved.shards} ranks "
            "in each agent. To change that number, export peers.average() with torch.distributed.checkpoint"
        )
    return job.layout.place(job.world.rank)[1] % saved.lanes


def _add_frozen(content: dict[str, Any], folder: Path, training: Training) -> None:
    """Add to a loaded checkpoint the saved frozen weights that differ from the model's. This call is COLLECTIVE.

    If the checkpoint holds only the hashes of those weights, a warning is logged instead.
    """
    entry = content.get("frozen", {"fingerprints": {}, "file": None})
    names = frozen.differing(training.parameters, entry)

    def read() -> None:
        if names and entry["file"]:
            content["rest"] |= frozen.read(folder, entry, names)
            _check_shapes(content["rest"], training)

    training.job.world.together(read)
    if unsaved := [own[0] for own in training.job.world.all_gather([] if entry["file"] else names) if own]:
        training.warning(
            f'the frozen parameter "{unsaved[0]}" has other values than when this state was saved with frozen=False. '
            "Load the same base model before join"
        )


def _check_shapes(saved: dict[str, torch.Tensor], training: Training) -> None:
    named = training.parameters.named
    if any(name in named and tensors.local(named[name]).shape != t.shape for name, t in saved.items()):
        raise ConfigError(FOREIGN)


def _checked_file(content: dict[str, Any], training: Training, others: int) -> dict[str, Any]:
    """Return a loaded checkpoint file in the current format, or raise ConfigError if it does not match this training.

    `others` is the number of objects, such as optimizers, that were passed to `Peers.resume`.
    """
    if len(content.get("others", ())) != others:
        raise ConfigError(
            f"peers.save was given {len(content.get('others', ()))} objects after the folder, and peers.resume {others}: "
            "pass the same objects in the same order"
        )
    content["peers"] = checked(content.get("peers"), training)
    if isinstance(content["rest"], list):
        content["rest"] = migration.named_rest(content["rest"], content["peers"], training.parameters)
    _check_shapes(content["rest"], training)
    return content


def _average(
    content: dict[str, Any], read: Callable[[int], dict[str, Any]], members: list[int], others: Any, training: Training
) -> None:
    """Replace the model and optimizer moments in `content` with their means over the files of the agents in `members`.

    This call is COLLECTIVE. The moments include the dual variables, which sum to zero and so cancel in the mean. Each
    rank loads a share of the files with `read(agent)`. `others` are the objects that were passed to `Peers.resume`.
    """

    def averaged(file: dict[str, Any]) -> Iterator[tuple[Any, Any]]:
        yield from file["peers"]["parameters"].items()
        yield from ((name, t) for name, t in file["rest"].items() if name not in training.parameters.named)
        for k, other in enumerate(others):
            if hasattr(other, "param_groups") and optimizers.has_hooks(optimizers.unwrapped(other)):
                for index, state in file["others"][k]["state"].items():
                    yield from (((k, index, key), t) for key, t in state.items() if key != "step")

    ranks = training.ranks
    share = ranks.together(lambda: [dict(averaged(read(rank))) for rank in members[ranks.rank :: ranks.size]])
    for key, t in averaged(content):
        if not (isinstance(t, torch.Tensor) and t.layout == torch.strided and tensors.real(t).is_floating_point()):
            continue
        own = [file[key] for file in share if isinstance(file.get(key), torch.Tensor) and file[key].shape == t.shape]
        total = torch.zeros_like(tensors.real(t), dtype=torch.float64)
        for part in own:
            total += tensors.real(part)
        tensors.real(t).copy_(tensors.total(total, ranks) / tensors.total(torch.tensor(len(own)), ranks))
