"""The base class of methods, and the parameter types and helpers that they share.

A method is a frozen dataclass of hyperparameters, and its state is a dataclass of arrays (`decentral.state`). It sees
only a `Neighborhood` for messages and an `Oracle` for gradients.
"""

import sys
from abc import abstractmethod
from collections.abc import Mapping
from dataclasses import fields, is_dataclass, replace
from inspect import cleandoc
from typing import TYPE_CHECKING, Any, ClassVar, Literal, NamedTuple, Protocol, cast

import numpy as np

from decentral.algorithms.compression_error import kept_share
from decentral.algorithms.facts import Facts
from decentral.algorithms.family import is_built_in, own_annotations
from decentral.algorithms.search_range import SearchRange, parsed_range
from decentral.compressors import Compressor, Identity
from decentral.errors import ConfigError, unknown
from decentral.estimators import Oracle
from decentral.graph.weights import MixingMatrix
from decentral.neighborhood import Neighborhood
from decentral.problems.neural import OptimizerRule
from decentral.random import some_of
from decentral.state import Agents, Array, Known

if TYPE_CHECKING:
    Number = float
    Count = int
    Codec = Compressor
    AUTO: float
else:
    Number = float | Literal["auto"]  # what a configuration may hold; `tuned` leaves numbers only
    Count = int | Literal["auto"]
    Codec = Any
    AUTO = "auto"

PLAIN = Identity()
"""Uncompressed messages."""
LOCAL_STEPS = (1, 2, 5, 10, 20, 50)
"""The values of ``local_steps`` that "auto" chooses from."""
MOMENTA = (0.0, 0.4, 0.6, 0.8, 0.9, 0.95)
"""The values of ``momentum`` that "auto" chooses from."""
SEARCHED = ("step_size", "relaxation", "mixing_step", "dual_step", "penalty", "reference_step")
"""The fields that the search moves if they are "auto", the most influential first."""
UNRELAXED = {"mixing_step": 1.0, "relaxation": 0.5}
"""The values of these fields above which a method is over-relaxed."""
OVER_RELAXATION = 0.75
"""The ``relaxation`` that saves the most rounds on a sparse graph."""
COMPRESSES_MODEL = dict.fromkeys(("rest", "shift"), "by definition it compresses the model, and not a difference")
"""The `Algorithm.lacking_properties` of a method that does so."""


class Fallback(NamedTuple):
    """`values` are more robust than those that "auto" prefers, and `drawback` tells the user what they cost."""

    values: dict[str, Any]
    drawback: str


class Overruled(NamedTuple):
    """The `value` with which a method runs in place of a key's own, and the `reason`."""

    value: Any
    reason: str


class State(Protocol):
    """Arrays of a method; `x` (n, d) is the iterate."""

    x: Agents


class _ClassName:
    """A class attribute whose value is the name of the class."""

    def __get__(self, instance: Any, owner: type) -> str:
        return owner.__name__


def _names_a_base(kind: type, attribute: str) -> bool:
    """Whether a class would inherit the name or the label of another method. A user's field or property is neither."""
    if attribute in vars(kind) or attribute in own_annotations(kind):
        return False
    owner = next(base for base in kind.__mro__ if attribute in vars(base))
    if owner is Algorithm or Algorithm not in owner.__mro__:
        return False
    if is_built_in(owner):
        return True
    is_field = is_dataclass(owner) and attribute in {field.name for field in fields(owner)}
    return isinstance(vars(owner)[attribute], str) and not is_field


