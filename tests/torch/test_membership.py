"""Seeded schedules of delays, hangs, deaths and returns, run on the real membership protocol in simulated time.

`Simulation(draw_schedule(seed)).run()` repeats a schedule exactly. DECENTRAL_SCHEDULES sets the number of schedules.
"""

import math
import os
import random
from collections import Counter, defaultdict
from dataclasses import dataclass, field, replace
from itertools import groupby

import pytest

pytest.importorskip("torch", reason="PyTorch is not installed")

from decentral.neighborhood.ranks import Ranks
from decentral.torch.loop.pairs import catch_up
from decentral.torch.loop.pairs.elastic import ElasticMembership
from decentral.torch.loop.pairs.matchmaking import ElasticLink
from decentral.torch.loop.peers import Peers
from decentral.torch.loop.ranks.calls import Calls
from decentral.torch.loop.ranks.job import Job, empty_message
from decentral.torch.loop.ranks.link import Link
from decentral.torch.loop.ranks.roster import AWAY, LOST, RESTING, Roster, Wait
from tests.torch.simulated_network import Fault, Network
from tests.torch.simulated_training import QuickPartners, SimulatedTraining, times_true

SCHEDULES = int(os.environ.get("DECENTRAL_SCHEDULES", "100"))
TIMEOUT = 4.0
STEP_TIME = 0.1
TIME_LIMIT = 300.0


@dataclass(frozen=True)
class Schedule:
    """A script, and what befalls its ranks. The script averages the models after each of its `epochs`.

    Attributes:
        batches: Each rank's steps per epoch in a plain loop. If it is empty, all make `steps` in `Peers.range`.
        slowness: The factor on the step time of each slow rank.
    """

    seed: int
    ranks: int
    topology: str = "ring"
    latency: float = 0.002
    timeout: float = TIMEOUT
    patience: float = 0.0
    delay: bool = False
    clips: bool = False
    every: int = 1
    models: int = 1
    epochs: int = 3
    steps: int = 10
    batches: tuple = ()
    slowness: dict = field(default_factory=dict)
    faults: tuple = ()


def draw_fault(draw, name, ranks, steps):
    fault = Fault(name, draw.randrange(steps), operations=draw.randrange(draw.choice([10, 12 * ranks])))
    kind = draw.choice(["dies", "hangs", "pauses", "wakes near the timeout", "wakes", "wakes"])
    timeouts = {
        "pauses": draw.uniform(0.0, 0.9),
        "wakes near the timeout": draw.uniform(1.0, 1.15),
        "wakes": draw.uniform(1.15, 2.0),
    }
    return replace(fault, dies=kind == "dies", seconds=TIMEOUT * timeouts.get(kind, math.inf))


def draw_schedule(seed):
    draw = random.Random(seed)
    ranks = draw.choice([2, 3, 3, 4, 4, 5, 6])
    steps = draw.choice([2, 5, 10, 10, 45])
    if seed % 25 == 24:  # Large jobs are rare, because a call costs ranks² messages.
        ranks = 32 if seed % 100 == 99 else draw.randint(7, 20)
        steps = 8
    epochs = 2 if steps > 10 or ranks > 6 else 4
    victims = draw.choices(range(ranks), k=draw.randint(0, 4))
    batches = tuple(draw.choice([steps, draw.randint(1, steps)]) for _ in range(ranks))
    return Schedule(
        seed,
        ranks,
        topology=draw.choice(["ring", "star", "complete", "one-peer"]),
        latency=draw.choice([0.001, 0.005, 0.03]),
        patience=draw.choice([1.01, 1.5, 4.0]) if seed % 3 == 1 else 0.0,
        delay=seed % 3 == 2,
        clips=seed % 3 != 1 and seed % 5 == 0,
        every=draw.choice([1, 1, 3]),
        models=draw.choice([1, 1, 1, 2]),
        epochs=epochs,
        steps=steps,
        batches=draw.choice([(), (), batches]),
        slowness={name: draw.uniform(1, 6) for name in range(ranks) if draw.random() < 0.2},
        faults=tuple(draw_fault(draw, name, ranks, epochs * steps) for name in victims),
    )


@dataclass(frozen=True)
class Mean:
    """The ranks that attended a call of `average`, those whose models counted, and the stale ones among these."""

    attended: tuple
    counted: tuple
    stale: tuple
    missed: bool
    own_losses: int = field(compare=False)


