"""A training script as users of the releases from 0.2.0 on wrote it. It works in the folder "states".

    released_training.py ACTION RELEASE RANKS

"check" resumes each state half way, and compares the end with that of the run that was not stopped.
"write" made the states and the ends, with the code of the release, on 4, 3, 2 and 1 ranks. "write-resized" then made the
ends of the states that continue on another number of ranks. Never write them with later code.
Four ranks are two hosts of two ranks.
"""

import os
import shutil
import sys
from dataclasses import dataclass, field
from inspect import signature
from pathlib import Path
from typing import Any

import numpy as np
import torch

import decentral
from decentral.neighborhood.ranks import Ranks

SAVED_AFTER = 7
STEPS = 14
RELATIVE_TOLERANCE = 1e-6
ABSOLUTE_TOLERANCE = 1e-7
"""The method sends its gains in float32, so a processor's rounding can show from the eighth digit on."""


@dataclass(frozen=True)
class Case:
    """One way to train.

    ranks : the numbers of ranks that have a state
    keys : the arguments of `join`
    scheduled : whether the learning rate falls. 0.2.0 cannot resume a schedule on another number of ranks
    saved_after : the steps before the state is saved
    width : the hidden units. From 86 on, a tensor has more than one block
    max_norm : the limit for `peers.clip_grad_norm_`, which every step must exceed. None does not clip
    masked : whether some weights never get a gradient
    stale : whether the end is the common model, if there is one, or the mean of the current weights
    """

    ranks: tuple[int, ...]
    optimizer: str = "adamw"
    keys: dict[str, Any] = field(default_factory=dict)
    scheduled: bool = True
    saved_after: int = SAVED_AFTER
    width: int = 4
    max_norm: float | None = None
    masked: bool = False
    stale: bool = True