class Algorithm(Protocol):
    """Base class of decentralized optimization methods.

    A subclass is a frozen dataclass whose fields are its hyperparameters and its configuration keys. It implements
    `init` and `round`, and overrides the class attributes and optional methods whose defaults do not apply.

    Fields with these names have a meaning outside the method:

    - ``step_size``, ``mixing_step``, ``dual_step``, ``reference_step``, ``penalty`` and ``relaxation`` are searched if "auto",
      and so are the fields in `search_ranges`.
    - ``local_steps``, ``probability``, ``fixed_steps``, ``distill_steps`` and ``warm_start`` decide the gradients of a round.
    - ``compressor`` is built from the configuration, and ``compress_down`` applies it to a server's reply too.
    - ``clients`` and ``cohort_rounds`` sample the agents.
    - ``gossip``, ``delay``, ``evaluate``, ``exchange``, ``weighted`` and ``weights`` mean what they do in the built-in methods.
    - ``form`` is the field that `for_failing_edges` may change.
    - ``parts`` divides the model, if the method has `divides_model`.

    A subclass of a built-in method inherits all but its `name` and `label`. If it changes nothing, it has the same bits.

    One call handles all n agents of this rank. Each has a model of d parameters, which is one row of an array.
    """

    name: ClassVar[str] = cast(str, _ClassName())
    """Identifier in run metadata and error messages. Defaults to the class name, also in a subclass."""
    label: ClassVar[str] = cast(str, _ClassName())
    """Display name in tables and plots. Defaults to the class name, also in a subclass."""
    origin: ClassVar[str] = ""
    """For a built-in method "paper" (as published), "reading" (our reading of a paper that we could not see whole) or "ours"."""
    departure: ClassVar[str] = ""
    """Where these hyperparameters depart from the published method, such as "5 local steps"; usually a property."""
    vectors: ClassVar[float] = 1
    """Average number of vectors exchanged with each neighbor per round. Used for cost estimates; runs count bytes."""
    floor: ClassVar[str | None] = None
    """Why constant step sizes leave an error floor even with exact gradients, or None if the method is exact."""
    scales_messages: ClassVar[bool] = False
    """Whether it magnifies its messages as they shrink, so that a compressor with an absolute error leaves no floor."""
    changing: ClassVar[bool] = False
    """Whether the method supports time-varying graphs. If so, its state has only `Agents` rows."""
    edgewise: ClassVar[bool] = False
    """Whether the method also runs on failing and changing edges, as a variant. It retransmits lost messages by default.

    Its `Known` arrays must be references from `Neighborhood.starting_points` or `zeros_known`, which then exist for each arc.
    """
    common: ClassVar[bool] = False
    """Whether all agents share one model, as in federated learning, and must start from the same point."""
    keeps_local_models: ClassVar[bool] = False
    """Whether the agents' models differ between rounds, although the method has a `common` one."""
    personalized: ClassVar[bool] = False
    """Whether the agents' models are meant to differ, so that a run does not advise how to bring them together."""
    public: ClassVar[bool] = False
    """Whether the method needs a classification problem with samples that all agents share (`Problem.public`)."""
    sparse: ClassVar[bool] = False
    """Whether the method may request gradients at a pruned or compressed copy of the model."""
    usual_step: ClassVar[float | None] = None
    """For a method with a built-in optimizer, the default ``step_size`` in a user-defined training loop."""
    state: ClassVar[type | None] = None
    """The dataclass that `init` returns, for memory estimates. If None, the return annotation of `init` is used."""
    cite: ClassVar[tuple[str, ...]] = ()
    """BibTeX keys of the papers that define the method."""
    auto_choices: ClassVar[dict[str, tuple[Any, ...]]] = {}
    """Fields whose values each need their own step sizes, with the ordered candidates for "auto", the default among them."""
    search_ranges: ClassVar[dict[str, tuple[float, float]]] = {}
    """Further fields that the search moves if they are "auto", with their ranges, as in ``{"beta": (0, 0.99)}``.

    `tuned` gives the value from which it starts.
    """
    step_units: ClassVar[tuple[str, ...] | None] = None
    """The arrays of the state that are proportional to ``step_size`` at the optimum, or None to refuse a schedule.

    A schedule scales them with the step size, and then calls `rescale`.
    """
    proximal: ClassVar[str] = ""
    """The method's display name on a nonsmooth problem, if `round` calls ``abilities.proximal_step``. "" refuses one."""
    takes_masses: ClassVar[bool] = False
    """Whether `round` stays exact with ``graph.weights = "uniform"``, where the oracle divides by `Neighborhood.masses`."""
    divides_steps: ClassVar[bool] = False
    """Whether `round` divides by the masses itself, so that the oracle must not."""
    averages_by_samples: ClassVar[bool] = False
    """Whether `round` applies the weights of ``data.weighting = "samples"`` itself, so that the oracle must not."""
    adamw_keeps_weights: ClassVar[bool] = False
    """Whether the method's own AdamW leaves those weights in effect. Otherwise they are refused."""
    asynchronous: ClassVar[bool] = False
    """Whether the method keeps its edge variables through lost messages, by `Neighborhood.unless_lost`."""
    affine_state: ClassVar[bool] = False
    """Whether any affine combination of its states is a valid state, which allows the key ``extrapolate``."""
    overlaps: ClassVar[bool] = False
    """Whether its exchange runs beside a gradient. Only then does `Neighborhood.later` defer work to the next round."""
    sequential_messages: ClassVar[int] = 1
    """The messages of a round that wait for each other. In the modelled time, each costs a latency, and one can overlap."""
    matchings: ClassVar[bool] = False
    """Whether the method uses the matchings of the graph in turn, with one partner per round. Stragglers are then refused."""
    trees: ClassVar[bool] = False
    """Whether the method needs a graph without cycles, on which `check_algorithm` then tests it."""
    relaxed: ClassVar[bool] = True
    """Whether a ``mixing_step`` above 1 or a ``relaxation`` above 1/2 over-relaxes the method."""
    published_on: ClassVar[str] = ""
    """The only topology of the method's paper, if it has one. A run on any other is a variant."""
    published_values: ClassVar[dict[str, Any]] = {}
    """The values that its paper fixes, which ``published = true`` sets. A field that a subclass declares keeps its default."""
    ignores_mixing: ClassVar[bool] = False
    """Whether `round` uses only the edges of the graph, and not the mixing weights, unless the field ``weighted`` is true."""
    divides_model: ClassVar[bool] = False
    """Whether its field ``parts`` is the number of parts of the model, of which a round sends one."""
    lacking_properties: ClassVar[dict[str, str]] = {}
    """The properties of `decentral.check_properties` that the method lacks with its defaults, each with the reason."""

    def __init_subclass__(cls, **keywords: Any) -> None:
        """Give a user's class its own name, and a built-in method the equations of its module, which `help` shows.

        The first line of the result describes the method in `decentral list`. So methods that share a module need
        docstrings of their own. The manual shows their further paragraphs below the module's equations.
        """
        super().__init_subclass__(**keywords)
        if is_built_in(cls):
            cls.__doc__ = "\n\n".join(filter(None, [cleandoc(cls.__doc__ or ""), sys.modules[cls.__module__].__doc__]))
            return
        for attribute in ("name", "label"):
            if _names_a_base(cls, attribute):
                setattr(cls, attribute, cls.__name__)

    @property
    def optimizer_rule(self) -> OptimizerRule:
        """How the method's own optimizer uses the gradients of a network. By default it takes plain gradient steps."""
        return OptimizerRule()

    def rescale(self, s: Any, ratio: float, hood: Neighborhood) -> None:
        """Adapt the state `s` to a step size that is `ratio` times the last one, beyond the `step_units`. `hood` is as in `round`."""

    def check_mixing(self, mixing: MixingMatrix) -> list[str]:
        """Return warnings, like `check`, that need the whole `mixing` matrix. By default there are none."""
        return []

    def ceilings(self, facts: Facts) -> dict[str, float]:
        """Return upper limits of keys, such as ``{"step_size": 0.5 / facts.L}``. No automatic value exceeds them."""
        return {}

    def safe_mixing_step(self, facts: Facts) -> float | None:
        """Return the ``mixing_step`` up to which over-relaxation is stable with the other values, or None if it is unknown.

        The first restart lowers a larger one to it and keeps the step size.
        """
        return None

    def dual_speed(self) -> float:
        """Return how fast the dual variable moves for its ``dual_step``, relative to its speed without compression."""
        return 1.0

    def needs_slow_reference(self, facts: Facts) -> bool:
        """Return whether a large ``reference_step`` causes an instability too slow for trials. Restarts then lower it first."""
        return False

    def check_chosen_values(self, chosen: Any, facts: Facts) -> list[str]:
        """Return warnings, like `check`, on what "auto" has made of this method. `chosen` is the result of `tuned`."""
        return []

    def overruled_keys(self, facts: Facts) -> dict[str, Overruled]:
        """Return the keys whose values cannot hold with the others. A run refuses a given one, and records what runs."""
        return {}

    def unused_keys(self) -> list[str]:
        """Return the keys that have no effect with the values of the others. A run does not show them."""
        return []

    def for_failing_edges(self, where: str, remedy: str, published: bool) -> Algorithm:
        """Return the form of the method to run if messages are lost or the graph changes, or raise ConfigError.

        Args:
            where: The circumstances for a message, such as "on an unreliable network".
            remedy: Another way out for the end of a message, or "".
            published: Whether the run has ``published = true``.
        """
        return self

    def dual_step_excess(self, facts: Facts) -> float | None:
        """Return ``dual_step`` divided by the largest that the search should try with these `facts`, or None for no limit."""
        return None

    def over_relaxed_values(self, facts: Facts, rate: float) -> dict[str, float]:
        """Return values for keys on "auto" that save rounds with local steps and nearly exact messages.

        Only a run with ``rounds = "auto"`` asks for them. By default, an open ``relaxation`` gets 0.75.

        Args:
            facts: The constants of the problem and the graph.
            rate: The share by which the error is expected to fall in a round.
        """
        if is_auto(self, "relaxation") and self.relaxed:
            return {"relaxation": OVER_RELAXATION}
        return {}

    def restart_fallback(self, facts: Facts) -> Fallback | None:
        """Return other values for keys on "auto" that one restart of an unstable run tries, or None. `facts` are as in `tuned`."""
        return None

    def tuned(self, facts: Facts) -> Algorithm:
        """Choose a value for each hyperparameter that is "auto". The step-size search starts from these values.

        By default, only the step sizes get one. A method with another number on "auto" must set it here.

        Args:
            facts: The constants of the problem and the graph.

        Returns:
            A copy of the method in which every "auto" is a number.
        """
        method: Any = self
        other_steps = kept_share(method.compressor, facts) if hasattr(method, "compressor") else 0.5
        names = [name for name in SEARCHED if is_auto(method, name)]
        values = {name: 0.3 * facts.step if name == "step_size" else other_steps for name in names}
        return replace(method, **values)  # type: ignore[no-any-return]

    def check(self, facts: Facts) -> list[str]:
        """Check the hyperparameters against the convergence theory of the method.

        Args:
            facts: The constants of the problem and the graph.

        Returns:
            A warning for each setting that the theory does not cover. By default there are none.
        """
        return []

    @abstractmethod
    def init(self, x: Agents, hood: Neighborhood, oracle: Oracle) -> Any:
        """Create the state of the method before the first round.

        If all agents start at one point and all gradients are zero, no round should change this state. In particular,
        references of the models start at `hood.starting_points(x)`.

        Args:
            x: The starting points of the local agents, shape (n, d).
            hood: The local agents, and the operations by which they communicate.
            oracle: The source of local gradients.

        Returns:
            A dataclass of arrays, whose field ``x`` holds the starting points.
        """

    @abstractmethod
    def round(self, s: Any, k: int, hood: Neighborhood, oracle: Oracle) -> Any:
        """Run one round of the method for all local agents.

        Args:
            s: The state that `init` or the previous round returned. Its arrays may be overwritten.
            k: The number of the round, counted from 0.
            hood: The neighborhood, through which all communication must go.
            oracle: The oracle, from which all gradients must come.

        Returns:
            The state after the round.
        """


