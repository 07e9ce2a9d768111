"""The problem "task" in a configured run."""

import os
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Any

import numpy as np

from decentral import algorithms, host, kernels, logs
from decentral.algorithms.base import compressor_of
from decentral.compressors.eden import Eden
from decentral.data import Dataset, duplicates
from decentral.errors import ConfigError, ProblemError, unknown
from decentral.estimators.site_batches import with_largest_batch
from decentral.kinds.base import SITE, Configuration, Evaluator
from decentral.metrics.names import GRADIENTS, TEST_GROUPS
from decentral.networks import task_agreement, task_digest, task_scores, task_trial
from decentral.networks.array_kind import ModuleKind
from decentral.networks.task import Task
from decentral.networks.task_evaluator import TaskEvaluator
from decentral.networks.task_loading import is_object, load_task
from decentral.networks.task_problem import INITIAL_MODEL, TaskProblem
from decentral.networks.task_shares import Share, labels_of, site_share, test_source
from decentral.networks.tensors import import_torch, is_on_gpu, warn_of_missing_device
from decentral.problems.neural import optimizer_rule_of
from decentral.releases import Former
from decentral.storage.run_record import DataFacts, Holding

if TYPE_CHECKING:
    from decentral.kernels.devices import Device
    from decentral.neighborhood import Neighborhood
    from decentral.neighborhood.ranks import Ranks

log = logs.Logger(__name__)


