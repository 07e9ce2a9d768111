"""The definition of run.json: `RunRecord` and its parts.

Every field has a default, because a run writes its record in steps, and older releases wrote fewer keys. A record of a run
that failed in its set-up has little more than `status` and `why`. A part that is missing reads as an empty one, which is false.
"""

from collections.abc import Sequence
from enum import StrEnum
from typing import Any

from decentral.storage import formats
from decentral.storage.typed_json import JsonObject, optional


class Cause(StrEnum):
    """Why a run or an attempt has a poor result. docs/run-folder.md#causes explains the values to users."""

    DIVERGENCE = "divergence"
    """The error grows, or is not finite."""
    OSCILLATION = "oscillation"
    """The error fluctuates, or stays level, far from the optimum."""
    SLOW = "slow"
    """The error is stable, but falls too slowly to reach the target."""
    ROUNDING = "rounding"
    FLOOR = "floor"
    """The run is stable, but its error floor lies above the target."""
    SOLVED = "solved"
    """The optimum is found, but does not meet the target."""
    ROUND_LIMIT = "round_limit"
    """The run has used up max_rounds."""
    OUT_OF_ROUNDS = "out_of_rounds"
    """A number of rounds was too small for the target."""
    STALL = "stall"
    """The error has stopped falling near the optimum, but above the rounding errors."""
    NOT_LEARNED = "not_learned"
    NOT_LEARNED_APART = "not_learned_apart"
    """The run has not learned, and its agents have drifted apart."""
    DRIFT = "drift"
    """The mean model has learned, but the agents' own models are far worse."""
    OVERFITTING = "overfitting"
    INACCURATE = "inaccurate"
    """The target was met, but the run ended before the coefficients were accurate."""
    NEWTON_FAILED = "newton_failed"
    """The Newton steps that were to finish the run have found no accurate coefficients."""
    NO_OPTIMUM = "no_optimum"
    """Without a penalty, the coefficients grow forever."""
    LOOSE_TARGET = "loose_target"
    """The target was met with little or no training."""


class GraphFacts(JsonObject):
    """The graph of the remaining agents. Of a time-varying graph, it describes the union of all rounds."""

    name: str = ""
    agents: int = 0
    names: Sequence[str] = optional(())  # the node name of each agent id, lost agents included
    read: str | None = None  # how the graph's file was read
    order: str | None = None  # "natural" or "text", where these orders of the names differ
    edges: int | None = None
    arcs: Sequence[Sequence[int]] | None = optional(None)  # the edges as pairs of positions, unless there are many
    degree_min: int | None = None
    degree_max: int | None = None
    diameter: int | None = None
    diameter_bounds: Sequence[int] = optional(())  # if the diameter is only a lower bound
    l_l: float | None = None  # the smallest positive eigenvalue of the Laplacian
    l_u: float | None = None  # its largest
    weights: str | None = None
    gap: float | None = None  # the spectral gap of the mixing matrix, or of the mean of those of all rounds
    messages: float | None = None  # time-varying only: the messages of a round
    sends_max: int | None = None  # time-varying only: the most that one agent sends
    exact: int | None = None  # time-varying only: the rounds after which the average is exact
    period: int | None = optional(None)  # time-varying only: the rounds that repeat, or 0 for random ones
    effective_neighbors: float | None = None


class ProblemFacts(JsonObject):
    """The objective."""

    name: str = ""
    d: int = 0  # the number of parameters
    L: float | None = None  # smoothness
    mu: float | None = None  # strong convexity
    f_star: float | None = None
    fixed_parts: str | None = optional(None)  # a digest of the tensors of a network that are not trained
    description: str = ""
    settled: dict[str, Any] = optional({})  # the values of the keys whose defaults depend on the data, by dotted key
    target_shape: Sequence[int] = optional(())  # of one sample's target, unless that is a scalar

    @property
    def is_preconditioned(self) -> bool:
        return bool(self.settled.get("problem.precondition"))


class Holding(JsonObject):
    """The samples of one agent."""

    agent: int = 0
    samples: int = 0
    classes: dict[Any, int] = {}  # samples by class
    test: int | None = optional(None)  # the size of its own test set
    batch: int | None = optional(None)  # its batch size, if each agent has its own