def with_defaults(method: Any) -> Any:
    """Return the method. Old pickles call this for a class that did not derive from `Algorithm`."""
    return method


def require_algorithm(method: Any) -> None:
    """Raise ConfigError unless this is a subclass of `Algorithm`, or an instance of one."""
    kind = method if isinstance(method, type) else type(method)
    if Algorithm not in kind.__mro__:
        raise ConfigError(f"{kind.__name__} does not derive from decentral.algorithms.Algorithm")


def compressor_of(method: Any) -> Compressor:
    """The compressor of a method, or `PLAIN` if it has no such field."""
    compressor = getattr(method, "compressor", None)
    return PLAIN if compressor is None else compressor


def local_steps_of(method: Any) -> int:
    """The local steps per round of a method, or 1 if it has no such field."""
    return getattr(method, "local_steps", 1)


def freedoms(method: Any) -> set[str]:
    """Return which of "local steps", "momentum", "over-relaxation" and "a longer dual step" a method uses.

    A comparison is uneven if its methods differ in these. They are recognized by the names of fields, and a field that
    is still "auto" does not count. Over-relaxation is a ``mixing_step`` above 1 or a ``relaxation`` above 1/2, unless
    the method has the attribute ``relaxed = False``.
    """

    def number(name: str, default: float) -> float:
        value = getattr(method, name, default)
        return value if isinstance(value, int | float) else default

    over_relaxed = any(number(name, most) > most for name, most in UNRELAXED.items())
    used = {
        "local steps": number("local_steps", 1) > 1 or number("probability", 1) < 1,
        "momentum": any(number(name, 0) > 0 for name in ("momentum", "mixing_momentum", "outer_momentum", "beta1")),
        "over-relaxation": over_relaxed and getattr(method, "relaxed", True),
        "a longer dual step": getattr(type(method), "dual_step", None) == 1 and number("dual_step", 1) > 1,
    }
    return {name for name, uses in used.items() if uses}


