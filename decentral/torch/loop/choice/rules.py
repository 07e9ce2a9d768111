"""Selects the method for the arguments of `join`."""

from collections.abc import Callable
from dataclasses import dataclass, field, fields
from typing import Any

from decentral import algorithms, logs
from decentral.algorithms.lt_admm_cc import LTADMMCC
from decentral.algorithms.lt_admm_cc_adamw import LTADMMCCInner
from decentral.errors import ConfigError, GraphError
from decentral.experiment import Experiment
from decentral.experiment.graphs import topologies
from decentral.torch.loop.choice.options import Options
from decentral.torch.loop.choice.traits import INNER, INSIDE_KEYS

log = logs.Logger(__name__, stderr=True)

DELAYED: dict[str, Any] = {"delay": True, "compressor": "eden:2"}
"""The defaults under an optimizer that normalizes its steps, which bounds the effect of a late or coarse correction."""
PROMPT: dict[str, Any] = {"delay": False, "compressor": "eden:4"}
"""The defaults under any other. With `DELAYED`, SGD diverges at about half of the learning rate that all-reduce allows."""
MEAN = {"exchange": "mean"}
SHARED_KEYS = {"weights", "scale"}
"""Some methods have these keys, and so has another table."""


@dataclass(frozen=True)
class Selection:
    """A method, and the values of the keys that the call lacks. Without such values, a name in the call has priority."""

    method: str
    defaults: dict[str, Any] = field(default_factory=dict)

    def experiment(self, options: Options) -> Experiment:
        if self.defaults or options.named_method is None:
            return options.parsed(self.method, {"name": self.method, **options.not_given(self.defaults)})
        return options.parsed(self.method)


AS_NAMED = Selection("lead")
IN_OPTIMIZER = Selection(INNER, {"compressor": {"name": "identity"}})
PAIRS = Selection("pairs")


def select(options: Options, agents: int) -> Selection:
    """Return the method of a new training, or raise ConfigError if the call must name one."""
    if options.named_method is not None:
        return _named(options)
    if options.hooked:
        return _default(options, agents)
    if key := options.key_of_parts:
        raise ConfigError(f"{key} needs an optimizer with PyTorch's step hooks: call join(model, optimizer, {key}=...)")
    if options.has_optimizer:
        raise ConfigError(
            "LT-ADMM-CC needs an optimizer with PyTorch's step hooks, and this one has none: derive it from "
            'torch.optim.Optimizer. Or give algorithm="lead", and call peers.step() after each optimizer.step()'
        )
    return AS_NAMED


def _default(options: Options, agents: int) -> Selection:
    for key in sorted(options.given & {"step_size", "estimator"}):
        raise _needs_other_method(key, "lead")
    defaults = DELAYED if options.normalizes_steps else PROMPT
    if "outer_momentum" in options.given:  # Only the mean has it.
        defaults = defaults | MEAN
    try:
        e = Selection(INNER, defaults).experiment(options)
    except ConfigError:
        _refuse_keys_of_others(options)
        raise
    if e.transport.patience:
        return _pairs(options, "patience")
    if options.names_graph(e) and _is_time_varying(e, agents):
        return _pairs(options, "a time-varying graph")
    if "compressor" in options.given:
        _check_compressor(options, e)
    if options.names_graph(e) or "exchange" in options.given:
        return Selection(INNER, defaults)
    for key in sorted(options.given & {"mixing_step", "penalty"}):
        raise ConfigError(
            f'without a graph, LT-ADMM-CC uses the mean, which has no {key}: leave it out, give graph="ring", or name '
            f'another method, such as algorithm="{"lead" if key == "mixing_step" else "lt-admm"}"'
        )
    return Selection(INNER, defaults | MEAN)


def keys_of(method: str) -> set[str]:
    return {key.name for key in fields(algorithms.load(method))}


def _refuse_keys_of_others(options: Options) -> None:
    for key in sorted(options.given - keys_of(INNER) - SHARED_KEYS):
        for method in ("lead", *algorithms.NAMES):
            if key in keys_of(method):
                raise _needs_other_method(key, method) from None