class TaskKind(ModuleKind):
    """A user's `Task`, which brings its module, its data and its metrics."""

    is_task = True
    has_own_dtype = True
    has_own_test_metrics = True

    # --- configuration ---

    def _check_data_keys(self, name: str, data: Mapping[str, Any]) -> None:
        for key in data:
            if key not in ("split", "weighting"):
                raise ConfigError(
                    f"data.{key} is given, but a task brings its own data: [data] takes only the keys split and weighting"
                )

    def describe(self, table: Mapping[str, Any]) -> str:
        arguments = [f"{key} = {value}" for key, value in table["params"].items()]
        return ", ".join([f"task {table['task']}", *arguments])

    # --- set-up ---

    def load(self, e: Configuration, ranks: Ranks) -> Task:
        task = ranks.together(lambda: load_task(e))
        if is_object(e.problem_keys.task):
            task_agreement.check_object(e.problem_keys.task, task, ranks)
        return task

    def dtype(self, e: Configuration, source: Task) -> str:
        """Half precision gets master weights in float32."""
        if e.dtype != "model":
            return str(e.dtype)
        if any(parameter.requires_grad and parameter.element_size() == 8 for parameter in source.model.parameters()):
            return "float64"
        return "float32"

    def prepare(self, problem: TaskProblem, e: Configuration, ranks: Ranks, device: Device | None) -> None:
        """Evaluate one batch on the run's device, and collect the sizes of all agents' shares. COLLECTIVE."""
        import_torch()
        host.set_torch_threads(_threads(e))
        problem.optimizer_rule = optimizer_rule_of(*e.method())
        common_data = task_agreement.check(problem, ranks)
        problem.digests = dict([common_data.described("the data")]) | problem.digests
        if e.device == "cpu" and is_on_gpu(problem.module):
            warn_of_missing_device("the model")
        elif e.device == "cpu":
            problem.reader.warns_of_gpu = True

        def try_on_device() -> dict[int, dict[str, Any]]:
            if device is not None:
                problem.to_device(device)
            task_trial.try_task(problem)
            holdings = _holdings(problem)
            return {
                share.agent: {"metrics": problem.metric_names, "holding": holdings[share.agent]} | _site(problem, share)
                for share in problem.shares
            }

        agents = ranks.gather(try_on_device)
        names = [agent["metrics"] for agent in agents if agent["metrics"]]
        if len({frozenset(own) for own in names}) > 1:
            raise ProblemError("metrics returned other names on different ranks: return the same names for each batch")
        if names:
            problem.metric_names = tuple(names[0])
        if not problem.lacks_test_samples:
            problem.score_names = task_scores.find_names(problem, ranks)
            task_trial.check_names(problem)
        problem.data_facts = _data_facts(e, problem.task, [agent["holding"] for agent in agents])
        if isinstance(compressor_of(e.method()[0]), Eden):
            task_trial.find_masks(problem, ranks)
        _warn_of_recipe(problem, e, ranks)
        if _has_gradient_metric(e.metrics):
            _warn_of_gradient_floor(problem, e, ranks)
        problem.digests.update(agent["digest"] for agent in agents if "digest" in agent)
        problem.has_all_samples = all(agent["is_whole"] for agent in agents)
        sites = [duplicates.Site(*agent["site"]) for agent in agents if "site" in agent]
        for warning in duplicates.warnings(sites, "the length and some samples of what `train` returns"):
            log.warning(warning)
        super().prepare(problem, e, ranks, device)

    def continue_run_of(self, version: str, problem: TaskProblem) -> None:
        """Traces and configurations hold the names of the scores."""
        if Former.UNMARKED_SITE_MEANS.holds_in(version):
            problem.marks_site_means = False

    def initializes_by_seed(self, e: Configuration) -> bool:
        if is_object(e.problem_keys.task):
            raise ConfigError('a random x0 builds the task with other seeds: give problem.task as "file.py:function"')
        return True

    # --- the run folder ---

    def data_entry(self, problem: TaskProblem) -> dict[str, Any]:
        return problem.data_facts.content

    def digests(
        self, e: Configuration, model_sizes: list[int] | None, problem: Any = None, sites: Iterable[int] = ()
    ) -> Iterator[tuple[str, str]]:
        if problem is not None:
            yield from problem.digests.items()
            return
        task = load_task(e)
        has_workers = e.problem_keys.workers > 0
        yield task_digest.of_data(task, has_workers).described("the data")
        yield INITIAL_MODEL, task_digest.of_model(task)
        for agent in sites:
            datasets = []
            if task.has_sites:
                datasets.append(site_share(task.train, "train", agent).dataset)
            if task.has_site_tests:
                datasets.append(site_share(task.test, "test", agent).dataset)
            yield task_digest.of_datasets(datasets, has_workers).described(SITE.format(agent))

    def stored_buffers(self, problem: TaskProblem) -> list[Any]:
        return [problem.module.get_buffer(name) for name in problem.training_mode.places]

    def unverifiable(self, e: Configuration) -> str:
        if is_object(e.problem_keys.task):
            return "a Task object"
        return ""

    # --- metrics ---

    def columns(self, e: Configuration, problem: TaskProblem, dataset: Dataset | None) -> tuple[str, ...]:
        """The task's metrics take the place of the `TEST_GROUPS`. Those of the agents come with the mean model's."""
        if problem.lacks_test_samples:
            raise ProblemError("Task: test has no samples for any agent: give some, or leave out test")
        if "error_rate" in e.metrics:
            raise ConfigError('metric "error_rate" is not defined for a task: compute the error in Task(metrics=...)')
        names = [f"test_{name}" for name in problem.test_names] or ["loss"]
        groups = {group: names + [name + group.removeprefix("test") for name in names] for group in TEST_GROUPS}
        known = [*TEST_GROUPS, "test_perplexity", *(name for group in groups.values() for name in group)]
        columns: list[str] = []
        for metric in e.metrics:
            if metric in e.test_metrics and metric not in groups:
                if not problem.test_names:
                    raise ConfigError(f'metric "{metric}" needs a test set: give Task(test=...)')
                if f"{metric}_site_mean" in known:
                    raise ConfigError(f'with a test set at each site, "{metric}" is unknown: use "{metric}_site_mean"')
                if metric not in known:
                    raise ConfigError(f"{unknown('metric of this task', metric, known)}. Task(metrics=...) adds others")
            columns += groups.get(metric, [metric])
        return tuple(dict.fromkeys(columns))

    def evaluator(self, problem: TaskProblem, hood: Neighborhood, ranks: Ranks) -> Evaluator | None:
        if not problem.test_names:
            return None
        return TaskEvaluator(problem, hood, ranks)

    def maximized(self, problem: TaskProblem) -> tuple[str, ...]:
        names = sorted(map(problem.recorded_name, problem.task.maximize))
        return tuple(f"test_{name}{end}" for name in names for end in ("", "_agents", "_worst"))

    # --- after the run ---

    def check_prediction(self, folder: object) -> None:
        raise ConfigError(f"{folder} is a run of a task: load the weights of decentral.export, and call your module")


