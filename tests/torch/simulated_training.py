"""The real `ElasticMembership` and the control flow of `PairsEngine`, with bookkeeping in place of their arithmetic."""

from dataclasses import dataclass
from functools import cache
from types import SimpleNamespace

import torch

from decentral.experiment.graphs import topologies
from decentral.graph import mixing
from decentral.torch.loop.core.saves import Saves
from decentral.torch.loop.core.training import Training
from decentral.torch.loop.optimizer.correction import Correction
from decentral.torch.loop.pairs.elastic import ElasticMembership
from decentral.torch.loop.pairs.engine import OPENING, PairsEngine
from decentral.torch.loop.ranks.membership import Phase
from decentral.torch.loop.ranks.roster import LOST, RESTING
from decentral.torch.loop.ranks.sites import Sites
from decentral.torch.loop.ranks.team import Partners


class Inert(SimpleNamespace):
    """A part that has no bearing on membership. Its methods do nothing."""

    def __getattr__(self, name):
        return lambda *arguments: ()


@dataclass(frozen=True)
class Terms:
    """What both ends of an exchange must agree on. `departures` identifies the last reset of the dual variables."""

    model: int
    number: int
    pair: frozenset
    team: tuple
    departures: int


@dataclass(eq=False)
class End:
    """One rank's end of an exchange. `losses` counts the losses of either rank that it knew of at the start."""

    name: int
    terms: Terms
    losses: int
    renewals: int
    partners_absences: int
    other: End | None = None
    applied: bool = False


def times_true(roster, *fact):
    return (roster.counters.get(fact, 0) + 1) // 2


@cache
def pairing_of(topology, size):
    return Partners(mixing(topologies.build(topology if size > 3 else "ring", size)), list(range(size)), 0)


class QuickPartners(Partners):
    """Partners that share one `Pairing`, which is slow to build, among all teams of a size."""

    def __init__(self, topology, names, name):
        shared = pairing_of(topology, len(names))
        self.names = names
        self.agent = names.index(name)
        self.pairing = shared.pairing
        self.neighbors = [names[agent] for agent in shared.weights.graph.neighbors(self.agent)]


class SimulatedEngine(PairsEngine):
    def __init__(self, training):
        self.training = training
        self.team = team = training.team
        self.delay = training.schedule.delay
        names = team.names if team.is_member else [team.own_name]
        self.partners = QuickPartners(training.schedule.topology, names, team.own_name)
        self.round = 0
        self.buckets = [None]
        self._parameters = [Inert(tensor=torch.ones(1), size=1)]
        self._segments = []
        self._held = {}
        self._under_way = self._to_hand_on = None
        self._running = False
        self._trusted = None

    def _compute_gains(self, takes_part, skipped):
        self.training.has_news = False

    def has_news(self):
        return self.training.has_news

    def _refuse_divergence(self, units, step):
        pass

    def _open(self, link, number, slot, units):
        training = self.training
        pair = frozenset([self.team.own_name, link.partner])
        terms = Terms(training.number, number, pair, tuple(self.team.names), training.membership._departures)
        losses = sum(times_true(training.roster, LOST, name) for name in pair)
        end = End(self.team.own_name, terms, losses, training.renewals, training.absences(link.partner))
        training.ends.append(end)
        link.send(OPENING, [end])
        message = yield from link.receive(OPENING)
        if not len(message):
            return None
        end.other = message[0]
        return SimpleNamespace(link=link, end=end, number=number)

    def _swap(self, number, agreement):
        link = agreement.link
        link.send("codes", self.training.sources)
        yield
        sources = yield from link.receive("codes")
        if agreement.end.terms.number % 3 == 0:
            link.send("repair", ())
            yield from link.receive("repair")
        self.training.sources |= sources
        agreement.end.applied = True


class SimulatedTraining(Training):
    """A training whose model is a record of its origin.

    Attributes:
        sources: The ranks whose data have reached this model through exchanges.
        renewals: The number of this rank's absences that a copy of another model has made up for.
        ends: This rank's ends of all exchanges.
    """

    def __init__(self, job, schedule):
        self.saves = Saves(Sites(job.ranks.rank))
        self.schedule = schedule
        self.sources = frozenset([job.ranks.rank])
        self.renewals = 0
        self.ends = []
        self.has_news = False
        self._owner = torch.tensor([float(job.ranks.rank)])  # `catch_up` overwrites it with the giver's number.

        self.job = job
        self.ranks = job.ranks
        self.number = job.joined
        self.every = schedule.every
        self.steps = 0
        self.iteration = None
        self.phase = Phase.STARTING
        self.is_averaged = False
        self.survives = True
        self.model = torch.nn.Module()
        self.parameters = Inert(exchanged={}, named={"owner": self._owner}, model=self.model)
        self.copies = Inert(holders={}, found=set())
        self.hooks = Inert(handles={})
        self.shadow = Inert(holds_trained_weights=lambda: True)
        self.monitor = self.regrouping = self.overlap = self.reloads = self.outsiders = self.clipping = Inert()
        self.ending = Inert(edits=Inert())
        self.allows_uneven = True
        self.on_close = []
        self.options = SimpleNamespace(has_optimizer=True)
        self.correction = Correction()
        self._checked = set()
        self._warned = set()
        self.start_check = Inert(detector=Inert(), refusal="")
        self.choice = SimpleNamespace(experiment=SimpleNamespace(transport=schedule))
        self.membership = SimulatedMembership(self)
        self.team = self.membership.team
        self.roster = self.membership.roster
        self.team.hood = SimpleNamespace(vectors=0)
        self.connect()
        job.members[self.number] = self
        job.joined += 1

    def connect(self):
        self.engine = SimulatedEngine(self)

    def before_close(self):
        pass

    def finish(self, wants_mean):
        if wants_mean:
            self.ranks.all_gather(self.sources)

    def step(self):
        self.prepare(None)
        self.has_news = True
        self.membership.end_step()

    def absences(self, name):
        """Return how often rank `name` is known to have dropped out. Its model is stale if it has fewer `renewals`."""
        return times_true(self.roster, LOST, name) + times_true(self.roster, RESTING, self.number, name)


class SimulatedMembership(ElasticMembership):
    def _catch_up(self):
        name = self.roster.name
        nobody_trains = not self.team.names
        try:
            super()._catch_up()
            if nobody_trains or self.training._owner.item() != name:
                self.training.renewals = self.training.absences(name)
        finally:
            self.training._owner.fill_(name)

    def _freshest(self):
        names = super()._freshest()
        if self.roster.name in names:  # Nobody trains, so there is no better model.
            self.training.renewals = self.training.absences(self.roster.name)
        return names
