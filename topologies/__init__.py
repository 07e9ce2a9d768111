"""Graph families, by name.

    build("torus", agents=16)                              # the most square one: 4 x 4
    build("erdos-renyi", agents=20, seed=1, p=0.3)
    build("erdos-renyi:20,p=0.3,seed=1")                   # the same graph, as one string
    build("file:karate.edges")                             # edge list, matrix, GraphML, GML, JSON and others
    build("network.gml,component=largest")
    build("networkx.circulant_graph", agents=12, offsets=[1, 5])
    build("my_graphs.py:wheel", agents=12)                 # a user-defined function or graph
    build("base-2:25")                                     # edges that change from round to round
    build("torus:4x4,active=0.3")                          # each edge takes part in a round with probability 0.3

A family is a function that takes the number of agents, keyword parameters and, if it is random, a seed. It returns a
networkx.Graph with nodes 0 … N−1. To add one, write the function and enter it in `FAMILIES`. The deterministic
families (`fixed`) are built without NetworkX. Those in `CHANGING` are time-varying: their edges depend on the round.
"""

import inspect
import math
import re
from annotationlib import Format
from collections.abc import Callable
from contextlib import suppress
from copy import copy, deepcopy
from functools import cache, partial
from typing import Any

from decentral.errors import MAX_DIGITS, ConfigError, GraphError, integer_of, nearest, unknown
from decentral.graph import Graph
from decentral.registry import is_trusted, objects, own_files, own_module
from decentral.registry.seeding import call_seeded

from . import changing, columns, fixed, from_file, links, matrices, randomized, rounds

weights_for = matrices.weights_for
ENTRIES = links.ENTRIES
CLEAR_ENDS = columns.CLEAR_ENDS
named_ends = columns.named_ends
IGNORED_WEIGHTS = rounds.IGNORED_WEIGHTS

FAMILIES: dict[str, Callable[..., Any]] = {
    "ring": fixed.ring,
    "path": fixed.path,
    "complete": fixed.complete,
    "star": fixed.star,
    "grid": fixed.grid,
    "torus": fixed.torus,
    "hypercube": fixed.hypercube,
    "exponential": fixed.exponential,
    "tree": fixed.tree,
    "barbell": fixed.barbell,
    "lollipop": fixed.lollipop,
    "margulis": fixed.margulis,
    "chordal-cycle": fixed.chordal_cycle,
    "regular": randomized.regular,
    "erdos-renyi": randomized.erdos_renyi,
    "watts-strogatz": randomized.watts_strogatz,
    "barabasi-albert": randomized.barabasi_albert,
    "geometric": randomized.geometric,
}
CHANGING: dict[str, Callable[..., Graph]] = {
    "one-peer-exponential": changing.one_peer_exponential,
    "one-peer": changing.one_peer,
    "base-2": changing.base_2,
    "base-3": changing.base_3,
    "base-5": changing.base_5,
    "matchings": changing.matchings,
}


def base_of(name: str) -> int | None:
    """Return b if the name is "base-b" for a whole number b ≥ 2, and otherwise None."""
    if match := re.fullmatch(r"base-([2-9]|[1-9][0-9]{1,8})", name):
        return int(match[1])
    return None


def family_of(name: str) -> Callable[..., Any] | None:
    """Return the function of a built-in family, or None if there is no such family."""
    if (base := base_of(name)) and name not in CHANGING:
        return changing.base_family(base)
    return FAMILIES.get(name) or CHANGING.get(name)


@cache
def takes_seed(spec: str) -> bool:
    """Return whether the specification names a built-in family that draws its edges."""
    family = family_of(parse(spec)[0])
    return family is not None and "seed" in inspect.signature(family, annotation_format=Format.FORWARDREF).parameters


def build(name: str, agents: int | None = None, seed: int = 0, /, **params: Any) -> Graph:
    """Build a graph from a family, a file or a function.

    Args:
        name: A name or a whole specification, such as "erdos-renyi:20,p=0.3". See `parse`.
        agents: The number of agents. It may also be given as a keyword, which takes precedence.
        seed: The seed for families and functions that take one. It may also be given as a keyword.
        **params: The parameters of the family, file or function. In addition, ``active`` is the probability with
            which each edge is active in a round.

    Returns:
        The graph, named after its specification.

    Raises:
        GraphError: The name or a parameter is unknown, or a size or value is impossible. Also if the graph has the
            wrong number of agents, is directed, is not simple or is not connected, or if its file leaves a doubt.
    """
    graph = build_despite_doubt(name, agents, seed, **params)
    if graph.doubt:
        raise GraphError(graph.doubt)
    return graph