CASES_0_2 = {
    "adamw": Case((1, 2, 3), scheduled=False),
    "sgd": Case((1, 2), "sgd", scheduled=False),
    "path": Case((3,), keys={"graph": "path"}),  # this graph gets mixing momentum
    "path-sgd": Case((3,), "sgd", {"graph": "path"}),
    "every": Case((2,), keys={"every": 3}),  # saved between two exchanges
    "called": Case((2,)),  # the script calls peers.step() after every second step
    "delay": Case((2, 3), keys={"delay": True}),
    "admm": Case((1, 2, 3), keys={"algorithm": "lt-admm-cc"}),
    "lead": Case((1, 2), keys={"algorithm": "lead"}, scheduled=False),
    "gradients": Case((1, 2), "none"),
    "two-optimizers": Case((2,), "two"),
    "thawed": Case((1, 2)),
    "state-dict": Case((2,)),
}
CASES_0_3 = {
    "adamw": Case((1, 2, 3)),  # "pairs"; one of three ranks has no partner
    "sgd": Case((2,), "sgd"),
    "every": Case((2,), keys={"every": 3}),
    "delay": Case((2,), keys={"delay": True}),
    "elastic": Case((3,), keys={"on_loss": "continue"}),  # with `patience`, the end would depend on the timing
    "path": Case((3,), keys={"graph": "path"}),  # "primal-dual"
    "overlap": Case((2,), keys={"algorithm": "primal-dual", "overlap": True}),
    "admm": Case((2,), keys={"algorithm": "lt-admm-cc"}),  # "lt-admm-cc-inner"
    "admm-published": Case((1, 2), keys={"algorithm": "lt-admm-cc", "published": True}),  # also "lt-admm-cc-inner"
    "admm-form-A": Case((2,), keys={"algorithm": "lt-admm-cc", "form": "A"}),
    "lead": Case((2,), keys={"algorithm": "lead"}),
    "gradients": Case((2,), "none"),  # LEAD
    "gradients-admm": Case((3,), "none", {"algorithm": "lt-admm-cc", "graph": "path", "compressor": "quantize"}),
    "gradients-admm-published": Case((2,), "none", {"algorithm": "lt-admm-cc", "published": True}),
    "gradients-first-round": Case((2,), "none", {"algorithm": "lt-admm", "local_steps": SAVED_AFTER + 2}),
    "gradients-choco": Case((2,), "none", {"algorithm": "choco-sgd", "compressor": "quantize:4"}),
    "two-optimizers": Case((2,), "two"),
    "thawed": Case((2,)),
    "without-frozen": Case((2,)),  # the others have a file with the frozen weights
    "state-dict": Case((2,)),
}
CASES_0_4 = {
    "adamw": Case((2,)),
    "admm": Case((1, 2), keys={"algorithm": "lt-admm-cc"}),
    "admm-eden": Case((3,), keys={"algorithm": "lt-admm-cc", "compressor": "eden:2", "graph": "path"}),
    "admm-published": Case((2,), keys={"algorithm": "lt-admm-cc", "published": True}),
}
CASES_0_5 = {
    "admm": Case((1, 2), keys={"algorithm": "lt-admm-cc"}),  # "lt-admm-cc-inner", which mixes the models
    "admm-inner-eden": Case((3,), keys={"algorithm": "lt-admm-cc-inner", "compressor": "eden:2", "graph": "path"}),
}
CASES_0_6 = {
    "adamw": Case((2,)),
    "admm": Case((1, 2), keys={"algorithm": "lt-admm-cc"}),
    "gradients-admm": Case((3,), "none", {"algorithm": "lt-admm-cc", "graph": "path", "compressor": "quantize:2"}),
    "gradients-lead": Case((2,), "none", {"algorithm": "lead", "compressor": "quantize:2"}),  # with other formulas
}
ADMM = {"algorithm": "lt-admm-cc", "compressor": "quantize:4", "local_steps": 3}
"""Its third round begins after 6 steps. From that round on, `join` copies only the arrays that a round changes early."""
CASES_0_7 = {
    "adamw": Case((2,)),
    "admm": Case((1, 2), keys={"algorithm": "lt-admm-cc"}),  # "lt-admm-cc-inner"
    "admm-delay": Case((2,), keys={"algorithm": "lt-admm-cc-inner", "delay": True}),
    "primal-dual-delay": Case((2,), keys={"algorithm": "primal-dual", "delay": True}),
    "admm-published": Case((2,), keys={"algorithm": "lt-admm-cc", "published": True}),  # form A with an optimizer
    "E-before-first-gradient": Case((1, 2), "none", ADMM, saved_after=6),
    "E-after-first-gradient": Case((2,), "none", ADMM, saved_after=7),
    "E-before-last-gradient": Case((3,), "none", ADMM | {"graph": "path"}, saved_after=8),
    "E-second-round": Case((2,), "none", ADMM, saved_after=3),
    "E-one-local-step": Case((2,), "none", ADMM | {"local_steps": 1}),
    "A-before-first-gradient": Case((2,), "none", ADMM | {"form": "A"}, saved_after=6),
    "A-after-first-gradient": Case((2,), "none", ADMM | {"form": "A"}, saved_after=7),
    "D-before-first-gradient": Case((2,), "none", ADMM | {"form": "D"}, saved_after=6),
    "lt-admm": Case((2,), "none", {"algorithm": "lt-admm", "local_steps": 3}, saved_after=6),
    "diging": Case((2,), "none", {"algorithm": "diging"}),
}
RECIPE = {"algorithm": "lt-admm-cc-inner", "delay": True, "compressor": "eden:2"}
CASES_0_8 = {
    "adamw": Case((2,)),
    "delay": Case((2,), keys={"delay": True}),
    "admm": Case((1, 2), keys={"algorithm": "lt-admm-cc"}),  # "lt-admm-cc-inner"
    "recipe": Case((2,), keys=RECIPE | {"mixing_step": 0.75}),
    "recipe-auto": Case((3,), keys=RECIPE | {"graph": "path"}),
    "primal-dual": Case((2,), keys={"algorithm": "primal-dual"}),
    "E-before-first-gradient": Case((2,), "none", ADMM, saved_after=6),
    "d-psgd": Case((2,), "none", {"algorithm": "d-psgd"}),
}
INNER = {"algorithm": "lt-admm-cc-inner"}
CASES_0_9 = {
    "adamw": Case((2,)),
    "admm": Case(
        (1, 2), keys={"algorithm": "lt-admm-cc"}
    ),  # Its mixing step and penalty are above those of the others.
    "recipe": Case((3,), keys=RECIPE | {"graph": "path"}, width=90),
    "recipe-every": Case((2,), keys=RECIPE | {"every": 2}),
    "recipe-sgd": Case((2,), "sgd", RECIPE),
    "rmsprop": Case((2,), "rmsprop", INNER),  # It has no dual variables.
    "two-optimizers": Case((2,), "two", INNER),
    "shared": Case((2,), "shared", INNER),
    "shared-primal-dual": Case((3,), "shared", {"graph": "path"}),
    "placed": Case((3,), keys=INNER | {"graph": "ring", "placement": [2, 0, 1]}),
    "penalty": Case((2,), keys={"algorithm": "lt-admm-cc", "penalty": 0.1}),  # form E
    "gradients-parts": Case((2,), "none", RECIPE | {"parts": 2, "step_size": 0.01, "cosine": 10}, width=90),
    "state-dict": Case((2,), keys=RECIPE),
}
TWO_PARTS = {"parts": 2}
"""The state after 7 steps is in the middle of a cycle. Two parts need a width of 33, and three of 65."""
CASES_0_10 = {
    "pairs": Case((2,), keys={"algorithm": "pairs"}),
    "admm": Case((2,), keys={"algorithm": "lt-admm-cc"}),  # "lt-admm-cc-inner" with gains by entry
    "parts": Case((1, 2, 3), keys={"parts": 3}, width=65),
    "parts-clipped": Case((2, 3), keys=TWO_PARTS | {"graph": "path"}, max_norm=0.1, width=33),  # relayed sketches
    "parts-sgd": Case((2,), "sgd", TWO_PARTS, width=33),
    "parts-rmsprop": Case((2,), "rmsprop", TWO_PARTS, width=33),  # It has a measured gain.
    "two-optimizers": Case((2,), "two", TWO_PARTS, width=33),
    "shared": Case((2,), "shared", TWO_PARTS, width=33),
    "state-dict": Case((2,), keys=TWO_PARTS, max_norm=0.1, width=33),
    "primal-dual-delay": Case((3,), keys={"algorithm": "primal-dual", "delay": True, "graph": "path"}),
    "gradients-parts": Case((2,), "none", RECIPE | TWO_PARTS | {"step_size": 0.01, "cosine": 10}, width=33),
    "gradients-form-A": Case((2,), "none", ADMM | {"form": "A", "reference_step": 0.6}),
}
LATE_PARTS = {"algorithm": "lt-admm-cc", "compressor": "eden:2", "parts": 3, "delay": 2}
"""A state holds two messages that are received but not applied."""
MEAN = LATE_PARTS | {"exchange": "mean"}
CASES_0_11 = {
    "mean": Case((1, 2, 3), keys=MEAN, width=65),
    "mean-clipped": Case((3,), keys=MEAN | {"outer_momentum": 0.5}, max_norm=0.1, width=65),
    "mean-sgd": Case((2,), "sgd", MEAN, width=65),
    "late-parts": Case((3,), keys=LATE_PARTS | {"graph": "path"}, width=65),
    "nadam": Case((2,), "nadam", TWO_PARTS, width=33),
    "shared": Case((2,), "shared", MEAN, width=65),
    "state-dict": Case((2,), keys=MEAN, max_norm=0.1, width=65),
    "absent-site": Case((2,), keys=MEAN, saved_after=10, width=65),  # It continues "mean" without its third site.
    "hosts": Case((4,), keys=MEAN | {"agent": "host"}, max_norm=0.1, width=130),  # Each rank has a share of a part.
    "hosts-pairs": Case((4,), keys={"algorithm": "pairs", "agent": "host"}, width=65),
}
CASES_0_12 = {
    "masked": Case((2,), keys=LATE_PARTS, width=65, masked=True),
    "masked-mean": Case((1, 2), keys=MEAN, width=65, masked=True, stale=False),
    # Its end includes the norms that clipping returns.
    "norms": Case((2,), keys=LATE_PARTS | {"compressor": "quantize:8"}, max_norm=0.1, width=65),
    "measured-error": Case((2,), "sgd", {"algorithm": "choco-sgd", "compressor": "quantize:8"}, width=33),
}
DEFAULT_CASES = {
    "adamw": Case((1, 2)),
    "late-parts": Case((3,), keys=LATE_PARTS | {"graph": "path"}, width=65),
    "mean": Case((2,), keys=MEAN, width=65),
    "gradients": Case((2,), "none", ADMM),
}
"""For a release without an entry in `CASES`. Like the other tables, it cannot change once an archive has its states."""
CASES_0_13 = DEFAULT_CASES | {"gradients-form-A": Case((2,), "none", ADMM | {"form": "A"})}
CASES_0_14 = CASES_0_13 | {
    "zero-sum": Case((2,), "none", ADMM | {"edge_update": "zero-sum"}),
    "published": Case((3,), "sgd", {"algorithm": "lt-admm-cc", "published": True, "compressor": "eden:2"}),
}
FORMER_CHOICES = {
    "adamw": Case((2,)),
    "sgd": Case((2,), "sgd"),  # with a delay and 2 bits
    "ring": Case((3,), keys={"graph": "ring"}),  # "primal-dual"
    "compressor": Case((2,), "sgd", {"compressor": "quantize:8"}),  # "primal-dual"
    "mixing-step": Case((2,), keys={"graph": "ring", "mixing_step": 0.5}),  # LEAD
    "parts": Case((3,), keys=TWO_PARTS, width=33),  # on a ring
    "parts-sgd": Case((2,), "sgd", TWO_PARTS | {"graph": "path"}, width=33),
    "elastic": Case((3,), keys={"on_loss": "continue"}),  # "pairs"
    "state-dict": Case((2,), "sgd"),
}
"""Calls of 0.20.0, of which all but the first now select another method or other defaults."""
CASES = {
    "join-defaults": FORMER_CHOICES,
    "0.2.0": CASES_0_2,
    "0.3.0": CASES_0_3,
    "0.4.0": CASES_0_4,
    "0.5.0": CASES_0_5,
    "0.6.0": CASES_0_6,
    "0.7.0": CASES_0_7,
    "0.8.0": CASES_0_8,
    "0.9.0": CASES_0_9,
    "0.10.0": CASES_0_10,
    "0.11.0": CASES_0_11,
    "0.12.0": CASES_0_12,
    "0.13.0": CASES_0_13,
    "0.14.0": CASES_0_14,
    "0.15.0": CASES_0_14,
    "0.16.0": CASES_0_14,
}
RESIZED = {
    "0.2.0": {1: [("adamw", 2)], 2: [("adamw", 3), ("sgd", 1)], 3: [("adamw", 2), ("lead", 2)]},
    "0.3.0": {1: [("adamw", 2)], 2: [("elastic", 3), ("path", 3)], 3: [("sgd", 2), ("admm-published", 2)]},
    "0.9.0": {3: [("recipe-every", 2)]},
    "0.10.0": {1: [("parts", 2)], 2: [("parts-clipped", 3)], 3: [("parts", 2), ("parts-rmsprop", 2)]},
    "0.11.0": {1: [("mean", 2)], 2: [("mean-clipped", 3)], 3: [("absent-site", 2)]},
    "0.12.0": {1: [("masked-mean", 2)]},
}
"""For each release and number of ranks, the states of another number that it continues."""


