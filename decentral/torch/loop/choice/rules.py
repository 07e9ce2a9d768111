"""The table that selects a method for the arguments of `join`."""

from collections.abc import Callable
from dataclasses import dataclass, field, fields
from typing import Any

from decentral import algorithms, logs
from decentral.algorithms.lt_admm_cc import LTADMMCC
from decentral.algorithms.lt_admm_cc_adamw import LTADMMCCInner
from decentral.algorithms.replicas import suits
from decentral.errors import ConfigError
from decentral.experiment import Experiment
from decentral.experiment.graphs import topologies
from decentral.torch.loop.choice.options import Options, names_transport_key
from decentral.torch.loop.choice.traits import INNER, INSIDE_KEYS, LEAD_KEYS

log = logs.Logger(__name__, stderr=True)


@dataclass(frozen=True)
class Rule:
    """If the arguments meet a condition, they get this method, and these values for the keys that they lack."""

    applies: Callable[[Options], bool]
    method: str
    defaults: dict[str, Any] = field(default_factory=dict)

    def experiment(self, options: Options) -> Experiment:
        if self.defaults:
            return options.parsed(self.method, {"name": self.method, **options.not_given(self.defaults)})
        try:
            return options.parsed(self.method)
        except ConfigError:
            lacking = options.given & INSIDE_KEYS & _keys_of(INNER) - _keys_of(self.method)
            if not lacking or is_named_or_unhooked(options):
                raise
            raise ConfigError(
                f'{min(lacking)} is given, but the other arguments select "{self.method}", which does not have it. '
                "LT-ADMM-CC has it: add parts=1, or more parts for a narrow link"
            ) from None


def _keys_of(method: str) -> set[str]:
    return {key.name for key in fields(algorithms.load(method))}


def has_parts_but_no_name(options: Options) -> bool:
    return bool(options.key_of_parts) and options.named_method is None


def has_inner_keys(options: Options) -> bool:
    return bool(options.given & INSIDE_KEYS - _keys_of("lt-admm-cc") - {"name"})


def _paper_keys(options: Options, heeds_published: bool = True) -> list[str]:
    """Return the given keys that need one of the paper's forms of LT-ADMM-CC."""
    keys = sorted(options.given & _keys_of("lt-admm-cc") - INSIDE_KEYS)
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


def is_named_or_unhooked(options: Options) -> bool:
    return bool(options.config or options.given & {"algorithm", "name"}) or not options.hooked


def fits_pairs(options: Options) -> bool:
    """It takes neither a static graph nor keys such as a compressor."""
    if options.given & LEAD_KEYS:
        return False
    try:
        e = options.parsed("pairs")
        family = e.graph.topology.partition(":")[0]
        return not options.names_graph(e) or family in topologies.CHANGING or bool(topologies.base_of(family))
    except ConfigError:
        return False


def fits_mean(options: Options) -> bool:
    """Return whether the call has no graph, no `patience` or `on_loss`, and no key of a method other than `delay`."""
    if any(names_transport_key(options.arguments, key) for key in ("patience", "on_loss")):
        return False
    if (options.given - {"delay"}) & {*INSIDE_KEYS, "published"}:
        return False
    return fits_pairs(options) and not options.names_graph(options.parsed("pairs"))


def fits_primal_dual(options: Options) -> bool:
    return not options.given & LEAD_KEYS and suits(PRIMAL_DUAL.experiment(options).method()[0].compressor)


def always(options: Options) -> bool:
    return True


PARTS = Rule(has_parts_but_no_name, INNER, {"delay": True, "compressor": "eden:2"})
IN_OPTIMIZER = Rule(fits_in_optimizer, INNER, {"compressor": {"name": "identity"}})
NAMED = Rule(is_named_or_unhooked, "lead")  # The user's name replaces this one.
MEAN = Rule(fits_mean, INNER, PARTS.defaults | {"exchange": "mean"})
PAIRS = Rule(fits_pairs, "pairs")
PRIMAL_DUAL = Rule(fits_primal_dual, "primal-dual")
LEAD = Rule(always, "lead")
RULES = (PARTS, IN_OPTIMIZER, NAMED, MEAN, PAIRS, PRIMAL_DUAL, LEAD)
"""The first rule that applies decides. Saved states fall back on the tables of `releases`, so add a rule only here."""


def explain(rule: Rule, options: Options, e: Experiment) -> None:
    """Tell the user of a choice that may surprise."""
    kind = algorithms.load(e.algorithm["name"])
    is_variant = issubclass(kind, LTADMMCC) and kind is not LTADMMCC
    if is_variant and options.hooked and not options.given & {"form", "published"}:
        log.warning(
            f"{kind.label} runs form {e.algorithm['form']} on the optimizer's displacement, whereas the name "
            '"lt-admm-cc" selects LT-ADMM-CC in your optimizer. To compare the two, give both the key form'
        )
    if rule is PARTS:
        added = "".join(f", {key}={value!r}" for key, value in options.not_given(rule.defaults).items())
        log.info(f"{options.key_of_parts} selects LT-ADMM-CC in your optimizer: algorithm={INNER!r}{added}")
    is_paper_form = rule is NAMED and options.hooked and options.named_method == "lt-admm-cc"
    if is_paper_form and not options.given & {"form", "published"}:
        reasons = _paper_keys(options) or ["this compressor"]
        log.info(f"with {reasons[0]}, \"lt-admm-cc\" runs the paper's method on the optimizer's displacement")
    if rule is LEAD:
        why = "primal-dual needs a quantizer with about 4 bits or more, and fails with this compressor"
        if options.given & LEAD_KEYS:
            why = f"{min(options.given & LEAD_KEYS)} is a key of LEAD"
        log.warning(
            f"{why}, so LEAD is used on the optimizer's displacement. It takes more memory, and its loss is higher than DDP's"
        )
