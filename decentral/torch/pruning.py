"""This module prunes the linear layers of a trained network, using statistics of calibration data.

A layer has weights W (outputs, inputs). Over the calibration samples, ‖X_j‖ is the norm of its input j, and ‖Y_k‖ that of its output k.
For each output, the weights with the smallest scores S_kj are set to zero:

    magnitude   |W_kj|
    wanda       |W_kj| ‖X_j‖                  the change of the layer's output without this weight             (Sun et al. 2024)
    owanda      |W_kj| ‖Y_k‖
    symwanda    |W_kj| (‖X_j‖ + ‖Y_k‖)                                                                    (Yi, Richtárik 2025)
    ri          |W_kj| (1 / Σ_i |W_ki| + 1 / Σ_i |W_ij|)
    ria         RI_kj √‖X_j‖                                                                              (Zhang et al. 2024)
    stochria    RIA, its sums over a random tenth of the weights                                          (Yi, Richtárik 2025)

The activation factor √‖X_j‖ in "stochria" is our reconstruction, carried over from RIA. The paper's score may have none.

A refinement such as "ria+dsnot" swaps pruned and kept weights to bring the mean of each output closer to its original value.
"+dsnot-authors" follows its authors' code (`exchanged_as_released`). "+dsnot" and "+r2-dsnot" are our reconstructions from
the papers (`exchanged`).

The ranks all-reduce the sums behind the norms, which are 3·inputs + outputs + 2 numbers per layer. So all ranks compute the
same masks, and no sample leaves its rank.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import product
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

import numpy as np
from msgspec.structs import replace

from decentral.errors import ConfigError, unknown
from decentral.estimators import Memory
from decentral.experiment import Experiment
from decentral.metrics.objective import Objective
from decentral.metrics.rows import Metrics
from decentral.metrics.running_statistics import final_statistics
from decentral.metrics.shared_models import SharedModels
from decentral.neighborhood.ranks import Ranks, fail_together
from decentral.networks.array_problem import TorchModule
from decentral.networks.tensors import import_torch, tensor_of
from decentral.preparation.prepare import setup
from decentral.runner.models.stored_experiment import stored_experiment
from decentral.state import Array
from decentral.storage.folder import save_arrays
from decentral.storage.records import read_run_record, read_with_mean

if TYPE_CHECKING:
    import torch

type Module = torch.nn.Module
type Tensor = torch.Tensor

SHARE = 0.1
"""The score "stochria" sums this fraction of each row and column of a weight matrix."""
SWAPS = 50
"""The refinement of a pruning mask swaps at most this many pairs of pruned and kept weights per row."""
ENOUGH = 0.1
"""The refinement of a pruning mask stops when the error in the mean of an output is at most this large."""
MLP = frozenset({"mlp", "wide", "wide_out"})
"""A layer with one of these in its dotted name is in a transformer's MLP: "mlp" as in LLaMA, the others as in our "gpt"."""
SAMPLES = 1024
"""About this many training samples of a run are used for calibration."""
BATCH = 128
"""A calibration batch has this many samples."""


@dataclass(frozen=True)
class Seen:
    """The statistics of one linear layer's inputs and outputs over the calibration samples.

    Attributes:
        inputs: The norm ‖X_j‖ of each input feature.
        outputs: The norm ‖Y_k‖ of each output feature.
        mean: The mean of each input feature.
        variance: The variance of each input feature.
        length: The mean number of tokens in a sequence, or 1 if the samples are not sequences.
        within: The mean variance of each input feature within a sequence, or None if the samples are not sequences.
    """

    inputs: Array
    outputs: Array
    mean: Array
    variance: Array
    length: float = 1.0
    within: Array | None = None


# --- scores ---------------------------------------------------------------------------------------------------------------


def relative(W: Array, some: Callable[[int], Any] = lambda axis: True) -> Array:
    """Return the relative importance (RI) of each weight: |W_kj| over its row's sum, plus |W_kj| over its column's sum.

    `some(axis)` returns a mask of the weights that enter the sums along that axis.
    """
    size = np.abs(W)
    rows, columns = (size.sum(axis=axis, keepdims=True, where=some(axis)) for axis in (1, 0))
    return over(size, rows) + over(size, columns)