def cases_of(release: str) -> dict[str, Case]:
    return CASES.get(release, DEFAULT_CASES)


def make_model(name: str, seed: int, width: int = 4) -> torch.nn.Sequential:
    torch.manual_seed(seed)
    layers = torch.nn.Linear(3, width), torch.nn.Tanh(), torch.nn.BatchNorm1d(width), torch.nn.Linear(width, 2)
    model = torch.nn.Sequential(*layers).double()
    with torch.no_grad():
        for parameter in model.parameters():  # integers are drawn alike on all processors
            parameter.copy_(torch.randint(1, 1000, parameter.shape).double() / 997 - 0.5)
    model[3].bias.requires_grad_(False)
    if name == "without-frozen":
        model[3].bias.fill_(0.25)
    if name == "thawed":
        model[0].requires_grad_(False)
    return model


def make_optimizers(kind: str, model: torch.nn.Sequential) -> list[torch.optim.Optimizer]:
    """In the order of their steps. The last is the one that `join` gets."""
    if kind == "none":
        return []
    if kind == "sgd":
        return [torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)]
    if kind == "rmsprop":
        return [torch.optim.RMSprop(model.parameters(), lr=0.01, eps=1e-3)]
    if kind == "nadam":
        return [torch.optim.NAdam(model.parameters(), lr=0.05, eps=1e-3)]
    if kind == "shared":
        head = torch.optim.SGD(model[3].parameters(), lr=0.05, momentum=0.9)
        return [head, torch.optim.AdamW(model.parameters(), lr=0.05, eps=1e-3)]
    if kind == "two":
        head = torch.optim.SGD(model[3].parameters(), lr=0.05, momentum=0.9)
        body = torch.optim.AdamW(model[:3].parameters(), lr=0.05, eps=1e-3)
        return [head, body]
    return [torch.optim.AdamW(model.parameters(), lr=0.05, eps=1e-3)]


