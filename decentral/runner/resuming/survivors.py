"""The commands with which the remaining sites of a network's run go on, after a host has taken its parts away."""

import json
from collections import Counter

from decentral.experiment.named_run import NamedRun
from decentral.experiment.shell import command
from decentral.networks.task_loading import is_object
from decentral.storage.run_record import RunRecord


def commands(run: NamedRun, record: RunRecord, k: int, present: list[tuple[str, list[int]]], absent: list[int]) -> str:
    """Return the end of the message that refuses to resume after round k, or "" if no model can be exported.

    `present` has the host and the agents of each part that is left, in the order of the hosts. Each gets a rank, so
    that no agent moves away from its data. `absent` has all other agents.
    """
    e = run.experiment
    if not e.kind.has_module or not present:
        return ""
    weights = f"{run.folder.name}-round-{k}.safetensors"
    rank_of = {agent: rank for rank, (_, agents) in enumerate(present) for agent in agents}
    settings = {
        "x0": json.dumps(weights),
        "faults": f"[{{round=0,agents={absent}}}]",
        "transport.placement": str([rank_of[agent] for agent in sorted(rank_of)]),
        "rounds": str(max(record.rounds - k, 1)),
    }
    if e.epochs:
        settings["epochs"] = ""
    ranks = Counter(host for host, _ in present)
    launch = ["launch", "-n", str(len(present)), "--host", ",".join(f"{host}:{count}" for host, count in ranks.items())]
    overrides = [word for key, value in settings.items() for word in ("--set", f"{key}={value}")]
    second = command(*launch, run.folder / "config.toml", *overrides)
    if is_object(e.problem_keys.task):
        second = f"{command(*launch, 'SCRIPT')}    # with {', '.join(overrides[1::2])}"
    return (
        f". To go on without the agents {absent}, with a new optimizer state and schedule, run on {present[0][0]}:\n"
        f"  {command('export', run.folder, '--out', weights)}\n  {second}"
    )