def _warn_of_recipe(problem: TaskProblem, e: Configuration, ranks: Ranks) -> None:
    """Name the settings with which a step differs from that of a plain loop. COLLECTIVE."""
    method, estimator = e.method()
    if problem.keys.micro_batch:
        batch = getattr(with_largest_batch(estimator), "batch", 0)
        own = ranks.together(lambda: task_trial.micro_batch_warning(problem, batch))
        if found := [warning for warning in ranks.all_gather(own) if warning]:
            log.warning(found[0])
    if problem.keys.clip_norm and isinstance(method, algorithms.AllReduce) and len(problem.data_facts.agents) > 1:
        log.warning("problem.clip_norm clips each agent's gradient, whereas DistributedDataParallel clips their mean")


def _has_gradient_metric(names: Collection[str]) -> bool:
    return any(name in names for name in GRADIENTS)


def _warn_of_gradient_floor(problem: TaskProblem, e: Configuration, ranks: Ranks) -> None:
    """Say once what keeps a gradient metric from zero at the model that the steps converge to. COLLECTIVE."""
    own = ranks.together(lambda: task_trial.noise_in_training(problem))
    causes = [cause for cause in ranks.all_gather(own) if cause][:1]
    most = problem.keys.samples_of_gradient
    largest = max(agent.samples for agent in problem.data_facts.agents)
    if 0 < most < largest and _has_gradient_metric(e.target):
        causes.append(f"it uses {most} samples of each agent (problem.gradient_samples = 0 uses all)")
    rule = problem.optimizer_rule
    if rule.is_adamw and rule.weight_decay:
        causes.append("it leaves out the decoupled weight decay of AdamW")
    if causes:
        log.warning(f"the gradient norm will not reach zero: {'; '.join(causes)}")


def _threads(e: Configuration) -> int:
    """Return the threads of a step. Rounding depends on their number, so it is 1 unless the user has chosen it."""
    if e.transport.threads or os.environ.get("DECENTRAL_THREADS") or os.environ.get("SLURM_CPUS_PER_TASK"):
        return kernels.threads
    if kernels.threads > 1 and e.device == "cpu":
        log.info(
            f"PyTorch uses one of this rank's {kernels.threads} cores: set transport.threads = {kernels.threads} for all"
        )
    return 1


def _site(problem: TaskProblem, share: Share) -> dict[str, Any]:
    """Return the "digest" of an agent's own data for run.json, and its `duplicates.Site`, as far as it has such data."""
    has_workers = problem.keys.workers > 0
    entries: dict[str, Any] = {}
    datasets = []
    if problem.task.has_sites:
        datasets.append(share.dataset)
        digest = task_digest.of_datasets(datasets, has_workers)
        entries["site"] = duplicates.Site(str(share.agent), os.uname().nodename, digest.probed)
    if problem.task.has_site_tests:
        datasets.append(problem.test_sets[test_source(share.agent)])
        digest = task_digest.of_datasets(datasets, has_workers)
    entries["is_whole"] = task_digest.has_all_samples(problem.task, datasets)
    if datasets:
        entries["digest"] = digest.described(SITE.format(share.agent))
    return entries


def _holdings(problem: TaskProblem) -> dict[int, dict[str, Any]]:
    """Return the entries of the local agents in run.json."""
    labeled = labels_of(problem.task)
    entries = {}
    for share in problem.shares:
        classes = {}
        if labeled is not None and labeled.classes:
            codes, counts = np.unique(labeled.y[share.indices(np.arange(share.size))], return_counts=True)
            classes = {str(labeled.classes[code]): int(count) for code, count in zip(codes, counts, strict=True)}
        holding = Holding(agent=share.agent, samples=share.size, classes=classes)
        if problem.task.has_site_tests:
            holding.test = len(problem.test_sets[test_source(share.agent)])
        entries[share.agent] = holding.content
    return entries


def _data_facts(e: Configuration, task: Task, entries: list[dict[str, Any]]) -> DataFacts:
    """Return the entry "data" of run.json, from the `_holdings` of all agents."""
    table = dict(e.data_keys.split)
    split = table.pop("name", "iid")
    if table:
        split += f"({', '.join(f'{key}={value}' for key, value in table.items())})"
    agents = [Holding.of(entry) for entry in entries]
    test_samples = sum(agent.test or 0 for agent in agents)
    if task.test is not None and not task.has_site_tests:
        test_samples = len(task.test)
    return DataFacts(
        name="task",
        rows=sum(agent.samples for agent in agents),
        test=test_samples,
        split="as the task says" if task.has_sites else split,
        agents=agents,
    )