class DataFacts(JsonObject):
    """The data set and its split."""

    name: str = ""  # of the data in use, which differ from the configured ones after a fallback
    rows: int = 0  # of a task, only those of the remaining agents
    test: int | None = None
    public: int = 0
    features: int | None = None
    columns: Sequence[str] = ()
    text: bool = False
    inputs: list[dict[str, Any]] = optional([])  # how the columns of a table become features
    first_reader: bool = optional(False)  # whether the table was read as the first release read it
    scale: str | None = None
    intercept: bool | None = None
    source: str = ""
    split: str = ""
    classes: Sequence[Any] = ()
    agents: Sequence[Holding] = ()  # may or may not list lost agents: see `RunRecord.holdings`


class Cost(JsonObject):
    """What a round costs an agent, and the times with which the run was modelled."""

    gradients_per_round: float | None = None
    samples_per_round: float | None = None
    exchanges_per_round: float | None = None
    bytes_per_arc_per_round: float | None = None
    t_g: float | None = None
    t_c: float | None = None
    t_server: float = 0.0
    cohort_rounds: int = 0
    per_agent: bool = optional(False)  # whether agents or links had times of their own
    overlap: float | None = optional(None)  # the share of a round's gradients that are computed beside its exchange
    messages: int = optional(1)  # that a round sends one after the other
    extrapolate_every: int = optional(0)  # the rounds between two sums over all agents
    gradients_by_agent: Sequence[int] = optional(())  # the sample gradients of each remaining agent
    counted_rounds: int = optional(0)  # the rounds of these counts, which may exceed `rounds_run`
    has_silence: bool = optional(False)  # whether the method decides in each round who sends
    network: str = optional("")  # the network, if the modelled time is in seconds


class Inputs(JsonObject):
    """Digests of what the run's own digest does not cover."""

    digests: dict[str, str] = {}  # of the user's code and of what it returns, by description
    model_sizes: list[int] | None = None
    files: dict[str, str] | None = None  # by path; None in an old record
    has_all_samples: bool = optional(False)  # whether the digests of a task cover every sample


class AttemptEntry(JsonObject):
    """One attempt. Until it ends, it has no `reason`, `round` and `detail`."""

    restart: int = 0  # how often the step sizes had failed before
    reason: str | None = None
    round: int | None = None
    detail: str | None = None
    parameters: dict[str, Any] = {}
    cause: str | None = optional(None)  # a `Cause`, if the attempt has failed
    least_error: float | None = optional(None)  # if it has stalled, the least error that it had
    miss: float | None = optional(None)  # if it has left models, their relative distance from the target


class Loss(JsonObject):
    """The agents and ranks that were lost in one round."""

    round: int = 0
    agents: Sequence[int] = ()
    ranks: Sequence[int] = ()
    edges: int = 0  # of the graph before the loss
    arcs: Sequence[Sequence[int]] | None = optional(
        None
    )  # in the first loss, those edges, unless the graph is a family


class AcceptedChange(JsonObject):
    """One use of --accept-changes."""

    round: int = 0
    from_: str = ""  # the folder that the run continued from
    what: Sequence[str] = ()
    best: dict[str, float] | None = optional(None)  # the best row evaluated again, or {} if that was impossible


class BestModel(JsonObject):
    """The model in best.npz."""

    metric: str = ""
    round: int = 0
    value: float = 0.0


class Patience(JsonObject):
    """How long early stopping waits for a better value of the metric."""

    metric: str = ""
    rows: int = 0
    rounds: int = 0


class FinalLosses(JsonObject):
    """The loss of the mean model, and the mean and the largest loss of the agents' models, on the same test samples."""

    mean_model: float = 0.0
    agents: float = 0.0
    worst: float = 0.0


class NewtonSteps(JsonObject):
    """The steps that have finished a run after its last round."""

    steps: int = 0
    metrics: dict[str, float] = {}  # of the final model, which the trace lacks


class Rest(JsonObject):
    """From this round on, each rank computes only in every n-th round."""

    round: int = 0
    every: Sequence[int] = ()


class Advice(JsonObject):
    """The cause of a failure, and a remedy."""

    text: str = ""
    set: Sequence[str] = ()  # the remedy, as overrides
    tried: bool = False  # whether trials established it


