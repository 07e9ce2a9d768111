"""The content of run.json before round 0: the method, problem and machines, the command line and the git commit."""

import shlex
import sys
from functools import cache
from pathlib import Path

import numpy as np

from decentral import algorithms, kernels
from decentral.algorithms.abilities import uses_weights
from decentral.algorithms.base import local_steps_of
from decentral.algorithms.cohorts import cohort_rounds_of
from decentral.algorithms.family import lineage
from decentral.errors import Advisory
from decentral.estimators.site_batches import each_agent, has_site_batches
from decentral.experiment import marks
from decentral.experiment.digest import BENCHMARK
from decentral.experiment.error_floor import floor_reason
from decentral.experiment.samples import freedoms_of, open_freedoms, samples_per_round
from decentral.graph import summary
from decentral.kinds import kind_of
from decentral.loop import Setup
from decentral.neighborhood.ranks import Ranks, version
from decentral.preparation import inputs
from decentral.preparation.settings import Settings, describe_objective
from decentral.runner.running import recipe
from decentral.runner.running.ledger import Ledger
from decentral.storage import formats
from decentral.storage.folder import now
from decentral.storage.recorder import bibtex, references
from decentral.storage.run_record import Cost, DataFacts, GraphFacts, Holding, ProblemFacts, RunRecord
from decentral.timing.timeline import Pace


def first_record(ledger: Ledger, hosts: list[str]) -> RunRecord:
    """Return `provenance`, and what is known of the attempt before its first round."""
    e, setup = ledger.settings.run.experiment, ledger.setup
    record = provenance(ledger.settings, setup, ledger.ranks, hosts)
    record.lost = ledger.start.lost if ledger.start else []
    record.attempts = ledger.attempts
    if setup.attackers:
        record.attackers = sorted(set(setup.attackers))
    record.retransmits = bool(e.network.retransmits(setup.method))
    record.cost.per_agent = bool(e.time.is_per_agent)
    if e.time.has_links:
        record.cost.network = e.time.network_text(setup.graph.name)
    record.maximize = list(ledger.metrics.maximized)
    record.changes = ledger.past.changes
    return record


def provenance(settings: Settings, setup: Setup, ranks: Ranks, hosts: list[str]) -> RunRecord:
    """Return the initial content of run.json. `hosts` names the machine of each rank."""
    run, e = settings.run, settings.run.experiment
    method, hood, estimator, facts = setup.method, setup.hood, setup.oracle.estimator, setup.facts
    graph, data = setup.graph, setup.data
    assert facts is not None and setup.placement is not None  # `decentral.setup` made it
    each = int(setup.problem.sizes.max())  # without data: 1, or 0 where there are no losses
    floor = floor_reason(setup)
    exact: bool | None = floor is None
    if exact and e.kind.is_task:  # Nothing has measured whether its loss is random.
        exact = None
    owners = len(data.shares.agents) if data and data.shares else graph.n_agents + len(e.gone)
    kind = kind_of(setup.problem)
    described = DataFacts.of(kind.data_entry(setup.problem) or {})
    if data:
        described = DataFacts.of(data.facts())
        mean = data.rows / owners
    elif described:
        mean = described.rows / graph.n_agents
    else:
        mean = float(each)
        described = DataFacts(
            name="generated",
            rows=each * graph.n_agents,
            split="one sample each" if each == 1 else f"{each} samples each",
            agents=[Holding(agent=i, samples=each, classes={}) for i in range(graph.n_agents)],
        )
    known = references()
    agents = [(estimator, mean)]  # those over which the costs of a round are averaged
    if has_site_batches(estimator):
        agents = []
        for own, holding in zip(each_agent(estimator, graph.n_agents), described.agents, strict=True):
            holding.batch = own.batch
            agents.append((own, holding.samples))
    small = setup.problem.small_coefficients
    gradients = sum(own.cost(size, local_steps_of(method), small) for own, size in agents) / len(agents)
    samples = sum(samples_per_round(method, own, size) for own, size in agents) / len(agents)
    if setup.problem.public is not None and method.public:
        gradients += setup.oracle.teaching.cost(len(setup.problem.public[0]), getattr(method, "distill_steps", 0))
    keys = [*method.cite, *([estimator.name] if estimator.name in known else [])]
    label = method.label
    mark = RunRecord.of(marks.described(method, e.graph.topology, setup.hood.has_failing_edges))
    if setup.problem.nonsmooth_term is not None:
        if mark.origin or "proximal" in vars(type(method)):  # A subclass does not take the name of its parent.
            label = method.proximal
        keys.append(method.proximal.lower())
    agents_of_rank: list[list[int]] = [[] for _ in range(ranks.size)]
    for agent, rank in zip(graph.ids.tolist(), setup.placement, strict=True):
        agents_of_rank[rank].append(agent)
    versions = {"decentral": version(), "python": sys.version.split()[0], "numpy": np.__version__}
    if "torch" in sys.modules:
        versions["torch"] = sys.modules["torch"].__version__
    problem = ProblemFacts(
        name=settings.problem_keys.name, d=setup.problem.d, L=_known(facts.L), mu=_known(facts.mu), f_star=setup.f_star,
    )  # fmt: skip
    problem.content |= kind.problem_entries(setup.problem)
    problem.description = describe_objective(settings, has_data=data is not None)
    if e.objective != BENCHMARK:
        problem.settled = {key: default.value for key, default in settings.objective.items()}
    if data and data.dataset.y.ndim > 1:
        problem.target_shape = data.dataset.y.shape[1:]
    pace = Pace.of(method)
    cost = Cost(
        gradients_per_round=gradients, samples_per_round=samples,
        exchanges_per_round=method.vectors, bytes_per_arc_per_round=None,
        t_g=e.time.t_g, t_c=e.time.t_c, t_server=e.time.t_server, cohort_rounds=cohort_rounds_of(method),
        overlap=pace.overlap, messages=pace.messages,
    )  # fmt: skip
    freedoms = freedoms_of(method, estimator)
    if setup.extrapolate_every:
        cost.extrapolate_every = setup.extrapolate_every
        freedoms.append("extrapolation")
        keys.append("anderson")
    is_predictable = floor is None and not setup.is_rough
    plan = recipe.entries(settings.record, settings.length)
    return RunRecord(
        format=formats.FORMATS["run folder"], status="running", why=None, name=e.name, digest=run.digest, files=run.files,
        algorithm=method.name, lineage=lineage(method), uses_weights=uses_weights(method),
        inputs=inputs.of_setup(run, setup), label=label, origin=mark.origin,
        variant=", ".join(filter(None, [mark.variant, *_departures(setup)])), compressor_reading=mark.compressor_reading,
        freedoms=freedoms,
        open_freedoms=open_freedoms(e, method) if setup.expected is not None and estimator.name != "sgd" else [],
        versions=versions, kernels=kernels.in_words(), threads=kernels.threads,
        gpu_kernels={} if hood.device is None else hood.device.functions.record,  # it grows with later checks
        executor="mpi" if ranks.comm else "in-process", ranks=ranks.size, mpi_library=ranks.library(),
        transport=hood.transport, hosts=hosts, placement=agents_of_rank,
        device="cpu" if hood.device is None else str(hood.device), git=commit(), start=now(), end=None, seconds=0.0,
        command=command(), graph=GraphFacts.of(summary.facts(graph, setup.weights)), problem=problem, data=described,
        parameters=e.algorithm | setup.parameters, cost=cost,
        sources={key: list(origin) for key, origin in setup.choice.origins.items()},
        exact=exact, floor_reason=floor, cite=bibtex(k for k in dict.fromkeys(keys) if k in known),
        notes=list(data.dataset.notes) if data else [], target=settings.target or None, rounds=settings.length.rounds,
        every=settings.length.every, dtype=settings.length.dtype, rounds_per_epoch=plan.rounds_per_epoch,
        schedule=plan.schedule, early_stopping=plan.early_stopping, choice=recipe.choice(settings, setup),
        expected_rounds=setup.choice.rounds_to_target if is_predictable else None,
        ten_digit_rounds=setup.expected if is_predictable else None,
        plan=setup.plan, varied=setup.choice.varied, search_failed=setup.search_failed,
        transport_bytes=0, down_bytes=0, saturated=0, warnings=setup.warnings, advised=_advised(setup.warnings),
    )  # fmt: skip


