"""The defaults of older releases, so that a saved state resumes with the method that made it. A new training needs none."""

from contextlib import suppress
from dataclasses import replace
from enum import IntEnum
from functools import partial
from math import sqrt
from typing import Any

from decentral import algorithms, logs
from decentral.algorithms.base import compressor_of
from decentral.algorithms.compression_error import contraction
from decentral.algorithms.facts import Facts
from decentral.algorithms.family import lineage
from decentral.algorithms.lt_admm_cc import LTADMMCC
from decentral.algorithms.lt_admm_cc_adamw import LTADMMCCInner
from decentral.algorithms.replicas import suits
from decentral.errors import ConfigError, DecentralError
from decentral.experiment.published import capped, ceilings
from decentral.torch.loop.choice import rules
from decentral.torch.loop.choice.method import Choice, choose
from decentral.torch.loop.choice.options import Options, names_transport_key
from decentral.torch.loop.choice.traits import INNER, INSIDE_KEYS

DELAYED: dict[str, Any] = {"delay": True, "compressor": "eden:2"}
LEAD_KEYS = {"step_size", "mixing_step", "reference_step", "warm_start", "estimator"}
"""Without the name of a method, these keys selected LEAD."""


class Release(IntEnum):
    """The last release that had some defaults. Each also has the differences of the later ones."""

    V0_1 = 1
    """The default was LEAD on the optimizer's displacement, and `every` did not change the local steps."""
    V0_2 = 2
    """The default was "primal-dual". Up to release 0.3, ``published=True`` did not select the paper's method."""
    V0_4 = 4
    """LT-ADMM-CC with AdamW had a mixing step of 0, and "lt-admm-cc" did not select it with `eden`."""
    V0_9 = 9
    """It had block gains, "lt-admm-cc" with `penalty` or `dual_step` was form E, and form A had another recursion."""
    V0_19 = 19
    """The default was "pairs"."""
    V0_20 = 20
    """A graph or a compressor selected "primal-dual" or LEAD, `parts` a ring, and `on_loss` "pairs". SGD had a delay."""
    CURRENT = 21

    @property
    def marks(self) -> dict[str, bool]:
        """Return the entries by which a saved state tells its defaults."""
        return {
            "displacement": self is Release.V0_1,
            "inner_mixes": self > Release.V0_4,
            "entry_gains": self > Release.V0_9,
            "one_default": self > Release.V0_20,
        }


class OtherRelease(ConfigError):
    """A state has other defaults than its training. `Peers` catches this error, and starts a training with those."""

    def __init__(self, release: Release):
        super().__init__(f"the state needs the defaults {release.name}")
        self.release = release


def choose_as(release: Release, options: Options, agents: int) -> Choice:
    """Return what `choose` returned in this release."""
    if release is Release.CURRENT:
        return choose(options, agents)
    select = partial(_select, release)
    choice = choose(options, agents, select)
    if release > Release.V0_9:
        return replace(choice, former_marks=release.marks)
    name = choice.experiment.method_keys.name
    if release is Release.V0_1 or (release <= Release.V0_4 and name == INNER):
        choice = choose(replace(options, every=None), agents, select)
    former: dict[str, Any] = {}
    if name == INNER and release <= Release.V0_4:
        former["mixing_step"] = 0.0
    if name == INNER and options.hooked:
        former["gains"] = "block"
    if name == "lt-admm-cc" and choice.experiment.method_keys.form == "A":
        former["edge_reference"] = "damped"
    choice.experiment.algorithm.update(options.not_given(former))
    return replace(choice, options=options, former_marks=release.marks)