def departures(method: Any, *names: str) -> str:
    """Describe the named fields that differ from the usual published values, as in "5 local steps, momentum 0.7".

    Those values are one local step, no momentum, relaxation 1/2, dual_step 1 and mixing_step ≤ 1. A field that is "auto" is skipped.
    """
    texts = {
        "local_steps": lambda value: f"{value} local steps" if value > 1 else "",
        "momentum": lambda value: f"momentum {value:g}" if value > 0 else "",
        "relaxation": lambda value: f"relaxation {value:.3g}" if value != 0.5 else "",
        "dual_step": lambda value: f"dual step {value:.3g}" if value != 1 else "",
        "mixing_step": lambda value: "over-relaxed" if value > 1 else "",
    }
    parts = [texts[name](getattr(method, name)) for name in names if not is_auto(method, name)]
    return ", ".join(filter(None, parts))


def departure_in(*names: str) -> Any:
    """Return a property for `Algorithm.departure`, which has the `departures` of the named fields."""
    return property(lambda method: departures(method, *names))


def with_formulas(method: Any, facts: Facts) -> Any:
    """Return the result of the method's `tuned`. Raise ConfigError if a number is still "auto", or is out of its range."""
    ranges = open_ranges(method)
    tuned = method.tuned(facts)
    require_algorithm(tuned)
    for field in fields(tuned):
        if is_auto(tuned, field.name) and _is_number(field.type):
            raise ConfigError(
                f'algorithm.{field.name} is "auto", but no formula of {type(method).__name__} sets it: '
                "give it a number, or set it in the method tuned(self, facts). A key in search_ranges starts from there"
            )
    for name, (low, high) in ranges.items():
        if not low <= getattr(tuned, name) <= high:
            raise ConfigError(
                f"{type(method).__name__}.tuned sets {name} = {getattr(tuned, name):g}: "
                f"give a value from {low:g} to {high:g}, or widen its entry of search_ranges"
            )
    return tuned


