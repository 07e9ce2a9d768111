"""Stop a run after a checkpoint, and prepare its folder for an archive."""

import json
from contextlib import suppress
from pathlib import Path

import decentral
from decentral import runner
from decentral.runner.running import attempt


class Stopped(RuntimeError):
    pass


class StopAfter(runner.Silent):
    """Ends a run with an error at the first heartbeat after this round."""

    def __init__(self, last: int):
        self.last = last

    def progress(self, k, row):
        if k > self.last:
            raise Stopped("stopped")


def stop_after_checkpoint(experiment, last: int = 21) -> list:
    """Leave a run that was stopped after round `last`. Returns the models that it would have ended with."""
    attempt.HEARTBEAT = 0
    straight = runner.run(decentral.parse(experiment.table() | {"out": "straight"}))
    with suppress(Stopped):
        runner.run(experiment, force=True, watch=StopAfter(last))
    return straight.x.tolist()


def remove_machine_names() -> None:
    """Remove the names and paths of this machine from the run folders below the current one."""
    for path in Path().rglob("run.json"):
        record = json.loads(path.read_text())
        record["hosts"] = ["host"] * len(record["hosts"])
        record["command"] = "decentral"
        path.write_text(json.dumps(record) + "\n")
    for lock in Path().rglob(".lock"):
        lock.unlink()