def drawn(shape: tuple[int, ...], axis: int) -> Array:
    """Return a mask of a random fraction `SHARE` of each row (axis 1) or column (axis 0). It is equal on all ranks."""
    order = np.random.default_rng(axis).random(shape).argsort(axis=axis).argsort(axis=axis)
    return order < max(1, round(SHARE * shape[axis]))


def over(a: Array, b: Array) -> Array:
    """Return a / b, with 0 where b is 0. That happens for all-zero weights and for constant inputs."""
    return np.divide(a, b, out=np.zeros(np.broadcast_shapes(a.shape, b.shape)), where=b != 0)


SCORES: dict[str, Callable[[Array, Seen], Array]] = {
    "magnitude": lambda W, seen: np.abs(W),
    "wanda": lambda W, seen: np.abs(W) * seen.inputs,
    "owanda": lambda W, seen: np.abs(W) * seen.outputs[:, None],
    "symwanda": lambda W, seen: np.abs(W) * (seen.inputs + seen.outputs[:, None]),
    "ri": lambda W, seen: relative(W),
    "ria": lambda W, seen: relative(W) * np.sqrt(seen.inputs),
    "stochria": lambda W, seen: relative(W, partial(drawn, W.shape)) * np.sqrt(seen.inputs),
}
"""Each function maps a weight matrix of shape (out, in) and the layer's statistics to one score per weight."""
AUTHORS = "dsnot-authors"
REFINED = {"dsnot": "wanda", "r2-dsnot": "ria", AUTHORS: "wanda"}
"""This maps each refinement, which follows "+" in a method, to the score by which it chooses weights to prune."""
READINGS = {
    "symwanda": "the paper leaves Y open, so it is the layer's outputs",
    "owanda": "the paper leaves Y open, so it is the layer's outputs",
    "dsnot": f'"+{AUTHORS}" follows the authors\' code',
    "r2-dsnot": "the paper's two penalties are missing",
}
"""These scores and refinements are our reconstructions from papers. Each has a note for the user."""


def readings(methods: Iterable[str]) -> list[str]:
    """Return a note for the user about each score or refinement in `methods` that is reconstructed from a paper."""
    parts = {part for method in methods for part in method.split("+")}
    return [f"{name} is reconstructed: {why}" for name, why in READINGS.items() if name in parts]


# --- masks ----------------------------------------------------------------------------------------------------------------


def mask(W: Array, seen: Seen, method: str, sparsity: float | str) -> Array:
    """Choose the weights of one layer to keep. Each output keeps the same number.

    Args:
        W: The weights, shape (out, in).
        seen: The layer's calibration statistics.
        method: A name in `SCORES`, optionally with a refinement, as in "ria+dsnot".
        sparsity: The fraction of weights to prune, or a pattern such as "2:4", which keeps 2 of every 4 consecutive
            weights.

    Returns:
        A boolean array with the shape of W that is true for the kept weights.
    """
    name, _, how = method.partition("+")
    kept, group = pattern(sparsity, W.shape[1])
    scores = SCORES[name](W, seen).reshape(-1, group)
    keep = np.zeros(scores.shape, bool)
    np.put_along_axis(keep, np.argpartition(-scores, kept - 1, axis=1)[:, :kept], True, axis=1)
    if how == AUTHORS:
        return exchanged_as_released(W, keep, seen)
    return exchanged(W, keep, seen, REFINED[how]) if how else keep.reshape(W.shape)