def open_ranges(method: Any) -> dict[str, SearchRange]:
    """Return the `Algorithm.search_ranges` of the fields that are "auto". Raise ConfigError for a wrong entry."""
    declared = getattr(method, "search_ranges", {})
    owner = type(method).__name__
    if not isinstance(declared, Mapping):
        raise ConfigError(f'{owner}.search_ranges = {declared!r}: give a dictionary, such as {{"beta": (0, 0.99)}}')
    ranges = {}
    for name, ends in declared.items():
        if name in SEARCHED:
            raise ConfigError(f'{owner}.search_ranges has "{name}", which is always searched: limit it in ceilings')
        numbers = [field.name for field in fields(method) if field.type in (Number, float, "Number", "float")]
        if name not in numbers:
            raise ConfigError(unknown(f"field of the type Number in {owner}.search_ranges", name, numbers))
        ranges[name] = parsed_range(owner, name, ends)
    return {name: ends for name, ends in ranges.items() if is_auto(method, name)}


def searched_keys(method: Any) -> tuple[str, ...]:
    """Return the fields on "auto" that the search may move, the step sizes first."""
    return (*(name for name in SEARCHED if is_auto(method, name)), *open_ranges(method))


def _is_number(annotation: Any) -> bool:
    """An annotation is text in a module that postpones them."""
    return annotation in (Number, Count, float, int, "Number", "Count", "float", "int")


