"""Random training scripts for `decentral.torch.join`, as data. `script_runner.py` executes them."""

import random
from dataclasses import dataclass, replace
from enum import Enum

from decentral.torch.loop.ranks.membership import SHORT_GAP

ALGORITHMS = ["pairs", "pairs", "primal-dual", "lt-admm-cc", "lt-admm-cc", "lead"]
WITH_DELAY = ["pairs", "primal-dual", "lt-admm-cc"]
"""The algorithms that have the key `delay`."""


class Named(Enum):
    def __repr__(self) -> str:
        return f"{type(self).__name__}.{self.name}"


class Second(Named):
    """The parameters of a second optimizer."""

    NONE = "none"
    DISJOINT = "disjoint"
    SHARED = "shared"


class Fault(Named):
    """What happens to a save on one rank. An interrupted save leaves its files behind."""

    NONE = "none"
    FAILS = "fails"
    INTERRUPTED = "interrupted"


class Way(Named):
    """How a script writes weights. torch.distributed.checkpoint writes in place, and then calls `load_state_dict`."""

    DATA = "through .data"
    IN_PLACE = "in place"
    STATE_DICT = "load_state_dict"
    BOTH = "in place, and then load_state_dict"


class Change(Named):
    ONE_ENTRY = "one entry"
    ROWS = "some rows are rescaled"
    PRUNE = "every third entry becomes zero"
    NOISE = "each rank adds its own noise to a bias"
    ROUND = "all weights are rounded to half precision"


@dataclass(frozen=True)
class Setup:
    """The model, its optimizers, and the arguments of `join`."""

    algorithm: str
    graph: str = "path"
    optimizer: str = "Adam"
    second: Second = Second.NONE
    second_steps_first: bool = False
    one_backward: bool = True
    every: int = 1
    delay: bool | int = False
    overlap: bool = False
    double: bool = True
    parts: int = 0
    exchange: str = ""
    outer_momentum: float = 0.0
    compressor: str = ""
    masked: bool = False

    @property
    def clips(self) -> bool:
        """Clipping then has a state, and waits for nobody."""
        return bool(self.parts and self.delay)

    @property
    def compresses_mean(self) -> bool:
        return bool(self.exchange and self.compressor)


@dataclass(frozen=True)
class Train:
    """So many iterations on each rank. Those that a rank lacks are skipped steps, or before a collective call, an early end."""

    iterations: tuple[int, ...]


@dataclass(frozen=True)
class Mix:
    """Exchanges with the learning rate 0 on all ranks."""


@dataclass(frozen=True)
class Evaluate:
    """A forward pass, perhaps with other weights swapped in."""

    swapped: bool = False


@dataclass(frozen=True)
class Average:
    """`peers.average()` and `peers.averaged()`, perhaps with other weights swapped in."""

    swapped: bool = False


@dataclass(frozen=True)
class Edit:
    change: Change
    way: Way


@dataclass(frozen=True)
class RollBack:
    """Steps with a far too large learning rate, which all ranks then undo."""

    way: Way
    loads_optimizers: bool = True


@dataclass(frozen=True)
class BadBatch:
    """One loss of a rank is multiplied by `float(factor)`. The loop skips its steps while the norm is large."""

    rank: int
    factor: str


@dataclass(frozen=True)
class Meet:
    """`peers.mean()`, which leaves the exchange under way as it is."""


@dataclass(frozen=True)
class Inspect:
    """`peers.state_dict()`, which completes the exchange under way."""


@dataclass(frozen=True)
class Thaw:
    """The first layer becomes trainable."""


@dataclass(frozen=True)
class LoadWeights:
    """`model.load_state_dict()` of the same weights on all ranks."""


@dataclass(frozen=True)
class Snapshot:
    """The states of the peers, the model and the optimizers are kept in memory."""


@dataclass(frozen=True)
class Rewind:
    """The last snapshot is loaded into the same objects."""


@dataclass(frozen=True)
class Save:
    """`peers.save()`, with the `done` of each rank."""

    done: tuple[int, ...]
    fault: Fault = Fault.NONE
    faulty_rank: int = 0


@dataclass(frozen=True)
class Resume:
    """`peers.resume()` into new objects."""


Action = Train | Mix | Evaluate | Average | Meet | Inspect | Thaw | LoadWeights | Snapshot | Rewind | Save | Resume
Action |= Edit | RollBack | BadBatch


@dataclass(frozen=True)
class Script:
    setup: Setup
    actions: list[Action]

    def __str__(self) -> str:
        """Return Python code for a directed test."""
        lines = "".join(f"    {action},\n" for action in self.actions)
        return f"Script({self.setup}, [\n{lines}])"


def draw(seed: int, ranks: int) -> Script:
    """Return the script of a seed. An odd one has parts, a delay and two bits, on a graph or with a common model."""
    rng = random.Random(seed)
    setup = _draw_setup(rng, rng.choice(ALGORITHMS))
    if seed % 2:
        setup = _draw_setup(rng, "lt-admm-cc")
        setup = replace(setup, parts=2, delay=rng.randint(1, 2), compressor="eden:2", masked=rng.random() < 0.7)
    actions: list[Action] = []
    for _ in range(rng.randint(4, 9)):
        if rng.random() < 0.6:
            actions.append(_draw_training(rng, ranks, setup.every))
        if rng.random() < 0.35:
            actions += _draw_surprise(rng, ranks, setup)
        else:
            actions += _draw_calls(rng, ranks, actions)
    actions.append(Train((2 * setup.every,) * ranks))
    return Script(setup, actions)