class Simulation:
    def __init__(self, schedule):
        self.schedule = schedule
        self.network = Network(schedule.ranks, schedule.seed, schedule.latency)
        self.trainings = []
        self.means = defaultdict(dict)  # by epoch, then by rank
        self.finished = {}
        self._faults = list(schedule.faults)

    def run(self):
        try:
            stuck = self.network.run(self._script, TIME_LIMIT)
            assert not stuck, f"deadlock of ranks {stuck}"
            self._check_losses()
            self._check_exchanges()
            self._check_means()
        except Exception as error:
            raise AssertionError(f"{error!r} in {self.schedule}") from error
        finally:
            self.network.close()
        return self

    # --- the script of a rank ---

    def _join(self, process):
        ranks = Ranks()
        ranks.rank = process.name
        ranks.names = process.names
        ranks.size = len(process.names)
        job = Job(ranks)
        job.calls = Calls(Roster(process, job.poll, timer=process, watchdog=process), ranks)
        return [SimulatedTraining(job, self.schedule) for _ in range(self.schedule.models)]

    def _script(self, process):
        schedule = self.schedule
        trainings = self._join(process)
        self.trainings += trainings
        if schedule.batches:
            for epoch in range(schedule.epochs):
                for batch in range(schedule.batches[process.name]):
                    self._step(process, trainings, epoch * schedule.steps + batch)
                self._average(trainings, epoch)
        else:
            for step in Peers(trainings[0]).range(schedule.epochs * schedule.steps):
                self._step(process, trainings, step)
                if (step + 1) % schedule.steps == 0:
                    self._average(trainings, step // schedule.steps)
        for training in trainings:
            Peers(training).close(average=training.number % 2 == 0)
        trainings[0].job._close_all()
        roster = trainings[0].roster
        roster.broadcast(roster.hanging())  # as in `ending.end`
        process.stopped = True
        self.finished[process.name] = process.now()

    def _step(self, process, trainings, step):
        draw = self.network.draw
        due = [fault for fault in self._faults if fault.name == process.name and fault.step <= step]
        if due and process.fault is None:
            process.fault = due[0]
            self._faults.remove(due[0])
        process.sleep(STEP_TIME * self.schedule.slowness.get(process.name, 1) * draw.uniform(0.5, 1.5))
        if self.schedule.clips:
            trainings[0].job.sum_sketches(empty_message())
        if len(trainings) > 1 and draw.random() < 0.05:  # A gradient scaler may skip the step of one model.
            trainings = [draw.choice(trainings)]
        for training in trainings:
            training.step()

    def _average(self, trainings, epoch):
        training = trainings[epoch % len(trainings)]

        def mean(training, counts):
            ranks = training.job.ranks
            gathered = ranks.all_gather((epoch, counts, training.renewals))
            counted = []
            stale = []
            for name, (its_epoch, its_counts, renewals) in zip(ranks.names, gathered, strict=True):
                assert its_epoch == epoch, "disagreement on which call this is"
                if its_counts:
                    counted.append(name)
                    if renewals < training.absences(name):
                        stale.append(name)
            losses = times_true(training.roster, LOST, training.roster.name)
            return Mean(tuple(ranks.names), tuple(counted), tuple(stale), missed=ranks.comm is None, own_losses=losses)

        self.means[epoch][training.roster.name] = Peers(training)._averaging(mean)

    # --- the invariants ---

    def losses(self, name):
        return max(times_true(training.roster, LOST, name) for training in self.trainings)

    def exchanges(self):
        return [end for training in self.trainings for end in training.ends if end.applied]

    def _check_losses(self):
        """A timeout must not hide a deadlock, so a rank that is sound is never declared lost."""
        victims = {fault.name for fault in self.schedule.faults}
        for name in range(self.schedule.ranks):
            assert name in victims or not self.losses(name), f"deadlock until the sound rank {name} was declared lost"

    def _check_exchanges(self):
        for end in self.exchanges():
            other = end.other
            assert other.terms == end.terms and other.other is end, f"disagreement on {end.terms} and {other.terms}"
            assert other.renewals >= end.partners_absences, f"stale model of rank {other.name} in {end.terms}"
            cut_off = other.name not in self.finished or sum(map(self.losses, end.terms.pair)) > end.losses
            assert other.applied or cut_off, f"disagreement: only rank {end.name} has applied {end.terms}"

    def _check_means(self):
        """A rank that stops as a call ends may keep a result that the others discard. All others get the same one."""
        for epoch, by_rank in self.means.items():
            final = set()
            for name, mean in by_rank.items():
                if mean.missed:
                    assert self.losses(name), f"disagreement: the others have averaged without the sound rank {name}"
                    continue
                assert mean.counted and not mean.stale, f"stale model in epoch {epoch}: {mean}"
                if name in self.finished and mean.own_losses == self.losses(name):
                    final.add(mean)
            assert len(final) <= 1, f"disagreement on the mean of epoch {epoch}: {final}"
            for name in self.finished:
                assert name in by_rank or self.losses(name), f"disagreement: rank {name} has skipped epoch {epoch}"


# --- random schedules ---


@pytest.mark.parametrize("first", range(0, SCHEDULES, 100))
def test_random_schedules_keep_the_invariants(first):
    seen = Counter()
    for seed in range(first, first + 100):
        simulation = Simulation(draw_schedule(seed)).run()
        seen["exchanges"] += len(simulation.exchanges())
        seen["exchanges after a return"] += sum(end.renewals > 0 for end in simulation.exchanges())
        seen["ranks gone for good"] += simulation.schedule.ranks - len(simulation.finished)
        for by_rank in simulation.means.values():
            seen["missed calls"] += sum(mean.missed for mean in by_rank.values())
            seen["models left out"] += sum(
                mean.counted != mean.attended for mean in by_rank.values() if not mean.missed
            )
    assert min(seen.values()) >= 5, f"the schedules are too tame: {seen}"


def test_a_schedule_repeats_exactly():
    def history(schedule):
        simulation = Simulation(schedule).run()
        return simulation.finished, simulation.means, [end.terms for end in simulation.exchanges()]

    schedule = Schedule(1, 5, patience=1.5, faults=(Fault(1, 3, 4, seconds=5.0), Fault(3, 12, 9, dies=True)))
    assert history(schedule) == history(schedule)
    assert history(schedule) != history(replace(schedule, seed=2))


# --- particular situations ---


@pytest.mark.parametrize(
    "keys", [{}, {"delay": True}, {"patience": 1.5}, {"models": 2}, {"batches": (20, 9, 20, 15, 20)}]
)
def test_the_data_of_all_survivors_reach_each_model(keys):
    faults = (Fault(0, 0, 0, dies=True), Fault(2, 0, 0, seconds=TIMEOUT + 0.5))
    simulation = Simulation(Schedule(0, 5, topology="star", steps=20, faults=faults, **keys)).run()
    assert simulation.losses(2) == 1
    assert {training.sources for training in simulation.trainings if training.roster.name} == {frozenset([1, 2, 3, 4])}
    assert simulation.means[2][1].counted == (1, 2, 3, 4)


def test_patience_saves_the_time_of_a_slow_rank():
    schedule = Schedule(0, 4, epochs=1, steps=60, slowness={2: 5})
    waiting = Simulation(schedule).run()
    patient = Simulation(replace(schedule, patience=1.5)).run()
    assert patient.finished[0] < waiting.finished[0] / 2
    assert all(training.sources == {0, 1, 2, 3} for training in patient.trainings)


@pytest.mark.parametrize(
    ("ranks", "topology", "slowness", "every", "steps"),
    [
        (2, "ring", {0: 8}, 1, 1),
        (2, "ring", {0: 8}, 1, 4),
        (5, "star", {3: 8}, 1, 2),
        (5, "star", {0: 8}, 3, 4),
        (5, "one-peer", {4: 8}, 3, 6),
        (6, "ring", {1: 4, 4: 12}, 1, 3),
        (5, "path", {1: 8, 2: 8}, 3, 5),
    ],
)
def test_stragglers_exchange_between_frequent_collective_calls(ranks, topology, slowness, every, steps):
    epochs = 120 // steps
    # The simulated step times vary by a factor of 3, so with less patience some waits would expire.
    schedule = Schedule(0, ranks, topology, patience=3, every=every, epochs=epochs, steps=steps, slowness=slowness)
    simulation = Simulation(schedule).run()
    counts = Counter((end.name, end.other.name) for end in simulation.exchanges())
    for name in range(ranks):
        partners = QuickPartners(topology, list(range(ranks)), name)
        turns = 120 // (every * partners.pairing.cycle)
        for neighbor in partners.neighbors:  # Every other call is followed by a wait for the neighbor's next turn.
            assert counts[name, neighbor] >= min(epochs, turns) // 2 - 1, counts


def test_two_adjacent_stragglers_do_not_split_the_graph():
    schedule = Schedule(0, 5, "path", patience=1.5, every=3, epochs=1, steps=120, slowness={1: 8, 2: 8})
    assert {1, 2} in [end.terms.pair for end in Simulation(schedule).run().exchanges()]


def test_the_wait_for_an_overdue_neighbor_is_limited():
    class EarlyCalls(Simulation):
        def _step(self, process, trainings, step):
            if (process.name, step) == (1, 2):
                process.sleep(50)
            super()._step(process, trainings, step)
            if step < 2:
                self._average(trainings, 1 + step)
            if (process.name, step) == (0, 1):
                assert trainings[0].membership.matchmaker._overdue == {1}
            if process.name == 0:
                self.last_step = process.now()

    schedule = Schedule(0, 2, patience=1.5, timeout=60, epochs=1, steps=20, slowness={1: 8})
    assert EarlyCalls(schedule).run().last_step < 10


@pytest.mark.core
def test_a_rank_that_stalls_under_patience_leaves_the_team_and_returns():
    stall = Fault(2, 5, 0, seconds=8.0)
    simulation = Simulation(Schedule(0, 3, patience=1.5, timeout=60, epochs=1, steps=120, faults=(stall,))).run()
    teams = [end.terms.team for end in simulation.exchanges() if end.name == 0]
    assert [team for team, _ in groupby(teams)] == [(0, 1, 2), (0, 1), (0, 1, 2)]
    assert simulation.losses(2) == 0


@pytest.mark.core
def test_a_rank_whose_data_end_early_does_not_count():
    simulation = Simulation(Schedule(0, 3, epochs=2, batches=(5, 50, 50))).run()
    assert simulation.means[0][0].counted == (1, 2)


def test_ranks_that_wait_in_the_exchanges_of_two_models_form_no_cycle():
    faults = (Fault(3, 48, 2, seconds=4.530941734859537), Fault(1, 26, 33, seconds=4.23520639899512))
    schedule = Schedule(818, 4, "complete", 0.001, delay=True, every=3, models=2, epochs=2, steps=45, faults=faults)
    assert len(Simulation(schedule).run().finished) == 4


@pytest.mark.core
def test_a_rank_that_clips_after_its_return_does_not_repeat_a_missed_call():
    fault = Fault(2, 9, 27, seconds=6.521631249015623)
    schedule = Schedule(2745, 4, latency=0.005, clips=True, epochs=4, batches=(5, 5, 10, 10), faults=(fault,))
    means = Simulation(schedule).run().means
    assert means[1][2].missed
    assert means[3][2].attended == (0, 1, 2, 3)


@pytest.mark.core
def test_two_ranks_that_each_hold_one_of_two_models_both_catch_up():
    class Crossed(Simulation):
        def _step(self, process, trainings, step):
            if step == 2:
                trainings[0].roster.declare({(RESTING, 0, 0): True, (RESTING, 1, 1): True})
                trainings = [trainings[process.name]]
            super()._step(process, trainings, step)

    simulation = Crossed(Schedule(0, 2, models=2)).run()
    assert [training.team.names for training in simulation.trainings] == [[0, 1]] * 4


# --- planted faults ---


def never(*arguments):
    return False


def average_of_all(peers, average):
    return peers._collective("average", lambda: average(peers._training, True))


def receive_and_forget(link, part):
    message = yield from Link.receive(link, part)
    link.answered = False
    return message


PLANTED = {
    "no timeout": (Wait, "_act_on_silence", never, "deadlock"),
    "offers stay unanswered": (ElasticMembership, "answer_offer", never, "deadlock"),
    "a confirmation is forgotten": (ElasticLink, "receive", receive_and_forget, "disagreement: only rank"),
    "a missed call is repeated": (Calls, "_has_missed", never, "disagreement on which call"),
    "all models count": (Peers, "_averaging", average_of_all, "stale model in epoch"),
    "a lost rank stays in the team": (Roster, "_absence", lambda roster, name: {(AWAY, name): True}, "stale model"),
    "no weights are copied": (catch_up, "_entries", lambda parameters, handles: [], "stale model of rank"),
}


def violations(seeds):
    for seed in seeds:
        try:
            Simulation(draw_schedule(seed)).run()
        except AssertionError as error:
            yield str(error)


@pytest.mark.parametrize("fault", PLANTED)
def test_the_invariants_catch_a_planted_fault(fault, monkeypatch):
    owner, attribute, faulty, expected = PLANTED[fault]
    monkeypatch.setattr(owner, attribute, faulty)
    assert any(expected in violation for violation in violations(range(99)))