def exchanged(W: Array, keep: Array, seen: Seen, price: str) -> Array:
    """Refine a mask with our reconstruction of DSnoT (Zhang et al. 2024), which needs no training and keeps the sparsity.

    Pruning changes the mean of output k by ε_k = Σ_{j pruned} W_kj E[X_j]. Each row therefore repeats two steps,
        grow   the pruned j with the largest W_kj E[X_j] / Var(X_j) in the direction of ε_k
        prune  the kept j whose W_kj E[X_j] has the other sign, with the smallest score `price`: "wanda", or "ria" for R²-DSnoT
    until ε_k is small or would change its sign. Unlike the paper, we omit R²-DSnoT's penalties on both choices.
    """
    part = W * seen.mean
    error = np.where(keep, 0, part).sum(axis=1, keepdims=True)
    part *= np.sign(error)  # Restoring a weight reduces the error where this is positive.
    new, gain = first(np.where(keep, np.inf, -over(part, seen.variance)))
    old, cost = first(np.where(keep & (part < 0), SCORES[price](W, seen), np.inf))
    less = np.take_along_axis(part, new, axis=1) - np.take_along_axis(part, old, axis=1)
    after = np.abs(error) - less.cumsum(axis=1)
    does = (gain < 0) & (cost < np.inf) & (after + less > ENOUGH) & (after >= 0)
    row, swap = np.nonzero(np.logical_and.accumulate(does, axis=1))
    keep = keep.copy()
    keep[row, new[row, swap]], keep[row, old[row, swap]] = True, False
    return keep


def exchanged_as_released(W: Array, keep: Array, seen: Seen) -> Array:
    """Refine a mask as the DSnoT authors' code does with its defaults (github.com/zyxxmu/DSnoT, lib/prune.py).

    The choices are those of `exchanged`, but ε_k is summed over the tokens of a sequence, Var(X_j) is that within a sequence, and a
    row goes on when ε_k changes its sign, until |ε_k| ≤ ENOUGH or for SWAPS exchanges. `remove` leaves out the MLP layers.
    Here a row stops when it has no candidate of the needed sign. The authors' code takes others, and may change the sparsity.
    """
    part = W * (seen.length * seen.mean)
    error = np.where(keep, 0, part).sum(axis=1)
    with np.errstate(divide="ignore", invalid="ignore"):  # A constant input is chosen first.
        gain = -np.abs(part) / (seen.variance if seen.within is None else seen.within)
    price, signs = SCORES[REFINED[AUTHORS]](W, seen), (part < 0, part > 0)
    # These hold the sorted candidates for a negative and for a positive error, shape (2, out, SWAPS).
    new, gains = np.stack([first(np.where(~keep & sign, gain, np.inf)) for sign in signs], axis=1)
    old, costs = np.stack([first(np.where(keep & sign, price, np.inf)) for sign in signs[::-1]], axis=1)
    exists = (gains < np.inf) & (costs < np.inf)
    keep, used, rows = keep.copy(), np.zeros((2, len(W)), int), np.arange(len(W))
    for _ in range(exists.shape[2]):
        side = (error[rows] > 0).astype(int)
        goes_on = (np.abs(error[rows]) > ENOUGH) & exists[side, rows, used[side, rows]]
        rows, side = rows[goes_on], side[goes_on]
        grown, pruned = (places[side, rows, used[side, rows]].astype(int) for places in (new, old))
        keep[rows, grown], keep[rows, pruned] = True, False
        error[rows] += part[rows, pruned] - part[rows, grown]
        used[side, rows] += 1
    return keep


def first(values: Array) -> tuple[Array, Array]:
    """Return the column indices and the values of the `SWAPS` smallest entries of each row, in ascending order."""
    columns = np.argpartition(values, min(SWAPS, values.shape[1]) - 1, axis=1)[:, :SWAPS]
    found = np.take_along_axis(values, columns, axis=1)
    order = found.argsort(axis=1)
    return np.take_along_axis(columns, order, axis=1), np.take_along_axis(found, order, axis=1)


def pattern(sparsity: float | str, inputs: int) -> tuple[int, int]:
    """Return (kept, group) such that `kept` of every `group` consecutive weights in a row remain.

    Raises:
        ConfigError: If `sparsity` is neither a fraction nor a pattern that fits a layer with this many inputs.
    """
    kept, colon, group = str(sparsity).partition(":")
    try:
        found = (int(kept), int(group)) if colon else (inputs - round(float(kept) * inputs), inputs)
        if not (0 < found[0] <= found[1] if colon else 0 <= float(kept) < 1):
            raise ValueError
    except ValueError:
        raise ConfigError(
            f'sparsity {sparsity}: give the fraction of weights to prune, such as 0.5, or a pattern such as "2:4"'
        ) from None
    if inputs and inputs % found[1]:
        raise ConfigError(
            f"sparsity {sparsity} does not fit a layer with {inputs} inputs: give a fraction, or skip the layer"
        )
    return found