def _departures(setup: Setup) -> list[str]:
    """Return where keys outside the table [algorithm] make the method a variant."""
    departures = []
    if setup.problem.nonsmooth_term is not None and isinstance(setup.method, algorithms.LTADMMCC):
        departures.append("proximal steps")
    if setup.weights.masses is not None:
        departures.append("uniform weights")
    if setup.extrapolate_every:
        departures.append(f"extrapolated every {setup.extrapolate_every} rounds")
    if setup.schedule is not None and isinstance(setup.method, algorithms.CEDAS):  # Its paper has the key `decay`.
        departures.append("rescaled dual")
    return departures


def _advised(warnings: list[str]) -> dict[str, object]:
    settings: dict[str, object] = {}
    for warning in warnings:
        if isinstance(warning, Advisory):
            settings |= warning.settings
    return settings


def _known(constant: float) -> float | None:
    """Return None in place of NaN, which JSON cannot represent."""
    return None if np.isnan(constant) else constant


def constants(problem: ProblemFacts) -> str:
    """Format the entry "problem" of run.json in one line.

    The line has the description, the number of parameters d, and, if known, the smoothness L and strong convexity mu.
    """
    known = "".join(
        f", {name} = {value:.3g}" for name, value in (("L", problem.L), ("mu", problem.mu)) if value is not None
    )
    return f"{problem.description}; d = {problem.d}{known}"


def command() -> str:
    """What started this process, to be pasted into a shell."""
    start = Path(sys.argv[0])
    if not start.name:  # an interactive interpreter
        return ""
    ours = start.name == "decentral" or start == Path(__file__).parents[2] / "__main__.py"
    return shlex.join(["decentral", *sys.argv[1:]] if ours else sys.argv)


@cache
def commit() -> str | None:
    """The git commit of the installation: as a build or `git archive` recorded it, else that of the clone that it lies in.

    The files of the repository are read directly, because git takes 10 ms to start.
    """
    package = Path(__file__).resolve().parents[2]
    git = package.parent / ".git"
    try:
        if (recorded := (package / "commit.txt").read_text(encoding="ascii").strip()).isalnum():
            return recorded[:12]
        if git.is_file():  # a linked worktree or a submodule
            git = git.parent / git.read_text(encoding="utf-8").removeprefix("gitdir:").strip()
        head = (git / "HEAD").read_text(encoding="ascii").strip()
        if (git / "commondir").exists():
            git /= (git / "commondir").read_text(encoding="utf-8").strip()
        name = head.removeprefix("ref: ")
        if name != head and (git / name).exists():
            head = (git / name).read_text(encoding="ascii").strip()
        elif name != head:
            packed = (git / "packed-refs").read_text(encoding="utf-8").splitlines()
            head = next((line.split()[0] for line in packed if line.endswith(f" {name}")), "")
    except OSError, UnicodeDecodeError:  # no repository
        return None
    return head[:12] or None