def build_despite_doubt(name: str, agents: int | None = None, seed: int = 0, /, **params: Any) -> Graph:
    """Like `build`, but accept a `Graph.doubt`, as earlier releases did. This serves to find and continue their runs."""
    refuse_unknown(name)
    name, spec_agents, spec_params = parse(name)
    agents, seed = params.pop("agents", agents), params.pop("seed", seed)
    if name.startswith("file:"):
        name, spec_params = file_params(name)
    if agents is not None and spec_agents not in (None, agents):
        raise GraphError(
            f"{name}:{spec_agents} specifies {spec_agents} agents, but agents = {agents}; leave one of them out"
        )
    if spec_agents is not None:
        agents = spec_agents
    params = spec_params | params
    seed = params.pop("seed", seed)
    if agents is None and {"rows", "cols"} <= params.keys():
        agents = fixed.whole(name, "rows", params["rows"], 1) * fixed.whole(name, "cols", params["cols"], 1)
    if agents is not None:
        fixed.whole(name, "agents", agents, 1)
    fixed.whole(name, "seed", seed, 0)
    active = params.pop("active", None)
    if name.startswith("file:"):
        graph, label = from_file.read(name.removeprefix("file:"), **params), name
    elif family := family_of(name):
        if agents is None:
            raise GraphError(
                f'topology "{name}" needs a number of agents. Set graph.topology = "{name}:16", or graph.agents = 16'
            )
        graph, label = _call(getattr(family, "graph", family), name, agents, seed, params)
    else:
        with own_files.running(name):
            graph, label = call_seeded(seed, lambda: _call(_function(name), objects.shown(name), agents, seed, params))
    if isinstance(graph, Graph):
        built = graph
        built.name = label
    else:
        built = Graph.from_networkx(
            graph, label, order="text"
        )  # Stored runs rebuild the graph, and rely on this order.
    if agents is not None and built.n_agents != agents:
        raise GraphError(
            built.doubt
            or f'topology "{name}" has {built.n_agents} agents, not {agents}; '
            f"set agents = {built.n_agents}, or leave it out"
        )
    return built if active is None else changing.activated(built, active, seed)


def refuse_unknown(spec: str) -> None:
    """Raise GraphError if `spec` names neither a family, nor a file, nor a function."""
    name, _, _ = parse(spec)
    if not family_of(name) and "." not in name and ":" not in name.lstrip(":"):
        see = 'decentral list topologies; also "base-B" for any B from 2, "file:PATH" and "package.module:function"'
        raise GraphError(unknown("topology", name, FAMILIES | CHANGING, see))