def _needs_other_method(key: str, method: str) -> ConfigError:
    return ConfigError(
        f"LT-ADMM-CC in your optimizer does not take the key {key}: leave it out, or name a method that does, such as "
        f'algorithm="{method}"'
    )


def _check_compressor(options: Options, e: Experiment) -> None:
    name = e.method_keys.compressor["name"]
    if name == "auto" or LTADMMCCInner.takes(e.method()[0].compressor):
        return
    instead = 'For any compressor, give algorithm="lead"'
    if options.key_of_parts:
        instead = f'To try this one in spite of that, give algorithm="{INNER}"'
    raise ConfigError(
        f"LT-ADMM-CC in your optimizer may diverge with this compressor ({name}): give "
        f'"eden", "identity", or "quantize" with norm "inf" and at least 4 bits. {instead}'
    )


def _is_time_varying(e: Experiment, agents: int) -> bool:
    table = e.graph
    if has_changing_family(e):
        return True
    try:
        graph = topologies.build(table.topology, table.agents or agents, table.seed or e.seed, **table.params)
    except GraphError:  # One rank needs no graph, and several report the error when they connect.
        return False
    return graph.changes is not None


def has_changing_family(e: Experiment) -> bool:
    family = e.graph.topology.partition(":")[0]
    return family in topologies.CHANGING or bool(topologies.base_of(family))


def _pairs(options: Options, cause: str) -> Selection:
    for key in sorted(options.given & INSIDE_KEYS - keys_of("pairs")):
        raise ConfigError(
            f'{cause} needs algorithm="pairs", which does not have the key {key}: leave out one of the two'
        )
    log.info(
        f'{cause} selects algorithm="pairs" in place of LT-ADMM-CC. It trains badly the weights that only some ranks '
        "use, such as embeddings"
    )
    return PAIRS


# --- a call that names its method ---


def _named(options: Options) -> Selection:
    if fits_in_optimizer(options):
        return IN_OPTIMIZER
    if options.hooked and not options.given & {"form", "published"}:
        _explain_form(options)
    return AS_NAMED


def has_inner_keys(options: Options) -> bool:
    return bool(options.given & INSIDE_KEYS - keys_of("lt-admm-cc") - {"name"})


def _paper_keys(options: Options, heeds_published: bool = True) -> list[str]:
    """Return the given keys that need one of the paper's forms of LT-ADMM-CC."""
    keys = sorted(options.given & keys_of("lt-admm-cc") - INSIDE_KEYS)
    if "estimator" in options.given and not has_inner_keys(options):
        keys.append("estimator")
    if heeds_published and options.arguments.get("published"):
        keys.append("published")
    return keys


def fits_in_optimizer(
    options: Options, takes: Callable[[Any], bool] = LTADMMCCInner.takes, heeds_published: bool = True
) -> bool:
    """Return whether "lt-admm-cc" is named, with keys and a compressor that its version with AdamW `takes`."""
    if not options.hooked or options.named_method != "lt-admm-cc" or _paper_keys(options, heeds_published):
        return False
    return has_inner_keys(options) or takes(IN_OPTIMIZER.experiment(options).method()[0].compressor)


def _explain_form(options: Options) -> None:
    """Say that LT-ADMM-CC runs in one of the paper's forms, and not in the optimizer."""
    table = AS_NAMED.experiment(options).algorithm
    kind = algorithms.load(table["name"])
    if options.named_method == "lt-admm-cc":
        reasons = _paper_keys(options) or ["this compressor"]
        log.info(f"with {reasons[0]}, \"lt-admm-cc\" runs the paper's method on the optimizer's displacement")
    elif issubclass(kind, LTADMMCC) and kind is not LTADMMCC:
        log.warning(
            f"{kind.label} runs form {table['form']} on the optimizer's displacement, whereas the name "
            '"lt-admm-cc" selects LT-ADMM-CC in your optimizer. To compare the two, give both the key form'
        )
