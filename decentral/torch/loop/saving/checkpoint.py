"""This module saves the state of a training and loads it. `resuming` finds the files of a folder that the ranks load.

`Peers.state_dict` returns the state of one rank, with these keys:

    format, version, steps, ranks
    method                  its name. `Release.marks` has four further keys, which tell its defaults
    parameters              the parameters that are exchanged with other ranks, by name
    requires_grad           the flags of the parameters that were frozen or unfrozen after `join`
    copies, found           the optimizers' copies of the weights; see `WeightCopies`
    duals                   the dual variables; see `Correction`
    team, rotates           the active ranks, and whether their schedule of partners shifts; see `Team`
    gap, attendance, order  step counters and the order of the optimizers; see `Training` and `Iterations`
    every                   `Peers.every`, or None if it is the argument of `join`. A state before format 5 lacks it
    iteration               the step at which `Peers.range` continues, or None
    weight_change           whether the weights were changed before the first step; see `LoadDetector`
    engine                  the communication state of the method, or None on an inactive rank and after ranks have died
    place, agenda, shadow   present only if there is an engine; see `Team`, `Monitor` and `Shadow`
    rates                   also only then; see `LearningRates`
    in_flight               the keys on which its unapplied messages depend, or None
    relay, relayed, offered the sketches for clipping, if they are relayed; see `Relay`
    norms                   what clipping returns then; see `CommonNorm`
    spikes                  the recent norms of clipping that does not wait; see `SpikeGuard`
    selections              the lists of clipped parameters, whose positions are the keys of the last five; see `Selections`
    before_load, rewritten, history  see `Reloads`
    shifting                see `OptimizerHooks`
    division                on what this rank's share of the engine's state depends, or None if it has all of it

A file of `Peers.save` holds this state under "peers", and adds "random", "others", their "labels" (see `OptimizerHooks`),
"frozen" (see `frozen`), the entries of `model_state`, this rank's "site", the "sites_of_files", the history of the "sites"
(see `Sites`), and a random "token" of the save. If several ranks share a model, "ranks" counts the models, every tensor
is this rank's shard, and the file has the "layout" (see `agents`) and the "shards" of the others (see `sharding`).
"""

import operator
import os
from copy import deepcopy
from dataclasses import asdict
from pathlib import Path
from typing import Any

import torch

from decentral.errors import ConfigError, DivergedError
from decentral.storage import formats
from decentral.torch import sharding, tensors
from decentral.torch.loop.choice import defaults_migration
from decentral.torch.loop.core.monitor import Agenda
from decentral.torch.loop.core.training import Iteration, Training
from decentral.torch.loop.engines.gossip import GossipEngine
from decentral.torch.loop.model.load_detection import Change
from decentral.torch.loop.optimizer import optimizers
from decentral.torch.loop.optimizer.iterations import Order
from decentral.torch.loop.optimizer.learning_rates import Rates
from decentral.torch.loop.ranks.membership import Attendance, Phase
from decentral.torch.loop.saving import frozen, model_state, storage
from decentral.torch.loop.saving import state_migration as migration
from decentral.torch.loop.saving.storage import KIND
from decentral.transport import status

FOREIGN = (
    "the state does not fit this training: call join with the model, the graph and the method that it was saved with"
)
UNFIT = "with a different memory format or device, so its dual variables are lost"