def check(method: str, sparsity: float | str) -> None:
    """Raise ConfigError if `mask` does not support this method or sparsity."""
    name, plus, how = method.partition("+")
    if name not in SCORES:
        raise ConfigError(unknown("pruning method", name, SCORES))
    if plus and how not in REFINED:
        raise ConfigError(unknown(f'refinement of "{name}"', how, REFINED))
    pattern(sparsity, 0)
    if plus and ":" in str(sparsity):
        raise ConfigError(
            f'"{method}" does not support a pattern such as {sparsity}: give a fraction, or use "{name}" alone'
        )


# --- modules --------------------------------------------------------------------------------------------------------------


def prune(
    model: Module, loader: Iterable[Any], method: str = "wanda", sparsity: float | str = 0.5, skip: Sequence[str] = ()
) -> dict[str, Tensor]:
    """Prune the model's `torch.nn.Linear` layers in place, by setting weights to zero. This call is COLLECTIVE.

    Under mpirun, all ranks must have the same model, and each uses its own data. Weights inside
    `torch.nn.MultiheadAttention` are not pruned, because it does not call its linear layers.

    Args:
        model: The trained model.
        loader: Calibration batches. A few hundred samples suffice. The model gets the first item of a tuple or list,
            and the items of a mapping, such as a tokenizer's batch, as keyword arguments. Positions that its
            `attention_mask` hides do not count.
        method: The name of a score, such as "wanda", optionally with a refinement, as in "ria+dsnot".
        sparsity: The fraction of weights to prune, or a pattern such as "2:4".
        skip: The names of layers to leave unpruned, such as "lm_head".

    Returns:
        A boolean mask of the kept weights for each pruned layer, by name.

    Raises:
        ConfigError: If an argument is invalid, or the batches reach no layer that can be pruned.
    """
    ranks = Ranks.start()
    if ranks.size > 1:
        fail_together()
    ranks.meet()
    ranks.together(lambda: check(method, sparsity))
    seen = look(model, loader, ranks, skip)
    return ranks.together(lambda: remove(model, seen, method, sparsity))


def look(model: torch.nn.Module, loader: Iterable[Any], ranks: Ranks, skip: Sequence[str] = ()) -> dict[str, Seen]:
    """Run the calibration batches of all ranks, and return the statistics of each linear layer they reach.

    This call is COLLECTIVE. A layer whose weights are tied to another one, such as an embedding, is left out.
    """
    torch = import_torch()
    users = Counter(id(p) for _, p in model.named_parameters(remove_duplicate=False))
    modules = model.named_modules(remove_duplicate=False)
    layers = {name: part for name, part in modules if isinstance(part, torch.nn.Linear)}
    if wrong := [name for name in skip if name not in layers]:
        raise ConfigError(unknown("layer to skip", wrong[0], layers))
    layers = {name: part for name, part in layers.items() if name not in skip and users[id(part.weight)] == 1}
    sums: dict[str, Array] = {
        name: np.zeros(2 + 3 * part.in_features + part.out_features) for name, part in layers.items()
    }

    keywords: dict[str, Any] = {}  # of the present batch

    def add(name: str, part: Any, inputs: Any, output: Any) -> None:
        sums[name] += _sums(inputs[0], output, _real_positions(inputs[0], keywords))

    hooks = [part.register_forward_hook(partial(add, name)) for name, part in layers.items()]
    modes = {part: part.training for part in model.modules()}
    device = next(model.parameters()).device
    model.eval()
    try:
        with torch.no_grad():
            for batch in loader:
                given = batch[0] if isinstance(batch, tuple | list) else batch
                if isinstance(given, Mapping):
                    keywords = {key: one.to(device) if torch.is_tensor(one) else one for key, one in given.items()}
                    model(**keywords)
                else:
                    keywords = {}
                    model(given.to(device))
    finally:
        for part, training in modes.items():  # Parents come first, so a frozen layer stays frozen.
            part.train(training)
        for each in hooks:
            each.remove()
    total, found = ranks.sum(np.concatenate([np.zeros(0), *sums.values()])), {}
    for name, own in sums.items():
        ends = np.cumsum([2, *[layers[name].in_features] * 3])
        (count, sequences), x, squares, between, outputs = np.split(total[: len(own)], ends)
        total = total[len(own) :]
        if count:
            mean = x / count
            variance = np.maximum(squares / count - mean**2, 0)
            within = np.maximum(squares - between, 0) / count if count > sequences else None
            found[name] = Seen(np.sqrt(squares), np.sqrt(outputs), mean, variance, count / sequences, within)
    if not found:
        raise ConfigError(
            "nothing to prune: the samples reach no torch.nn.Linear of the model that has weights of its own"
        )
    return found