class RunRecord(JsonObject):
    """The content of run.json. `decentral.storage.record_migration.upgrade` makes one from the file of any release."""

    # The identity of the run
    format: int = 1
    name: str = ""
    digest: str = ""
    files: dict[str, str] = {}  # digests of the user's files, by table of the configuration
    inputs: Inputs = optional(Inputs())
    versions: dict[str, str] = {}  # by package
    begun_by: str = optional("")  # the version that began the run, if it was another
    git: str | None = None
    command: str = ""

    # How it went
    status: str = ""  # "running", "finished", "target", "diverged", "interrupted", "failed"
    why: str | None = None  # explains the last three, and early stopping
    refused: bool = False  # whether it failed because its configuration was not accepted
    start: str = ""
    end: str | None = None
    seconds: float = 0.0
    rounds_run: int = 0
    attempts: Sequence[AttemptEntry] = ()
    restarted: bool = optional(False)  # set by the upgrade of a record without `attempts`
    lost: Sequence[Loss] = ()
    rests: Sequence[Rest] = optional(())
    changes: Sequence[AcceptedChange] = optional(())
    warnings: Sequence[str] = ()
    advised: dict[str, Any] = optional({})  # the settings that the warnings of the set-up advise, by dotted key
    cause: str = optional("")  # a `Cause`, if the result is poor
    finding: str = optional("")  # the same in words, which continue "the run"
    advice: Advice = optional(Advice())
    kept_restart: int | None = optional(
        None
    )  # the `restart` of the attempt that gave the result, if it is not the last

    # The method
    algorithm: str = ""
    label: str = ""
    parameters: dict[str, Any] = {}  # the table [algorithm], with the values chosen for "auto"
    sources: dict[str, Sequence[str]] = optional({})  # for each of its dotted keys, a `Source` and a detail
    lineage: list[str] = optional([])  # the built-in methods among its class and the bases, the nearest first
    uses_weights: bool | None = optional(None)  # whether the iterates depend on the mixing weights
    origin: str | None = None  # "paper", "reading", "ours", or "" for a user's class
    variant: str = ""  # its departures from the paper
    compressor_reading: str = ""  # the name of a compressor that is reconstructed
    retransmits: bool = optional(False)
    attackers: Sequence[int] = optional(())  # the agents that the metrics and final.npz leave out
    freedoms: Sequence[str] | None = None  # which of local steps, momentum and over-relaxation it used
    open_freedoms: Sequence[str] | None = None  # which of them the search could choose
    exact: bool | None = None  # whether it converges to the optimum; None if that is unknown
    floor_reason: str | None = None  # why it does not
    expected_rounds: float | None = None  # those that the step-size search predicts for the target
    ten_digit_rounds: float | None = optional(None)  # the same for an error reduction by a factor of 1e10
    varied: dict[str, bool] = optional({})  # for each step size on "auto", whether trials varied it
    search_failed: bool = False
    plan: str = optional("")  # how the step sizes were chosen, and why
    choice: str = optional("")  # the work of a round and the rows with rounds = "auto", in words
    cite: Sequence[str] = ()  # BibTeX entries

    # What was asked for
    graph: GraphFacts = GraphFacts()
    problem: ProblemFacts = ProblemFacts()
    data: DataFacts = DataFacts()
    notes: Sequence[str] = ()  # on the data
    target: dict[str, float] | None = None
    maximize: Sequence[str] = optional(())  # the metrics for which higher is better
    rounds: int = 0  # counted anew after each loss of agents, unlike `rounds_run`
    every: int | None = None  # rounds between rows of the trace
    dtype: str = ""
    rounds_per_epoch: float | None = optional(None)
    schedule: dict[str, Any] = optional({})  # the table [schedule], with rounds in place of shares
    early_stopping: Patience = optional(Patience())

    # Where it ran
    executor: str = ""  # "mpi" or "in-process"
    ranks: int = 1
    hosts: Sequence[str] = ()  # by rank
    placement: Sequence[Sequence[int]] = ()  # the ids of the remaining agents, by rank
    mpi_library: str | None = None
    transport: str = ""
    device: str = ""
    kernels: str = ""
    threads: int = 1
    gpu_kernels: dict[str, list[str]] = optional({})  # the result of the self-check

    # Results and totals
    final: str = optional("agents")  # "mean" if final.npz has only the mean model
    best: BestModel = optional(BestModel())
    newton: NewtonSteps = optional(NewtonSteps())
    accurate: bool | None = optional(None)  # whether the mean of a linear model has passed the test of its coefficients
    final_losses: FinalLosses = optional(FinalLosses())
    training_losses: Sequence[float] = optional(())  # the first and the last, if the test loss did not fall
    agents_losses: Sequence[float] = optional(())  # the first and the last, if the agents have not learned
    last_miss: int | None = optional(None)  # the last round that a check has found to miss the target
    model_norm: float | None = optional(None)  # of the mean model, at the target
    worst_at_target: dict[str, float] = optional({})  # the metrics of the worst agent
    agents_at_target: int | None = optional(None)  # if set, `worst_at_target` covers only so many agents
    cost: Cost = Cost()
    transport_bytes: int = 0
    down_bytes: int = 0  # from a server to its clients
    saturated: int = 0  # entries of messages that the quantizer clipped
    overhead_bytes: dict[str, int] = {}  # for "metrics", "control", "storage" and "setup"

    @property
    def version(self) -> str:
        """The version of decentral that wrote the record."""
        return formats.version_of(self.content)

    @property
    def other_version(self) -> str:
        """The text "decentral OTHER (this is THIS)" if another version began or wrote the run, else ""."""
        return formats.other_version(self.content)

    @property
    def did_not_learn(self) -> bool:
        """Whether the run has ended without diverging, but with models that are no better than at its start."""
        return self.cause in (Cause.NOT_LEARNED, Cause.NOT_LEARNED_APART)

    @property
    def has_models(self) -> bool:
        """Whether a run that has ended has final models. One that diverged may keep those of a stalled attempt."""
        return self.status != "diverged" or any(attempt.miss is not None for attempt in self.attempts)

    @property
    def shortfall(self) -> str:
        """The reason why the final models may be inaccurate, or an empty string. It completes the sentence "The run ..."."""
        if self.status == "diverged" and not self.has_models:
            return "has diverged, so its final model is not a fit of the data"
        if self.cause == Cause.NO_OPTIMUM:
            return "has no optimum, so its coefficients depend on its target"
        if self.accurate:
            return ""
        if self.cause == Cause.INACCURATE:
            return f"ended in round {self.rounds_run}, before its coefficients were accurate"
        if self.target and self.status != "target":
            return f"ended in round {self.rounds_run} without reaching its target, so its model may be inaccurate"
        if self.accurate is False and self.exact is False:
            return f"has coefficients that may be inaccurate: {self.label} does not converge to the optimum ({self.floor_reason})"
        if self.accurate is False:
            return f"ended in round {self.rounds_run}, before its coefficients were accurate"
        return ""

    @property
    def began_again(self) -> bool:
        """Whether the run restarted with other step sizes."""
        return self.restarted or any(attempt.restart > 0 for attempt in self.attempts)

    @property
    def stopped_early(self) -> bool:
        """Whether early stopping ended the run before its last round."""
        if self.attempts and self.attempts[-1].reason != "stopped_early":
            return False
        last_round = self.rounds
        if self.lost:
            last_round += self.lost[-1].round
        return self.status == "finished" and bool(self.best) and self.rounds_run < last_round

    @property
    def change_notice(self) -> str:
        """What was changed in the course of the run with --accept-changes, or ""."""
        return ", ".join(f"{' and '.join(change.what)} changed at round {change.round}" for change in self.changes)

    @property
    def lost_agents(self) -> list[int]:
        """The ids of the agents that crashed or were removed during the run, and not by a fault of round 0."""
        return [agent for loss in self.lost for agent in loss.agents]

    @property
    def remaining_agents(self) -> list[int]:
        """The ids of the agents at the end, in the order of the graph's positions and of the rows of final.npz."""
        if self.placement:
            return sorted(agent for agents in self.placement for agent in agents)
        lost = set(self.lost_agents)
        return [agent for agent in range(self.graph.agents + len(lost)) if agent not in lost]

    @property
    def remaining_names(self) -> list[str]:
        """The node names of the `remaining_agents`, or [] if the nodes have none."""
        remaining = set(self.remaining_agents)
        return [name for agent, name in enumerate(self.graph.names) if agent in remaining]

    @property
    def holdings(self) -> list[Holding]:
        """The samples of the `remaining_agents`, in their order."""
        remaining = set(self.remaining_agents)
        return [holding for holding in self.data.agents if holding.agent in remaining]