def _select(release: Release, options: Options, agents: int) -> rules.Selection:
    if options.key_of_parts and options.named_method is None:
        return rules.Selection(INNER, DELAYED)
    if release is Release.V0_1:
        return rules.AS_NAMED
    if _ran_in_optimizer(release, options):
        return rules.IN_OPTIMIZER
    if options.config or options.given & {"algorithm", "name"} or not options.hooked or options.given & LEAD_KEYS:
        return rules.AS_NAMED
    if release > Release.V0_2 and _ran_pairs(options):
        if release is Release.V0_20 and _ran_mean(options):
            return rules.Selection(INNER, DELAYED | {"exchange": "mean"})
        return rules.PAIRS
    if suits(options.parsed("primal-dual").method()[0].compressor):
        return rules.Selection("primal-dual")
    return rules.AS_NAMED


def _ran_in_optimizer(release: Release, options: Options) -> bool:
    if release <= Release.V0_9 and options.given & {"penalty", "dual_step"} and not rules.has_inner_keys(options):
        return False
    if release >= Release.V0_9:
        return rules.fits_in_optimizer(options)
    return rules.fits_in_optimizer(options, suits, heeds_published=release is Release.V0_4)


def _ran_pairs(options: Options) -> bool:
    try:
        e = options.parsed("pairs")
    except ConfigError:
        return False
    return not options.names_graph(e) or rules.has_changing_family(e)


def _ran_mean(options: Options) -> bool:
    if any(names_transport_key(options.arguments, key) for key in ("patience", "on_loss")):
        return False
    has_key_of_method = (options.given - {"delay"}) & {*INSIDE_KEYS, "published"}
    return not has_key_of_method and not options.names_graph(options.parsed("pairs"))


def marks_of(choice: Choice) -> dict[str, bool]:
    return choice.former_marks or Release.CURRENT.marks


def check_saved(choice: Choice, method: str | None, marks: dict[str, bool], in_flight: list[Any] | None) -> None:
    """Raise OtherRelease if other defaults fit a saved state better, and ConfigError if none select its method.

    `in_flight` has its `keys_of_messages`. They tell the defaults apart if the script's call has changed since the save.
    """
    fitting: dict[Release, Choice] = {}
    for release in _possible_releases(method, marks):
        with suppress(DecentralError), logs.listening(mute=True):
            former = choose_as(release, choice.options, choice.experiment.graph.agents)
            if method in (None, former.method_name):
                fitting[release] = former
    if not fitting:
        raise ConfigError(
            f'this state was saved with the method "{method}", but join has selected "{choice.method_name}": '
            f'give algorithm="{method}", and the other arguments with which it was saved'
        )
    exact = [release for release, one in fitting.items() if keys_of_messages(one.experiment.algorithm) == in_flight]
    release = exact[0] if exact else max(fitting)
    if _runs_differently(fitting[release], choice):
        raise OtherRelease(release)


def _possible_releases(method: str | None, marks: dict[str, bool]) -> list[Release]:
    """Return the releases whose defaults a state may have, the most likely first."""
    if marks["displacement"]:
        return [Release.V0_1]
    early = [Release.V0_9, Release.V0_4, Release.V0_2]
    if method == "lt-admm-cc" and not marks["entry_gains"]:
        return early
    if method == INNER and not marks["entry_gains"]:
        return [release for release in early if release.marks == marks]
    if method != INNER:
        return [Release.CURRENT, Release.V0_20, Release.V0_19, *early]
    if marks["one_default"]:
        return [Release.CURRENT]
    return [Release.V0_20, Release.CURRENT]


def _runs_differently(first: Choice, second: Choice) -> bool:
    def settings(choice: Choice) -> tuple[Any, ...]:
        return choice.experiment.algorithm, choice.experiment.graph, marks_of(choice) | {"one_default": True}

    return settings(first) != settings(second)


def keys_of_messages(table: dict[str, Any]) -> list[Any] | None:
    """Return the keys of [algorithm] that must not change, if a state holds messages that are received but not applied."""
    is_inner = issubclass(algorithms.load(table["name"]), LTADMMCCInner)
    if is_inner and (table.get("exchange") == "mean" or table["delay"] > 1):
        return [table.get(key) for key in ("exchange", "parts", "delay", "compressor", "gains")]
    return None