def state_of(training: Training) -> dict[str, Any]:
    """Return this rank's training state, without copying its tensors. No message may be in flight."""
    parameters, ranks = training.parameters, training.ranks
    at_join = set(parameters.trainable_at_join)
    state = formats.stamp(KIND) | {
        "steps": training.steps,
        "ranks": ranks.size,
        "method": training.choice.method_name,
        **defaults_migration.marks_of(training.choice),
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
        "every": None if training.every == training.options.interval else training.every,
        "attendance": asdict(training.membership.attendance),
        "order": asdict(training.iterations.order),
        "weight_change": training.start_check.detector.change().value,
        "iteration": training.iteration and training.iteration.resumes_at,
        "rewritten": training.reloads.rewritten,
        "history": asdict(training.reloads.history),
        "engine": None,
        "in_flight": defaults_migration.keys_of_messages(training.team.experiment.algorithm),
        "division": _division(training),
        **training.clipping.state_dict(),
        "before_load": training.reloads.before and asdict(training.reloads.before),
        "shifting": sorted(training.hooks.shifting),
    }
    if training.engine is not None and training.team.is_member:
        state["engine"] = training.engine.state_dict()
        state["place"] = training.team.place()
        state["agenda"] = asdict(training.monitor.agenda)
        state["shadow"] = training.shadow.state_dict()
        state["rates"] = asdict(training.learning_rates.rates)
    return state


def _division(training: Training) -> list[int] | None:
    team = training.team
    if team.siblings.size == 1 or not issubclass(training.engine_type, GossipEngine):
        return None
    return [team.siblings.size, team.experiment.method_keys.parts]


def _has_own_share(training: Training, state: dict[str, Any]) -> bool:
    """Return whether the engine's saved state covers this rank's share. Whole replicas cover any."""
    if state.get("division") is None and not training.team.experiment.method_keys.exchanges_mean:
        return True
    return state.get("division") == _division(training)


def checked(state: Any, training: Training) -> dict[str, Any]:
    """Return a saved state in the current format, or raise ConfigError if it does not match this model."""
    named = training.parameters.named
    try:
        formats.check(KIND, state, "this")
        state = migration.upgraded(state, training.parameters)
        fits = all(tensors.local(named[name]).shape == t.shape for name, t in state["parameters"].items())
        if fits and state["steps"] >= 0:
            return state  # type: ignore[no-any-return]
    except AttributeError, KeyError, RuntimeError:
        pass
    raise ConfigError(FOREIGN)


def load(training: Training, state: Any, obstacle: str = "") -> None:
    """Restore a training from a saved state. This call is COLLECTIVE.

    If the number of ranks or the graph has changed, the method restarts from the mean of the loaded models.
    So it does if there is an `obstacle`, which is a phrase as in `_continue`.
    """
    ranks = training.ranks
    state = ranks.together(lambda: checked(state, training))
    check_method(training, state)
    _load_parameters(training, state)
    training.mark_weights()
    if state.get("ranks", ranks.size) != ranks.size:
        obstacle = f"by {state['ranks']} ranks, but this job has {ranks.size}"
    elif state.get("in_flight") != defaults_migration.keys_of_messages(training.team.experiment.algorithm):
        obstacle = "with other values of exchange, parts, delay, compressor or gains"
    elif not _has_own_share(training, state):
        obstacle = "with other parts, or another number of ranks in an agent"
    elif not obstacle:
        obstacle = _continue(training, state)
    if obstacle:
        report = training.warning if obstacle == UNFIT else training.info
        report(f"the state was saved {obstacle}: all ranks continue from the mean model")
        training.disconnect()
        training.correction.load_state_dict({}, {})
        training.membership.attendance.idle = 0  # It may be that of another rank.
        counts = state.get("ranks") != ranks.size or state["engine"] is not None
        someone_counts = any(ranks.all_gather(counts))
        training.regroup(ranks, stays=True, counts=counts or not someone_counts)
    watch_weights(training, state)


def watch_weights(training: Training, state: dict[str, Any]) -> None:
    earlier = Change(state.get("weight_change", Change.NONE.value))
    training.phase = Phase.STARTING
    training.start_check.watch_again(fresh=not training.steps, earlier=earlier)
    training.reloads.resume(state)