class Script:
    """One training, from `join` on."""

    def __init__(self, release: str, name: str, seed: int):
        case = cases_of(release)[name]
        self.name = name
        self.saved_after = case.saved_after
        self.max_norm = case.max_norm
        self.masked = case.masked
        self.stale = case.stale
        self.norms: list[float] = []
        self.model = make_model(name, seed, case.width)
        self.optimizers = make_optimizers(case.optimizer, self.model)
        self.others = list(self.optimizers)
        if case.scheduled:
            self.others += [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9) for optimizer in self.optimizers]
        joined = self.optimizers[-1] if self.optimizers else None
        self.peers = decentral.torch.join(self.model, joined, **case.keys)
        torch.manual_seed(seed + 1 + self.peers.rank)

    def train(self, begin: int, end: int) -> None:
        steps = self.peers.range(end) if self.name == "elastic" else range(begin, end)
        for step in steps:
            if self.name == "thawed" and step == 2:
                self.model[0].requires_grad_(True)
            if self.name == "thawed" and step == 4:
                self.model[2].requires_grad_(False)
            inputs = torch.randint(9, (8, 3)).double() / 4 - 1
            targets = inputs[:, :2] * (1 + self.peers.rank)
            self.model.zero_grad()
            loss = (self.model(inputs) - targets).square().mean()
            loss.backward()
            if self.masked:
                self.model[0].weight.grad[::2] = 0
            if self.max_norm is not None:
                norm = self.peers.clip_grad_norm_(self.model.parameters(), self.max_norm)
                assert norm > self.max_norm
                if self.name == "norms" and step >= self.saved_after:
                    self.norms.append(float(norm))
            for other in self.others:
                other.step()
            if not self.optimizers or (self.name == "called" and step % 2 == 0):
                self.peers.step()

    def save(self, folder: Path) -> None:
        if self.name == "without-frozen":
            self.peers.save(folder, *self.others, done=self.saved_after, frozen=False)
            return
        if self.name != "state-dict":
            self.peers.save(folder, *self.others, done=self.saved_after)
            return
        content = {
            "peers": self.peers.state_dict(),
            "model": self.model.state_dict(),
            "others": [other.state_dict() for other in self.others],
            "random": torch.get_rng_state(),
        }
        folder.mkdir(parents=True, exist_ok=True)
        torch.save(content, folder / f"rank-{self.peers.rank}.pt")

    def resume(self, folder: Path) -> None:
        if self.name != "state-dict":
            done = self.peers.resume(folder, *self.others)
            assert done == self.saved_after
            return
        content = torch.load(folder / f"rank-{self.peers.rank}.pt", weights_only=True)
        self.model.load_state_dict(content["model"])
        self.peers.load_state_dict(content["peers"])
        for other, state in zip(self.others, content["others"], strict=True):
            other.load_state_dict(state)
        torch.set_rng_state(content["random"])

    def finish(self) -> np.ndarray:
        """Make the steps after the save, and return the parameters and buffers of the mean model."""
        self.train(self.saved_after, STEPS)
        keywords = {}
        if "stale" in signature(self.peers.average).parameters:  # It was the only choice in 0.11.0.
            keywords["stale"] = self.stale
        mean = self.peers.average(**keywords)
        entries = [tensor.double().reshape(-1) for tensor in mean.state_dict().values()]
        end = np.append(torch.cat(entries).numpy(), self.norms)
        self.peers.close()
        return end


