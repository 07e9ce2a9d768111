"""Processes and a network in simulated time. Each process is a greenlet, and all randomness comes from one seed."""

import heapq
import itertools
import math
import random
from collections import Counter
from dataclasses import dataclass

from greenlet import greenlet

SHORTEST_REST = 0.005
LONGEST_REST = 0.4


@dataclass(frozen=True)
class Fault:
    """A process stops for `seconds`, or dies, at its `operations`-th use of the mailbox from the step `step` on."""

    name: int
    step: int
    operations: int
    seconds: float = math.inf
    dies: bool = False


class Network:
    """The scheduler of all processes. Messages take random times, and those between two processes stay in order."""

    def __init__(self, size, seed, latency):
        self.draw = random.Random(seed)
        self.latency = latency
        self.now = 0.0
        self.serials = itertools.count()
        self.alarms = []
        self.processes = [Process(self, name, size) for name in range(size)]

    def travel_time(self):
        longest = 20 * self.latency if self.draw.random() < 0.03 else self.latency
        return longest * self.draw.random()

    def run(self, script, until):
        """Run `script(process)` on all processes, and return the names of those that still run at the time `until`."""
        for process in self.processes:
            process.thread = greenlet(script)
            process.wake_at(0.0)
        while self.alarms and self.now < until:
            self.now, name = heapq.heappop(self.alarms)
            process = self.processes[name]
            if process.alarm == self.now:
                process.alarm = math.inf
                process.thread.switch(process)
        return [process.name for process in self.processes if process.alarm < math.inf]

    def close(self):
        """Unwind the stopped processes, because the garbage collector cannot free a suspended greenlet."""
        for process in self.processes:
            while process.thread:
                process.thread.throw()


class Process:
    """One rank's substitute for its `Timer`, its `Watchdog` and its `Mailbox`."""

    def __init__(self, network, name, size):
        self.network = network
        self.name = name
        self.names = list(range(size))
        self.received = Counter()
        self.answers = Counter()
        self.dead = set()
        self.alarm = math.inf
        self.stopped = False
        self.fault = None
        self._operations = 0
        self._polls = 0
        self._listening = False
        self._background = False
        self._incoming = []
        self._last_arrival = [0.0] * size
        self._letters = {}
        self._notes = []

    # --- time ---

    def now(self):
        return self.network.now

    def wake_at(self, time):
        if time < self.alarm:
            self.alarm = time
            heapq.heappush(self.network.alarms, (time, self.name))

    def sleep(self, seconds):
        self._polls = 0
        self.wake_at(self.now() + seconds)
        self.thread.parent.switch()

    def rest(self, waited):
        """Sleep until shortly after the next message arrives, which saves most of the polls of a real rank."""
        if self._incoming:
            self.wake_at(max(self.now(), self._incoming[0][0]) + self.network.latency / 2)
        self._listening = True
        self.sleep(min(SHORTEST_REST + waited, LONGEST_REST))
        self._listening = False

    # --- faults ---

    def _suffer_fault(self):
        fault = self.fault
        if fault is None:
            return
        self._operations += 1
        if self._operations < fault.operations:
            return
        self.fault = None
        self._operations = 0
        if fault.dies:
            self._report_death()
        self.stopped = True
        self.sleep(fault.seconds)
        self.stopped = False

    def _report_death(self):
        """Tell each process at a time of its own. The report may overtake messages, which are then lost."""
        for other in self.network.processes:
            other.expect(self.now() + 3 * self.network.travel_time(), self.name, None, None)

    def ask_for_heartbeat(self, name):
        if not self.network.processes[name].stopped:
            self.answers[name] += 1

    # --- messages ---

    def expect(self, time, sender, topic, content):
        """Queue a letter, a note (without `topic`), or the report of the sender's death (without `content` too)."""
        heapq.heappush(self._incoming, (time, next(self.network.serials), sender, topic, content))
        if self._listening:
            self.wake_at(time + self.network.latency / 2)

    def _post(self, name, topic, content):
        self._suffer_fault()
        arrival = max(self._last_arrival[name], self.network.now + self.network.travel_time())
        self._last_arrival[name] = arrival
        self.network.processes[name].expect(arrival, self.name, topic, content)
        return 0

    def send(self, name, topic, payload):
        return self._post(name, topic, payload)

    def send_note(self, name, note):
        counters, *immutable = note
        return self._post(name, None, (dict(counters), *immutable))

    def advance(self):
        self._polls += 1
        assert self._polls < 10_000, f"deadlock: rank {self.name} spins without waiting"
        self._suffer_fault()
        while self._incoming and self._incoming[0][0] <= self.network.now:
            _, _, sender, topic, content = heapq.heappop(self._incoming)
            if content is None:
                self.dead.add(sender)
            if sender in self.dead:
                continue
            self.received[sender] += 1
            if topic is None:
                self._notes.append((sender, content))
            else:
                self._letters[sender, topic] = content

    def take(self, name, topic):
        if self._background:
            self.advance()
        return self._letters.pop((name, topic), None)

    def take_notes(self):
        notes = self._notes
        self._notes = []
        return notes

    def discard(self, unwanted):
        self._letters = {
            (name, topic): letter for (name, topic), letter in self._letters.items() if not unwanted(topic)
        }

    def is_sending(self, name):
        return False

    def move_in_background(self, wanted):
        self._background = wanted