def _real_positions(x: torch.Tensor, keywords: Mapping[str, Any]) -> torch.Tensor:
    """Return which positions of a layer's input are no padding. Some models join the axes of samples and positions."""
    is_real = x.new_ones(x.shape[:-1]).bool()
    for key in ("attention_mask", "decoder_attention_mask"):
        mask = keywords.get(key)
        if mask is not None and mask.ndim == 2 and is_real.shape in (mask.shape, (mask.numel(),)):
            is_real &= mask.to(x.device).reshape(is_real.shape) != 0
    return is_real


def _sums(inputs: torch.Tensor, outputs: torch.Tensor, is_real: torch.Tensor) -> Array:
    """Return the counts and sums behind `Seen`, over the real positions of one batch."""
    length = max(1, inputs.shape[1:-1].numel())
    is_real = is_real.reshape(-1, length, 1)
    x, y = (t.detach().reshape(-1, length, t.shape[-1]).double().masked_fill(~is_real, 0) for t in (inputs, outputs))
    lengths = is_real.sum(1)
    counts = x.new_tensor([int(lengths.sum()), int(lengths.count_nonzero())])
    between = (x.sum(1).square() / lengths.clamp(min=1)).sum(0)
    parts = [counts, x.sum((0, 1)), x.square().sum((0, 1)), between, y.square().sum((0, 1))]
    found: Array = import_torch().cat(parts).cpu().numpy()
    return found


def remove(
    model: torch.nn.Module, seen: dict[str, Seen], method: str, sparsity: float | str
) -> dict[str, torch.Tensor]:
    """Prune the layers in `seen` in place, and return their masks of kept weights."""
    torch, masks = import_torch(), {}
    for name, statistics in seen.items():
        weight = model.get_submodule(name).weight
        way = method if MLP.isdisjoint(name.split(".")) else method.removesuffix(f"+{AUTHORS}")
        keep = mask(weight.detach().double().cpu().numpy(), statistics, way, sparsity)
        masks[name] = torch.from_numpy(keep).to(weight.device)
        with torch.no_grad():
            weight.mul_(masks[name])
    return masks


# --- runs -----------------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Pruned:
    """The result of pruning the mean model of a run.

    Attributes:
        method: The pruning method, or "" for the unpruned model.
        sparsity: The fraction or pattern that was requested.
        metrics: The model's metrics, on the test set if there is one.
        kept: The fraction of weights that each layer keeps.
        path: The file that holds the model.
    """

    method: str
    sparsity: str
    metrics: dict[str, float]
    kept: dict[str, float]
    path: Path