def is_auto(method: Any, name: str) -> bool:
    """Whether the method has this field and its value is "auto"."""
    return getattr(method, name, None) == "auto"


def whose_step_sizes(table: Mapping[str, Any], method: Any) -> str:
    """Say who chose the step sizes of the table [algorithm]. `method` has the defaults, and is None if they are unknown."""
    kind = method
    if not isinstance(method, type):
        kind = type(method)
    names = [name for name in ("step_size", "mixing_step", "dual_step", "reference_step") if name in table]
    given = [name for name in names if table[name] not in ("auto", getattr(kind, name, "auto"))]
    has_auto = any(table[name] == "auto" for name in names)
    if given and has_auto:
        return f"the given {' and '.join(given)} and automatic values otherwise"
    if has_auto:
        return "automatic step sizes"
    if names and not given:
        return "default step sizes"
    return "the given step sizes"


def auto(value: float, default: float) -> float:
    """The value, or the default where it is "auto"."""
    return default if value == "auto" else value  # type: ignore[comparison-overlap]


def scaled(factor: float, t: Agents) -> Agents:
    """factor · t, without a pass over t if the factor is 1."""
    return t if factor == 1 else factor * t


def open_choices(method: Any) -> dict[str, Any]:
    """The fields among the `auto_choices` of a method that are "auto", with their defaults. A search range takes precedence."""
    names = [name for name in method.auto_choices if name not in open_ranges(method)]
    return {name: getattr(type(method), name) for name in names if is_auto(method, name)}


def begin(method: Any, s: Any, k: int, hood: Neighborhood, oracle: Oracle, who: Array | None = None) -> Any:
    """Select the clients of round k of a federated method. The other agents compute and send nothing in that round.

    ``method.clients`` agents (0 means all) are drawn at random, unless `who`, a boolean mask of shape (N,), gives them.
    `s` is the method's state, whose `memory` and `x` are passed to `oracle.begin`.

    Returns:
        An index of the local rows that take part. Pass only these rows to the oracle and to `hood.mean`.
    """
    agents = hood.graph.n_agents
    if who is None and 0 < method.clients < agents:
        who = some_of(agents, method.clients, hood.seed, k)
    hood.take_part(who)
    oracle.begin(s.memory, s.x, k, None if who is None else who[hood.agents])
    return slice(None) if who is None else np.flatnonzero(who[hood.agents])


def first_references(method: Any, x: Agents, hood: Neighborhood) -> Known:
    """Return `hood.starting_points(x)`, or zeros if the method's field ``zero_references`` asks for its paper's start."""
    if method.zero_references:
        return hood.zeros_known(x)
    return hood.starting_points(x)


def scale_at(method: Any, k: int, dtype: Any) -> float:
    """Return scale · scale_decayᵏ, the scale of an absolute quantizer in round k. It is kept from underflowing to zero."""
    return max(float(method.scale * method.scale_decay**k), float(np.finfo(dtype).tiny))
