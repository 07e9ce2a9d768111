"""The defaults of older releases, so that a saved state resumes with the method that made it. A new training needs none."""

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
from decentral.errors import ConfigError
from decentral.experiment.published import capped, ceilings
from decentral.torch.loop.choice import rules
from decentral.torch.loop.choice.method import Choice, choose
from decentral.torch.loop.choice.options import Options
from decentral.torch.loop.choice.traits import INNER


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
    V0_12 = 12
    """It differs from `CURRENT` only by the rules that are added to `rules.RULES` after it."""
    CURRENT = 13

    @property
    def marks(self) -> dict[str, bool]:
        """Return the entries by which a saved state tells its defaults."""
        return {
            "displacement": self is Release.V0_1,
            "inner_mixes": self > Release.V0_4,
            "entry_gains": self > Release.V0_9,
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
    table = _rules_of(release)
    choice = choose(options, agents, table)
    if release is Release.V0_12:
        return choice
    name = choice.experiment.algorithm["name"]
    if release is Release.V0_1 or (release <= Release.V0_4 and name == INNER):
        choice = choose(replace(options, every=None), agents, table)
    former: dict[str, Any] = {}
    if name == INNER and release <= Release.V0_4:
        former["mixing_step"] = 0.0
    if name == INNER and options.hooked:
        former["gains"] = "block"
    if name == "lt-admm-cc" and choice.experiment.method_keys.form == "A":
        former["edge_reference"] = "damped"
    choice.experiment.algorithm.update(options.not_given(former))
    return replace(choice, options=options, former_marks=release.marks)


def _rules_of(release: Release) -> list[rules.Rule]:
    """Each table names all its rules, so that a new rule cannot change how a saved state resumes."""
    if release is Release.V0_1:
        return [rules.PARTS, replace(rules.NAMED, applies=rules.always)]
    in_optimizer = rules.IN_OPTIMIZER
    if release <= Release.V0_9:
        in_optimizer = replace(in_optimizer, applies=partial(_ran_in_optimizer, release))
    if release is Release.V0_2:
        return [rules.PARTS, in_optimizer, rules.NAMED, rules.PRIMAL_DUAL, rules.LEAD]
    return [rules.PARTS, in_optimizer, rules.NAMED, rules.PAIRS, rules.PRIMAL_DUAL, rules.LEAD]


def _ran_in_optimizer(release: Release, options: Options) -> bool:
    if options.given & {"penalty", "dual_step"} and not rules.has_inner_keys(options):
        return False
    if release is Release.V0_9:
        return rules.fits_in_optimizer(options)
    return rules.fits_in_optimizer(options, suits, heeds_published=release is Release.V0_4)


def marks_of(choice: Choice) -> dict[str, bool]:
    return choice.former_marks or Release.CURRENT.marks


def check_saved(choice: Choice, method: str | None, marks: dict[str, bool]) -> None:
    """Raise OtherRelease if only other defaults select a saved method, and ConfigError if none do."""
    candidates = [Release.CURRENT, Release.V0_12, Release.V0_9, Release.V0_4, Release.V0_2]
    if marks["displacement"]:
        candidates = [Release.V0_1]
    elif method == "lt-admm-cc" and not marks["entry_gains"]:
        candidates = [release for release in candidates if release <= Release.V0_9]
    elif method == INNER:
        candidates = [release for release in candidates if release.marks == marks]
    if method in (None, choice.method_name) and any(release.marks == marks_of(choice) for release in candidates):
        return
    for release in candidates:
        with logs.listening(mute=True):
            former = choose_as(release, choice.options, choice.experiment.graph.agents)
        if method in (None, former.method_name):
            raise OtherRelease(release)
    raise ConfigError(
        f'this state was saved with the method "{method}", but join has selected "{choice.method_name}": '
        "call join with the same arguments as when the state was saved"
    )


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
