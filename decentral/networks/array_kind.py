"""The problem "torch" in a configured run."""

from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from decentral import data
from decentral.errors import ConfigError
from decentral.kinds.base import Configuration
from decentral.kinds.neural import NeuralKind
from decentral.networks import task_digest, weights
from decentral.networks.array_problem import TorchModule
from decentral.networks.keys import UNREADABLE
from decentral.networks.losses import LOSSES
from decentral.networks.targets import for_loss
from decentral.networks.tensors import tensor_of, warn_of_missing_device
from decentral.problems.neural import NeuralProblem
from decentral.registry.sources import is_reference
from decentral.state import Array
from decentral.storage.layout import Layout
from decentral.storage.run_record import ProblemFacts

if TYPE_CHECKING:
    from decentral.kernels.devices import Device
    from decentral.neighborhood.ranks import Ranks


class ModuleKind(NeuralKind):
    """A network that is a PyTorch module."""

    has_module = True

    def problem_entries(self, problem: NeuralProblem) -> dict[str, Any]:
        return ProblemFacts(fixed_parts=task_digest.of_fixed_parts(problem.module)).content

    def stored_buffers(self, problem: Any) -> list[Any]:
        """Return the buffers that each agent has of its own, in the order of its statistics."""
        raise NotImplementedError

    def layout(self, problem: NeuralProblem) -> Layout:
        return weights.layout_of(problem, self.stored_buffers(problem))

    def read_weights(self, problem: NeuralProblem, path: Path) -> Array:
        return weights.read_row(path, self.layout(problem), problem.module)


class ArrayKind(ModuleKind):
    """The module of `problem.model`, on the samples of [data]."""

    def prepare(self, problem: TorchModule, e: Configuration, ranks: Ranks, device: Device | None) -> None:
        if e.device == "cpu" and problem.was_on_gpu:
            warn_of_missing_device("the model")
        super().prepare(problem, e, ranks, device)

    def fitted(self, dataset: data.Dataset, e: Configuration) -> data.Dataset:
        if not e.problem_keys.loss:  # a subclass with other keys
            return dataset
        return for_loss(dataset, e.problem_keys.loss)

    def takes_numbers(self, table: Mapping[str, Any], from_floats: bool) -> bool:
        if "loss" not in table:  # a subclass with other keys
            return False
        return table["loss"] == "mse" or (from_floats and table["loss"] not in LOSSES)

    def digests(
        self, e: Configuration, model_sizes: list[int] | None, problem: Any = None, sites: Iterable[int] = ()
    ) -> Iterator[tuple[str, str]]:
        if problem is not None and problem.model_digest:
            yield "the initial model", problem.model_digest
        elif model_sizes and is_reference(e.problem_keys.model):
            from decentral.networks.modules import build_module, module_digest  # imports PyTorch

            module = build_module(e.problem_keys.model, model_sizes, e.problem_keys.params, e.seed)
            yield "the initial model", module_digest(module)

    def stored_buffers(self, problem: TorchModule) -> list[Any]:
        if problem.training_mode is None:
            return []
        return problem.training_mode._buffers(problem.module)

    def columns(self, e: Configuration, problem: TorchModule, dataset: data.Dataset | None) -> tuple[str, ...]:
        """Test metrics join the default ones if a data function turns out to give a test set."""
        columns = super().columns(e, problem, dataset)
        has_unforeseen_test = dataset is not None and dataset.test is not None and not data.has_test(e.data)[0]
        if has_unforeseen_test and e.record.metrics == ["loss", "consensus"]:
            columns += ("test_loss",)
            if problem.readout:
                columns += ("test_error",)
        return tuple(dict.fromkeys(columns))

    def _check_test_metric(self, metric: str, e: Configuration, problem: Any, dataset: data.Dataset | None) -> None:
        super()._check_test_metric(metric, e, problem, dataset)
        if "error" in metric and not problem.readout:
            raise ConfigError(f'remove "{metric}" from record.metrics and target: {UNREADABLE}')

    def predicted_numbers(self, outputs: Array) -> Array:
        if outputs.shape[1] > 1:
            return outputs
        return outputs[:, 0]

    def predicted_classes(self, problem: TorchModule, outputs: Array, count: int) -> Array:
        if problem.readout is None:
            raise ConfigError(f"cannot predict: {UNREADABLE}")
        chosen: Array = problem.readout.classes(tensor_of(outputs)).numpy()
        if chosen.max() >= count:
            raise ConfigError(f"row {chosen.argmax()} is given to output {chosen.max()}, but there are {count} classes")
        return chosen