def size(name: str, agents: int | None = None, params: dict[str, Any] | None = None) -> tuple[int, float] | None:
    """Estimate the numbers of agents and arcs of a family without building it. Return None if they cannot be known in advance."""
    name, spec_agents, spec_params = parse(name)
    n = agents or spec_agents
    given = spec_params | (params or {})
    rows, cols = given.get("rows"), given.get("cols")
    if not n and isinstance(rows, int) and isinstance(cols, int):
        n = rows * cols
    if not family_of(name) or not n:
        return None
    if n >= 10**MAX_DIGITS:
        raise GraphError(f'topology "{name}": the number of agents has more than {MAX_DIGITS} digits')
    with suppress(ArithmeticError, TypeError, ValueError):  # `build` says what is wrong with the parameters
        clique = given.get("clique", n // 2)
        degree = {
            "complete": n, "barbell": 2 * clique**2 / n, "lollipop": clique**2 / n, "hypercube": math.log2(n), "margulis": 8,
            "exponential": 2 * math.log2(n), "regular": given.get("degree", 4), "watts-strogatz": given.get("neighbors", 4),
            "barabasi-albert": 2 * given.get("attach", 2), "erdos-renyi": n * given.get("p", 2 * math.log(n) / n),
            "geometric": n * math.pi * given["radius"] ** 2 if "radius" in given else 2 * math.log(n),
            "matchings": n, "one-peer": math.ceil(math.log2(n)), "one-peer-exponential": math.log2(n),
        }.get(name, 4)  # fmt: skip
        if base := base_of(name):
            degree = 2 * (base - 1) * math.log2(n)
        return n, float(n * min(n, degree))
    return None


def parse(spec: str) -> tuple[str, int | None, dict[str, Any]]:
    """Split the specification of a graph into its parts.

    Args:
        spec: A string such as "name", "name:16", "torus:4x4", "name:20,p=0.3,seed=1" or "name,p=0.3". The name is a family,
            "package.module:function", "file.py:function" or "networkx.generator". "file:PATH" is not split, and
            "file:" may be omitted if the path has the extension of a graph file.

    Returns:
        The name, the number of agents or None, and the parameters.

    Raises:
        GraphError: The text after the name has none of these forms.
    """
    if spec.startswith("file:") or from_file.is_graph_file(file_params(spec)[0]):
        return f"file:{spec.removeprefix('file:')}", None, {}
    name, *rest = spec.split(":")
    if not rest and "," in name:
        name, *rest = name.split(",", 1)
    if rest and name not in FAMILIES and rest[0].isidentifier():
        name = f"{name}:{rest.pop(0)}"
    what = f'topology "{name}"'
    agents: int | None = None
    params: dict[str, Any] = {}
    for item in ":".join(rest).split(",") if rest else []:
        key, equals, value = (part.strip() for part in item.partition("="))
        rows, _, cols = key.partition("x")
        if equals and key.isidentifier():
            params[key] = parameter_value(value)
        elif not equals and key.isdecimal() and agents is None:
            agents = integer_of(key, what, GraphError)
        elif not equals and rows.isdecimal() and cols.isdecimal() and agents is None:
            params["rows"] = integer_of(rows, what, GraphError)
            params["cols"] = integer_of(cols, what, GraphError)
            agents = params["rows"] * params["cols"]
        else:
            raise GraphError(
                f'cannot read "{item}" in topology "{spec}"; allowed after the name: a number of agents, '
                "rows and columns, and parameters, as in ring:16, torus:4x4, erdos-renyi:20,p=0.3,seed=1"
            )
    return name, agents, params


def file_params(spec: str) -> tuple[str, dict[str, Any]]:
    """Split a specification such as "network.gml,component=largest" into the path and the parameters."""
    params: dict[str, Any] = {}
    while (last := re.fullmatch(r"(.+),\s*(\w+)=([\w.-]+)", spec)) and not from_file.is_graph_file(spec):
        spec, params[last[2]] = last[1], parameter_value(last[3])
    return spec, params


def parameter_value(text: str) -> Any:
    for kind in (int, float):
        try:
            return kind(text)
        except ValueError:
            pass
    return {"true": True, "false": False}.get(text, text)


def _function(name: str) -> Callable[..., Any]:
    """Return the function that "package.module:function", "package.module.function" or "file.py:function" names.

    If the name refers to a graph, return a function without parameters that returns it.
    """
    if "/" in name and ":" not in name and ".py" not in name:
        from_file.refuse_misspelled(name)
        raise GraphError(f'there is no graph file "{name}"')
    module, _, attribute = name.rpartition(":" if ":" in name else ".")
    if ":" not in name and not is_trusted(module, known="networkx"):
        from_file.refuse_misspelled(name)
    try:
        found = own_module(module, f'topology "{name}"', known="networkx")
    except ConfigError as error:
        raise GraphError(f"{error}{nearest(module, FAMILIES)}") from None
    function = getattr(found, attribute, None)
    if isinstance(function, Graph):
        return lambda: copy(function)  # `build` renames it
    if not callable(function):
        import networkx as nx

        if isinstance(function, nx.Graph):
            return lambda: function
        if function is not None:
            kind = type(function).__name__
            raise GraphError(
                f'topology "{name}" is of type {kind}; give a NetworkX graph, or a function that returns one'
            )
        raise GraphError(f'topology "{name}": {module} has no function "{attribute}"{nearest(attribute, dir(found))}')
    if module.partition(".")[0] == "networkx" and not str(function.__module__).startswith("networkx.generators"):
        raise GraphError(f'topology "{name}": a configuration may call only the graph generators of NetworkX')
    return function  # type: ignore[no-any-return]


def _call(
    function: Callable[..., Any], name: str, agents: int | None, seed: int, params: dict[str, Any]
) -> tuple[Any, str]:
    """Call a graph function, with `agents` and `seed` if they are unbound. Return its result and the full specification."""
    # networkx wraps its functions and adds parameters for its backends
    original = getattr(function, "orig_func", function)
    accepted = inspect.signature(original, annotation_format=Format.FORWARDREF).parameters
    takes_any_keyword = any(p.kind is p.VAR_KEYWORD for p in accepted.values())
    own = [key for key in accepted if key not in ("agents", "seed", "create_using")]
    for key in params:
        if key not in accepted and not takes_any_keyword:
            takes = f"it takes {', '.join(own) or 'none'}{nearest(key, own)}"
            raise GraphError(f'unknown parameter "{key}" of topology "{name}"; {takes}')
    values = dict(params)
    open_keys = accepted.keys() - params.keys()
    if isinstance(function, partial):
        open_keys -= function.keywords.keys()
    size = next((key for key in ("agents", "n") if key in open_keys), None)
    if size and agents is not None:
        values[size] = agents
    if "seed" in open_keys:
        values["seed"] = seed
    for key, parameter in accepted.items():
        variadic = parameter.kind in (parameter.VAR_KEYWORD, parameter.VAR_POSITIONAL)
        if parameter.default is parameter.empty and not variadic and key not in values:
            raise GraphError(f'topology "{name}" needs its parameter "{key}"; set {key} = … in graph.params')
    shown = [f"{key}={value}" for key, value in values.items() if key != size]
    if agents is not None:
        shown.insert(0, str(agents))
    try:
        graph = function(**deepcopy(values))
    except GraphError:
        raise
    except Exception as error:  # a user-defined function may raise anything
        raise GraphError(f'topology "{name}" failed: {type(error).__name__}: {error}') from error
    return graph, f"{name}:{','.join(shown)}" if shown else name