def folder_of(name: str, ranks: int) -> Path:
    return Path("states") / f"{name}-{ranks}"


def uninterrupted_end(release: str, name: str, ranks: int) -> np.ndarray:
    script = Script(release, name, seed=0)
    first = 0
    if name == "absent-site":
        first = resume_without_third_site(script, folder_of(name, ranks))
    script.train(first, script.saved_after)
    script.save(folder_of(name, ranks))
    return script.finish()


def resume_without_third_site(script: Script, folder: Path) -> int:
    if script.peers.rank == 0:
        shutil.copytree(folder_of("mean", 3), folder, ignore=shutil.ignore_patterns("*2of3*", "end-*"))
    script.peers.mean(0)  # Wait for the copy.
    return script.peers.resume(folder, *script.others, allow_missing=True)


def resumed_end(release: str, name: str, saved_ranks: int) -> np.ndarray:
    script = Script(release, name, seed=100)  # other weights and random numbers: all must come from the state
    script.resume(folder_of(name, saved_ranks))
    return script.finish()


def check(release: str, states: list[tuple[str, int]], ranks: int) -> list[str]:
    """Resume these states, and describe those that end elsewhere."""
    failures = []
    for name, saved_ranks in states:
        print(f"resuming {name}-{saved_ranks}", file=sys.stderr, flush=True)
        end = resumed_end(release, name, saved_ranks)
        expected = np.loadtxt(folder_of(name, saved_ranks) / f"end-on-{ranks}.txt")
        if not np.allclose(end, expected, rtol=RELATIVE_TOLERANCE, atol=ABSOLUTE_TOLERANCE):
            failures.append(f"{name}-{saved_ranks} on {ranks} ranks differs by {np.abs(end - expected).max():.3g}")
    return failures


def main(action: str, release: str, ranks: int) -> None:
    own = [(name, ranks) for name, case in cases_of(release).items() if ranks in case.ranks]
    resized = RESIZED.get(release, {}).get(ranks, [])
    if ranks == 4:
        Ranks.hosts = lambda group: group.all_gather(f"host{decentral.launcher.launched_rank() // 2}")
    if action == "check":
        failures = check(release, own + resized, ranks)
        assert not failures, "\n".join(failures)
        return
    system, _, *rest = os.uname()
    os.uname = lambda: os.uname_result((system, "host", *rest))  # A state stores the names of its hosts.
    if action == "write":
        states, compute_end = own, uninterrupted_end
    else:
        states, compute_end = resized, resumed_end
    for name, saved_ranks in states:
        end = compute_end(release, name, saved_ranks)
        np.savetxt(folder_of(name, saved_ranks) / f"end-on-{ranks}.txt", end)  # all ranks write the same


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], int(sys.argv[3]))
