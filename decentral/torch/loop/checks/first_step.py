"""Checks what a script has done between `join` or `resume` and its first step: the weights it loaded, and its batch."""

from collections.abc import Callable

from decentral.errors import several
from decentral.torch.loop.checks.identical_data import FirstBatch
from decentral.torch.loop.choice.options import Options
from decentral.torch.loop.model.load_detection import Change, LoadDetector
from decentral.torch.loop.model.parameters import ModelParameters
from decentral.torch.loop.ranks import agents
from decentral.torch.loop.ranks.job import Job


class StartCheck:
    """Watches a model until its first step. `refusal` is the error message with which that step must fail, if any."""

    def __init__(self, job: Job, parameters: ModelParameters, options: Options, warn: Callable[[str], None]):
        self._job = job
        self._parameters = parameters
        self._options = options
        self._warn = warn
        self._first_batch = FirstBatch(parameters.model, job.ranks.size)
        self.detector = LoadDetector(parameters, fresh=True, on_forward=self._first_batch.note)
        self.refusal = ""

    def watch_again(self, fresh: bool, earlier: Change) -> None:
        """Watch the weights of a loaded checkpoint. The arguments are those of `LoadDetector`."""
        self.detector.remove()
        self.detector = LoadDetector(self._parameters, fresh, earlier, self._first_batch.note)
        self.refusal = ""

    def check_data(self, stepping: bool, steps: int) -> None:
        """Warn before the first step if two ranks train on identical data, or if DDP also wraps the model.

        This call is COLLECTIVE.
        """
        is_first = not steps and (self._options.averages_gradients or not self._job.is_lane)
        twins = self._first_batch.twins(self._job.ranks, stepping)
        if is_first and agents.ddp_wrapper(self._parameters.exchanged.values()):
            self._warn(
                "DistributedDataParallel wraps this model too, so every step also pays for an all-reduce. Remove the wrapper, "
                "which join replaces, or wrap the model on a subgroup before join. For Trainer, Accelerate and Lightning, "
                "use decentral.integrations"
            )
        elif twins:
            first, second = (self._job.layout.agents[agent][0] for agent in twins)
            self._warn(
                f"ranks {first} and {second} train on identical data: their first batches are the same, so one of them adds "
                "nothing. Give each rank its share, as with DistributedSampler(data, num_replicas=peers.ranks, rank=peers.rank)"
            )

    def check_weights(self, stepping: bool, steps: int) -> bool:
        """Return whether any rank's weights have changed since `join` or the last loaded checkpoint, so that the method must restart.

        This call is COLLECTIVE.
        """
        every = self._job.ranks.all_gather((self.detector.change(), stepping))
        changes = [change for change, _ in every]
        if (Change.LOADED, True) not in every:  # a waiting rank may have swapped in other weights for an evaluation
            changes = [Change.NONE if change is Change.LOADED else change for change in changes]
        self.detector.remove()
        loaded = [rank for rank, change in enumerate(changes) if change is Change.LOADED]
        moved = any(change is not Change.NONE for change in changes)
        if loaded and not self._options.has_optimizer and not steps:
            self.refusal = (
                "the parameters have moved since join, which was given no optimizer: load weights before join, and pass "
                "any optimizer that updates them, as in join(model, optimizer)"
            )
        elif 0 < len(loaded) < self._job.ranks.size:
            self.refusal = (
                f"the weights were changed after join on {several('rank', loaded)} only: load them before join, which sends those of "
                "rank 0 to all ranks, or load them on every rank"
            )
        elif loaded and len(set(self._job.ranks.all_gather(self.detector.fingerprint()))) > 1:
            self._warn(
                "the ranks loaded different weights after join, so training starts from their mean. Load weights before join"
            )
        return moved and not self.refusal