def prune_run(
    folder: Path, methods: Sequence[str], sparsities: Sequence[str], say: Callable[[str], None] | None = None
) -> list[Pruned]:
    """Prune the mean model of a finished run with every combination of method and sparsity. This call is COLLECTIVE.

    Each rank calibrates on samples of its own agents. Each pruned model is written beside final.npz, as arrays named as
    in `state_dict`. An existing file is not overwritten.

    Args:
        folder: The folder of the run.
        methods: The pruning methods, as for `prune`.
        sparsities: The fractions or patterns, as for `prune`.
        say: A function that receives progress messages.

    Returns:
        The result for the unpruned model, followed by one for each combination.

    Raises:
        ConfigError: If a method or sparsity is invalid, or the folder holds no finished run of a PyTorch model.
    """
    ranks = Ranks.start()
    ways = [*product(methods, sparsities)]
    for way in ways:
        ranks.together(partial(check, *way))
    final = ranks.share(partial(read_with_mean, folder / "final.npz"))
    e = ranks.together(partial(_finished, folder, final))
    run = setup(e, ranks=ranks, say=say, optimum=False, formulas=True)
    problem, hood = cast(TorchModule, run.problem), run.hood
    text = run.data is not None and run.data.dataset.text
    held_out = run.data.evaluator(e, problem, hood) if run.data else None
    loss, error = ("test_loss", "test_error") if held_out else ("loss", "error_rate")
    names = [loss]
    if problem.classes > 0:
        names.append(error)
    if text and held_out is not None:
        names.append("test_perplexity")
    metrics = Metrics(Objective(problem, hood), SharedModels(problem, hood), names, evaluator=held_out)
    every = max(1, int(hood.sum(problem.sizes.sum(keepdims=True))[0]) // SAMPLES)
    batches = [part for own in problem.slices() for part in tensor_of(problem.X[own][::every]).split(BATCH)]
    batches = [problem.inputs(batch) for batch in batches]
    torch = import_torch()
    final |= ranks.share(lambda: {"statistics": final_statistics(folder / "final.npz", problem)})
    model = problem.mean_module(final)
    mean, statistics = np.split(problem.mean_model(final), [problem.d])
    memory = Memory(statistics=np.tile(statistics, (hood.n, 1)))
    trainable = [p for p in model.parameters() if p.requires_grad]

    def evaluate(method: str, sparsity: str, kept: dict[str, float], path: Path) -> Pruned:
        row = torch.nn.utils.parameters_to_vector(trainable).detach().numpy()
        metrics.take(0, np.broadcast_to(row, (hood.n, problem.d)), np.zeros(hood.n), 0.0, memory)
        (found,) = metrics.flush()
        return Pruned(method, sparsity, {name: found[name] for name in names}, kept, path)

    def restore_weights() -> None:
        # The parameters become views of this vector, so it must be a copy.
        torch.nn.utils.vector_to_parameters(torch.from_numpy(mean.copy()), trainable)

    seen = look(model, batches, ranks)
    found = [evaluate("", "", dict.fromkeys(seen, 1.0), folder / "final.npz")]
    for method, sparsity in ways:
        restore_weights()
        masks = ranks.together(partial(remove, model, seen, method, sparsity))
        path = folder / f"pruned-{method}-{sparsity.replace(':', 'of')}.npz"
        found.append(evaluate(method, sparsity, {name: m.double().mean().item() for name, m in masks.items()}, path))
        if ranks.rank == 0 and not path.exists():
            save_arrays(path, {name: t.numpy() for name, t in model.state_dict().items()})
    return found


def _finished(folder: Path, final: dict[str, Array]) -> Experiment:
    """Return the configuration of the run in `folder`, whose final.npz has the arrays `final`.

    The configuration is changed to D-PSGD on the CPU, which needs no set-up.

    Raises:
        ConfigError: If the run is not finished, or did not train a PyTorch model.
    """
    record = read_run_record(folder)
    if not record:
        raise ConfigError(f"{folder} is not a run folder, because it has no run.json")
    e = stored_experiment(folder)
    if "x" not in final:
        raise ConfigError(
            f"{folder} has no final.npz, because its status is {record.status}: only a finished run can be pruned"
        )
    if e.problem_keys.name != "torch":
        raise ConfigError(
            f'{folder} is a run of problem "{e.problem_keys.name}": only a network can be pruned, and only one of problem.model'
        )
    plain = {
        "algorithm": {"name": "d-psgd", "step_size": 1.0, "estimator": {"name": "sgd", "batch": 2}},
        "device": "cpu",
        "transport": replace(e.transport, placement="block"),
    }
    return replace(e, **plain)
