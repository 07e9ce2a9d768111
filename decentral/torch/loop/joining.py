"""Builds the training that `join` returns, and describes it to the user."""

from collections.abc import Callable
from typing import Any

import torch

from decentral import logs
from decentral.algorithms.lt_admm_cc_adamw import label_with
from decentral.errors import ConfigError
from decentral.launcher.workers import protect_loaders
from decentral.torch import tensors
from decentral.torch.loop.averaging import overwrite_with_mean
from decentral.torch.loop.choice.method import Choice
from decentral.torch.loop.choice.traits import EngineKind
from decentral.torch.loop.core import patches
from decentral.torch.loop.core.listener import TrainingListener
from decentral.torch.loop.core.synchronous import SynchronousMembership
from decentral.torch.loop.core.training import Training
from decentral.torch.loop.engines.base import Engine
from decentral.torch.loop.engines.common_model import CommonModelEngine
from decentral.torch.loop.engines.flat import FlatEngine
from decentral.torch.loop.engines.gossip import GossipEngine
from decentral.torch.loop.model.parameters import ModelParameters
from decentral.torch.loop.pairs.elastic import ElasticMembership
from decentral.torch.loop.pairs.engine import PairsEngine
from decentral.torch.loop.ranks import agents
from decentral.torch.loop.ranks.job import Job
from decentral.torch.loop.ranks.membership import Membership

ENGINES: dict[EngineKind, type[Engine]] = {
    EngineKind.FLAT: FlatEngine,
    EngineKind.PAIRS: PairsEngine,
    EngineKind.GOSSIP: GossipEngine,
    EngineKind.COMMON_MODEL: CommonModelEngine,
}


def engine_of(choice: Choice) -> type[Engine]:
    return ENGINES[choice.engine_kind]


def start(job: Job, number: int, parameters: ModelParameters, optimizer: Any, choice: Choice) -> Training:
    membership: Callable[[Training], Membership] = SynchronousMembership
    if choice.is_elastic and job.ranks.size > 1:
        membership = ElasticMembership
    training = Training(
        job, number, parameters, optimizer, choice, engine_of(choice), membership, TrainingListener, overwrite_with_mean
    )
    patches.watch(training)
    training.on_close.append(protect_loaders())
    _introduce(training)
    return training


def _introduce(training: Training) -> None:
    if training.survives and not training.ranks.survive:
        training.warning(
            'on_loss="continue" needs Open MPI 5 and `mpirun --with-ft ulfm`: this job ends when a rank dies'
        )
    for handle in training.hooks.handles.values():
        training.hooks.listener.found(handle)
    if training.ranks.size == 1:
        return
    if away := next((p.device for p in training.parameters.exchanged.values() if p.device != tensors.home(p)), None):
        from decentral.kernels.devices import install_advice

        training.warning(
            f"the model is copied from {away} to the CPU in each step, with its gradients and the optimizer's moments, "
            f"which is slow. A CUDA device needs CuPy: {install_advice()}"
        )
    if training.engine is not None and (description := training.engine.describe()):
        label = training.engine.method.label
        if training.choice.traits.adapts_to_optimizer and not training.options.is_sgd:
            label = label_with(type(training.hooks.current).__name__)
        training.info(f"{label} {description}")


def configure(job: Job, choose: Callable[[int], Choice]) -> Choice:
    with logs.listening(mute=job.world.rank > 0):
        choice = job.world.together(lambda: choose(job.ranks.size))
    experiment = choice.experiment
    if job.is_lane and (experiment.transport.patience or experiment.transport.on_loss == "continue"):
        raise ConfigError(
            f'patience and on_loss="continue" need agents of one rank, and here {job.layout.lanes} ranks share a model. They '
            "must all make the same steps and exchanges: leave these arguments out"
        )
    return choice


def describe_agents(training: Training, layout: agents.Layout) -> None:
    averages_gradients = training.options.averages_gradients
    if len(layout.agents) == 1 and averages_gradients:
        training.info(f"all {layout.lanes} ranks are on one host, so they only average their gradients")
        return
    if len(layout.agents) == 1:
        training.warning(
            f"all {layout.lanes} ranks share one model, so join has nothing to exchange. Give fully_shard the mesh of one "
            'agent, as in mesh=init_device_mesh(device, (agents, shards), mesh_dim_names=("agent", "shard"))["shard"]'
        )
        return
    training.info(
        f"{len(layout.agents)} agents of {layout.lanes} ranks each. The traffic and memory figures are for rank 0"
    )
    if averages_gradients:
        return
    for name in agents.unshared(training.model, layout)[:1]:
        training.warning(
            f'neither FSDP nor DDP covers the trainable parameter "{name}", so the ranks of an agent train different values of it'
        )


def advise_on_hosts(training: Training) -> None:
    job = training.job
    counts = [len(ranks) for ranks in job.world.by_host().values()]
    if job.was_advised or training.survives or len(counts) == 1 or min(counts) == 1:
        return
    job.was_advised = True
    advice = (
        f"each of the {job.world.size} ranks is an agent, although they are on only {len(counts)} hosts. With "
        'join(..., agent="host"), the ranks of a host average their gradients exactly, and the models mix faster'
    )
    if min(counts) != max(counts):
        advice += ". That needs the same number of ranks on all hosts"
    training.warning(advice)


def close_earlier(job: Job, model: torch.nn.Module) -> None:
    """Close earlier trainings that share parameters with this model, which would otherwise be mixed twice."""
    own = set(map(id, model.parameters()))
    for other in list(job.members.values()):
        if isinstance(other, Training) and own & (theirs := set(map(id, other.parameters.exchanged.values()))):
            other.close()
            if not theirs <= own and other.model is not model:
                other.warning(
                    "this model shares parameters with one that was joined before, whose training is closed now. "
                    "To train both, join them as one: join(torch.nn.ModuleList([first, second]), optimizer)"
                )
