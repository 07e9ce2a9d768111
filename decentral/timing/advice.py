"""The seconds of a planned step beside all-reduce's, and the parts and the delay that would hide its messages."""

import json
from dataclasses import dataclass, replace
from typing import Any

import numpy as np

from decentral import algorithms
from decentral.algorithms.delay import LONGEST_DELAY, staleness
from decentral.algorithms.parts import check_compressed_parts, has_parts_key, mean_part_bytes, methods_with_parts
from decentral.errors import ConfigError
from decentral.logs import number
from decentral.neighborhood.traffic import HEADER
from decentral.timing.plan import Hardware, Plan
from decentral.timing.replay import Traffic
from decentral.timing.turns import Turns

NEGLIGIBLE = 0.05
"""Messages count as hidden if they take at most this share of a step."""
PARTS = [2**power for power in range(11)]
"""The numbers of parts that are tried."""


@dataclass(frozen=True)
class StepAdvice:
    """The advice for a planned run whose model has `d` parameters of type `dtype`."""

    plan: Plan
    hardware: Hardware
    d: int
    dtype: Any

    def lines(self) -> dict[str, str]:
        """Return the lines of `show` and `check`, by their labels."""
        blocking = self._in_words(self._all_reduce(delay=False))
        delayed = number(self._step(self._all_reduce(delay=True)))
        lines = {
            "step": self._in_words(self.plan),
            "all-reduce": f"{blocking}, uncompressed; {delayed} s with delay = true",
        }
        if np.any(self.hardware.t_g) and self._waiting(self.plan) > NEGLIGIBLE:
            lines["parts"] = self._parts()
        return lines

    def _step(self, plan: Plan) -> float:
        return plan.seconds(self.hardware) / plan.steps

    def _waiting(self, plan: Plan) -> float:
        """Return the share of the time that the run would save if no agent waited for another."""
        seconds = self._step(plan)
        if not seconds:
            return 0.0
        return max(0.0, 1 - self._step(plan.with_bytes(0)) / seconds)

    def _in_words(self, plan: Plan) -> str:
        return f"{number(self._step(plan))} s per step, {100 * self._waiting(plan):.0f} % of it waiting"

    def _all_reduce(self, delay: bool) -> Plan:
        own = self.plan.turns
        gradients = self.plan.traffic.gradients / self.plan.steps
        message = HEADER + self.d * np.dtype(self.dtype).itemsize
        turns = Turns(
            own.weights, algorithms.build({"name": "all-reduce", "delay": delay}), averages=True, work=own.work
        )
        return Plan(turns, Traffic(gradients, 2 * message, down_share=0.5))

    def _parts(self) -> str:
        method = self.plan.turns.method
        if not has_parts_key(method):
            return f"{method.name} cannot send the model in parts; {' and '.join(methods_with_parts())} can"
        counts = self._counts_of_parts()
        longest = max(LONGEST_DELAY, method.delay)
        settings = [
            (parts, delay)
            for parts in counts
            for delay in range(max(method.delay, 1), min(longest, parts * method.local_steps) + 1)
        ]
        least = self._step(self._with(*settings[-1]))
        settings.sort(key=lambda setting: staleness(*setting))
        parts, delay = next(one for one in settings if (1 - NEGLIGIBLE) * self._step(self._with(*one)) <= least)
        if (parts, delay) == (method.parts, method.delay):
            return "more parts would not shorten a step"
        best = self._with(parts, delay)
        text = f"algorithm.parts = {parts} with algorithm.delay = {json.dumps(best.turns.method.delay)}: {self._in_words(best)}"
        if parts > method.parts:
            text += ". More parts mix the models more slowly"
        return text

    def _counts_of_parts(self) -> list[int]:
        """Return numbers of parts from the present one to the most that the model allows."""
        method = self.plan.turns.method
        counts = []
        for parts in sorted({max(parts, method.parts) for parts in PARTS}):
            try:
                check_compressed_parts(replace(method, parts=parts), self.d)
            except ConfigError:
                break
            counts.append(parts)
        return counts

    def _with(self, parts: int, delay: int) -> Plan:
        method = self.plan.turns.method
        messages = self.plan.traffic.nbytes / (HEADER + mean_part_bytes(method, self.d, self.dtype))
        divided = replace(method, parts=parts, delay=delay)
        plan = self.plan.with_bytes(messages * (HEADER + mean_part_bytes(divided, self.d, self.dtype)))
        return replace(plan, turns=replace(plan.turns, method=divided))