def check_method(training: Training, state: dict[str, Any]) -> None:
    """Check that all ranks load the same step, and that the state was saved with this training's method.

    This call is COLLECTIVE. It raises OtherRelease if the defaults of another release select the saved method, and
    ConfigError for any other mismatch.
    """
    own_marks = {mark: bool(state.get(mark)) for mark in defaults_migration.marks_of(training.choice)}
    every = training.ranks.all_gather((state["steps"], state.get("method"), own_marks, state.get("in_flight")))
    steps, method, _, in_flight = every[0]
    for rank, (its_steps, its_method, _, _) in enumerate(every):
        if (its_steps, its_method) != (steps, method):
            raise ConfigError(
                f"rank {rank} loads a state from step {its_steps}, but rank 0 from step {steps}: load states from the same step"
            )
    marks = {mark: all(its_marks[mark] for _, _, its_marks, _ in every) for mark in own_marks}
    defaults_migration.check_saved(training.choice, method, marks, in_flight)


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
    if "every" in state:
        training.every = state["every"] or training.options.interval
    training.hooks.shifting = set(state.get("shifting", ()))
    training.clipping.load_norms(state)
    training.iteration = None if state.get("iteration") is None else Iteration(state["iteration"])
    training.membership.attendance = Attendance(**state["attendance"])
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
        if not training.choice.is_inside:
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
        training.correction.load_state_dict(state["duals"], training.regrouping.exchanged())
    except KeyError, ValueError, RuntimeError:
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
    if "rates" in state:
        training.learning_rates.rates = Rates(**deepcopy(state["rates"]))
    training.clipping.load_sketches(state)
    return fits


# --- folders ---


def gpu_of(training: Training) -> torch.device:
    """Return the GPU whose random number generator the model uses.

    After `model.to("cuda:1")`, the model's GPU may differ from the current one.
    """
    parameters = (*training.parameters.exchanged.values(), *training.parameters.named.values())
    return next((p.device for p in parameters if p.is_cuda), torch.device("cuda"))


def save(training: Training, folder: Path, others: tuple[Any, ...], done: Any, with_frozen: bool) -> bool:
    """Write one checkpoint file for each rank, and then delete older checkpoints in the folder. This call is COLLECTIVE.

    The arguments are those of `Peers.save`, where `with_frozen` is named `frozen`. Return whether the launcher asks for a pause.
    """
    ranks = training.job.world
    members: Any = training.job.members.values()
    if any(other is not training and folder.resolve() in other.saves.folders for other in members):
        raise ConfigError(
            f'another model saves to "{folder}" too, and they would overwrite each other: give each a folder of its own'
        )
    training.saves.folders.add(folder.resolve())
    done = ranks.together(lambda: _checked_save(training, others, done))
    sites = training.saves.sites
    sees_request = sites.listed is not None and os.path.exists(sites.listed.pause)
    own = done, sites.own, os.uname().nodename, os.urandom(8).hex(), sees_request, training.clipping.overflows.own
    given, numbers, hosts, tokens, requests, overflows = zip(*ranks.all_gather(own), strict=True)
    training.clipping.overflows.check_save(list(overflows))
    sites.hosts |= dict(zip(numbers, hosts, strict=True))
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
        found |= {"site": sites.own, "sites_of_files": list(numbers), "sites": sites.state_dict(), "token": tokens[0]}
        found["peers"] = state_of(training)
        found["others"], found["shards"] = sharding.split_off_shards([other.state_dict() for other in others])
        if training.job.is_lane:
            found["layout"] = asdict(training.job.layout)
        found["labels"] = [training.hooks.label_of(optimizers.unwrapped(other)) for other in others]
        found["random"] = torch.get_rng_state()
        if torch.cuda.is_initialized():
            found["random_cuda"] = torch.cuda.get_rng_state(gpu_of(training))
        return found

    files.replace(files.unused(training.steps, max(given)), content, frozen_entry["file"], sites.last_with_all)
    if ranks.rank == 0:
        status.report_of_script(
            status.Status(status.Event.SAVED, summary=f"step {training.steps}, done = {max(given)}")
        )
    return any(requests)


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