def with_first_formulas(method: Any, table: dict[str, Any], facts: Facts) -> Any:
    """Return the method with the values that releases up to 0.5 chose for the keys that are "auto" in its `table`.

    A saved state does not record them, and its dual variables fit only these.
    """
    parent = next(iter(lineage(method)), "")
    if parent not in ("lt-admm", "lt-admm-cc", "lead", "cedas", "cold"):
        return method
    omega = compressor_of(method).omega(facts.d) or 0.0
    if parent.startswith("lt-admm"):
        values = {
            "dual_step": 2 * (0.9 / (1 + 8 * omega)) / (method.local_steps * method.penalty * facts.l_u),
            "reference_step": 1.0,
            "relaxation": 0.5,
        }
        if omega > 0.1:
            values["reference_step"] = 1 / (1 + omega)
            values["relaxation"] = min(0.5, 0.7 / sqrt(omega * (1 + omega)))
    elif parent == "cold":
        values = {"mixing_step": min(1.0, 1.8 / facts.beta_w)}
        if (delta := contraction(method.compressor, facts.d)) <= 0.9:
            values["mixing_step"] *= delta**2
    else:
        mixing_step = min(1.8, 0.95 * 8 / (2 + method.dual_step)) / ((3 * omega + 1) * facts.beta_w)
        if method.dual_step <= 1 or facts.published:
            mixing_step = min(1.0, mixing_step)
        values = {"mixing_step": mixing_step, "reference_step": min(0.5, 1 / (1 + omega))}
    return replace(method, **{name: value for name, value in values.items() if table.get(name) == "auto"})


def _with_declared_errors(method: Any, table: dict[str, Any], facts: Facts) -> Any:
    """Return the method with the values of releases up to 0.11, whose formulas had no measured error of the compressor."""
    automatic = [name for name, value in table.items() if value == "auto" and name not in method.auto_choices]
    unresolved = replace(method, **dict.fromkeys(automatic, "auto"))
    tuned = unresolved.tuned(facts)
    if facts.published:
        tuned = capped(tuned, ceilings(unresolved))
    return replace(method, **{name: getattr(tuned, name) for name in automatic})


def keys_to_save(method: Any) -> dict[str, str]:
    """Return the keys that a state of a `FlatEngine` records, because its arrays fit only the recursion that they select."""
    if isinstance(method, LTADMMCC):
        return {"edge_update": method.edge_update}
    return {}


def saved_keys(saved: dict[str, Any] | None, table: dict[str, Any]) -> dict[str, str]:
    """Return the `keys_to_save` of a state. Up to release 0.14, the edge update was plain unless the `table` named another."""
    if not saved or not issubclass(algorithms.load(table["name"]), LTADMMCC):
        return {}
    return {"edge_update": saved.get("edge_update", table.get("edge_update", "plain"))}


def formula_marks(saved: dict[str, Any] | None) -> dict[str, bool]:
    """Return the entries by which the state of a `FlatEngine` asks for former formulas."""
    return {
        mark: bool(saved and saved.get(mark, True)) for mark in ("first_formulas", "block_gains", "declared_errors")
    }


def with_formulas(marks: dict[str, bool], method: Any, table: dict[str, Any], facts: Facts) -> Any:
    """Return the method of a state with these marks. Up to release 0.8, "lt-admm-cc-inner" had block gains here."""
    if marks["declared_errors"]:
        method = _with_declared_errors(method, table, facts)
    if marks["first_formulas"]:
        method = with_first_formulas(method, table, facts)
    if not marks["block_gains"] or not isinstance(method, LTADMMCCInner):
        return method
    given = {name: table.get(name, getattr(type(method), name)) for name in ("mixing_step", "penalty")}
    return replace(method, gains="block", **given).tuned(facts)
