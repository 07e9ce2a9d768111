"""What all integrations do with `Peers`, beyond its public methods."""

import signal
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from functools import wraps
from typing import Any

from decentral import logs
from decentral.errors import ConfigError
from decentral.torch import Peers
from decentral.torch.loop.choice.method import choose
from decentral.torch.loop.choice.options import Options
from decentral.torch.loop.ranks.agents import layout_of_hosts
from decentral.torch.loop.ranks.job import ANY, the_job

TERMINATED = 128 + signal.SIGTERM
"""The exit status after SIGTERM. The frameworks exit with 0, so a scheduler would take the training for complete."""


def check_options(options: Options, ranks: int, framework: str) -> None:
    """Raise a DecentralError for arguments that `join` would refuse, or that let a rank fall behind."""
    if options.agent == "host" and (layout := layout_of_hosts(the_job().ranks)):
        ranks = len(layout.agents)
    with logs.listening(mute=True):
        transport = choose(options, ranks).experiment.transport
    if transport.patience or transport.on_loss == "continue":
        given = f"patience = {transport.patience:g}" if transport.patience else 'on_loss = "continue"'
        raise ConfigError(
            f"{given} does not work with {framework}, whose ranks wait for each other in torch.distributed: "
            "leave it out, or use decentral.torch.join in a loop of your own"
        )


@contextmanager
def mean_models(all_peers: Iterable[Peers], call: str) -> Iterator[None]:
    """Put the mean into the models while a framework evaluates or saves. This call is COLLECTIVE, unless it is nested.

    What the user's hooks change meanwhile is kept, as under DDP. Messages about a rank that is here alone name `call`.
    """
    with ExitStack() as stack:
        with the_job().named(call):
            for peers in all_peers:
                stack.enter_context(peers._averaged(keeps_parameters=True))
        yield


def wrap_overrides(subclass: type, names: Iterable[str]) -> None:
    """Make the methods that a subclass overrides run inside `self._mean_model(name)`, also if they do not call `super`."""

    def wrapped(name: str, method: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(method)
        def with_mean_model(self: Any, *args: Any, **kwargs: Any) -> Any:
            with self._mean_model(name):
                return method(self, *args, **kwargs)

        return with_mean_model

    for name in names:
        method = getattr(subclass, name)
        if not method.__module__.startswith("decentral."):
            setattr(subclass, name, wrapped(name, method))


def wait_for_all(call: str) -> None:
    """Wait until all ranks have reached `call`, and name it if they do not. Unlike a barrier, this serves their exchanges."""
    job = the_job()
    with job.named(call):
        for one in job.with_lanes():
            one.collective("save", ANY, lambda: None)