def draw_harmless(seed: int, ranks: int) -> tuple[Script, Script]:
    """Return a script that rounds its weights at intervals, and the same one without that. They must train alike."""
    rng = random.Random(seed)
    setup = draw(seed, ranks).setup
    period = Train((rng.randint(14, 20),) * ranks)
    edit = Edit(Change.ROUND, rng.choice([Way.DATA, Way.IN_PLACE]))
    end = Train((6,) * ranks)
    return Script(setup, [period, edit, period, edit, end]), Script(setup, [period, period, end])


def _draw_setup(rng: random.Random, algorithm: str) -> Setup:
    setup = Setup(
        algorithm=algorithm,
        graph=rng.choice(["path", "ring"]),
        optimizer=rng.choice(["Adam", "SGD"]),
        second=rng.choice([Second.NONE, *Second]),
        second_steps_first=rng.random() < 0.5,
        one_backward=rng.random() < 0.5,
        every=rng.choice([1, 1, 2, 3]),
        delay=algorithm in WITH_DELAY and rng.random() < 0.5,
        overlap=rng.random() < 0.5,
        double=rng.random() < 0.7,
    )
    if algorithm == "lt-admm-cc":  # Only this method has parts, and corrects any optimizer.
        setup = replace(setup, parts=rng.choice([0, 1, 2]), optimizer=rng.choice(["Adam", "SGD", "RMSprop"]))
        if setup.delay:
            setup = replace(setup, delay=rng.randint(1, max(setup.parts, 1)))
        if rng.random() < 0.5:
            return replace(setup, exchange="mean", graph="complete", outer_momentum=rng.choice([0, 0.3]))
    return setup


def _draw_training(rng: random.Random, ranks: int, every: int) -> Train:
    long_gap = SHORT_GAP + (ranks + 2) * every  # the diameter is below the number of ranks
    gap = rng.choice([0, 0, 1, 2, 5, rng.randint(SHORT_GAP - 1, long_gap), long_gap])
    common = rng.randint(0 if gap else 1, 3)
    longer = rng.sample(range(ranks), rng.randint(1, ranks - 1))
    return Train(tuple(common + gap if rank in longer else common for rank in range(ranks)))


def _draw_surprise(rng: random.Random, ranks: int, setup: Setup) -> list[Action]:
    way = rng.choice(list(Way))
    choices: list[Action] = [*(Edit(change, way) for change in Change), RollBack(way, rng.random() < 0.5)]
    if setup.clips:
        choices += [BadBatch(rng.randrange(ranks), factor) for factor in ("nan", "1e8")]
    actions = [Meet(), Train((rng.randint(1, 4),) * ranks), rng.choice(choices)]
    if rng.random() < 0.4:
        actions.append(Train((rng.randint(1, 3),) * ranks))
    return [*actions, Average()]


def _draw_calls(rng: random.Random, ranks: int, earlier: list[Action]) -> list[Action]:
    done = tuple(rng.randint(0, 2) for _ in range(ranks))
    save = Save(done if rng.random() < 0.3 else (done[0],) * ranks)
    failed_save = Save(save.done, rng.choice([Fault.FAILS, Fault.INTERRUPTED]), rng.randrange(ranks))
    swapped = rng.random() < 0.6
    load: list[Action] = [LoadWeights()]
    if any(isinstance(action, Train) and 0 in action.iterations for action in earlier):
        load.insert(0, Meet())  # a load that precedes the first step on some ranks only is refused
    choices: list[list[Action]] = [
        [Mix()],
        [Evaluate(swapped)],
        [Average(swapped)],
        [Inspect()],
        [Thaw()],
        load,
        [Snapshot()],
        [save],
        [save, Resume()],
        [failed_save],
    ]
    if any(_is_successful_save(action) for action in earlier):
        choices += [[Resume()], [failed_save, Resume()]]
    if Snapshot() in earlier:
        choices += [[Rewind()], [Rewind()]]
    return rng.choice(choices)


def _is_successful_save(action: Action) -> bool:
    return isinstance(action, Save) and action.fault is Fault.NONE


def uninterrupted(script: Script) -> Script | None:
    """Return a script that must give the same bits, without overlap, saves, resumes, and the work that these discard.

    There is none if weights are loaded between a resume and the next step, which starts the method again.
    """
    history = _history(script.actions)
    if _follows(history, [LoadWeights()], (Resume, Rewind)):
        return None
    saves = (Save, Snapshot, Inspect)
    # With delay, a save completes the exchange for the weights of that moment, so it matters if the script writes others.
    writes = [LoadWeights(), Average(swapped=True), *(action for action in history if isinstance(action, Edit))]
    keeps_saves = script.setup.delay and (_follows(history, writes, saves) or _follows(history[::-1], writes, saves))
    actions: list[Action] = []
    for action in history:
        if isinstance(action, saves):
            actions.append(Inspect() if keeps_saves else Meet())
        elif not isinstance(action, Resume | Rewind):
            actions.append(action)
    return Script(replace(script.setup, overlap=False), actions)


def _history(actions: list[Action]) -> list[Action]:
    """Return the actions that lead to the final state."""
    history: list[Action] = []
    saved: list[Action] = []
    snapshot: list[Action] = []
    for action in actions:
        if isinstance(action, Resume):
            history = saved
        elif isinstance(action, Rewind):
            history = snapshot
        history = [*history, action]
        if _is_successful_save(action):
            saved = history
        elif isinstance(action, Snapshot):
            snapshot = history
    return history


def _follows(actions: list[Action], wanted: list[Action], kinds: tuple[type, ...]) -> bool:
    """Whether a wanted action follows one of these kinds, before every rank has made a step."""
    recent = False
    for action in actions:
        if isinstance(action, kinds):
            recent = True
        elif isinstance(action, Mix) or (isinstance(action, Train) and min(action.iterations) > 0):
            recent = False
        elif action in wanted and recent:
            return True
    return False
