"""Runs with one file per agent under mpirun. Each rank writes the paths that it has touched and the bytes that it has sent."""

import os
import sys
import warnings
from pathlib import Path
from typing import Any

import numpy as np

import decentral
from decentral.errors import DataError
from decentral.transport import mpi

touched: list[str] = []
sent: list[bytes] = []
stat, attribute = os.stat, mpi.Watched.__getattr__


def audit(event: str, arguments: Any) -> None:
    if event == "open":
        touched.append(str(arguments[0]))


def audited_stat(path: Any, **keys: Any) -> Any:
    touched.append(str(path))
    return stat(path, **keys)


def recorded(comm: Any, name: str) -> Any:
    found = attribute(comm, name)

    def call(*arguments: Any, **keys: Any) -> Any:
        buffer = arguments[0][0] if isinstance(arguments[0], list) and name[0].isupper() else arguments[0]
        result = found(*arguments, **keys)  # before it, the buffer of a broadcast's receiver holds freed memory
        sent.append(buffer.tobytes() if isinstance(buffer, np.ndarray) else repr(buffer).encode())
        return result

    return call if name.lower().startswith(("all", "gather", "scatter", "bcast")) else found


def main() -> None:
    warnings.simplefilter("ignore")
    sys.addaudithook(audit)
    os.stat, mpi.Watched.__getattr__ = audited_stat, recorded  # type: ignore[assignment, method-assign]
    rank = mpi.world().rank
    decentral.run(decentral.load("auto.toml"))
    short = decentral.run(decentral.load("faults.toml", ["rounds=6"]))
    assert decentral.run(decentral.load("faults.toml"), resume=True).rounds > short.rounds
    try:
        decentral.run(decentral.load("faults.toml", ["data.path=bad{agent}.csv", "data.fewest_rows=1"]))
    except DataError as error:
        Path(f"error{rank}").write_text(str(error))
    Path(f"touched{rank}").write_text("\n".join(touched))
    Path(f"sent{rank}").write_bytes(b"".join(sent))


if __name__ == "__main__":
    main()
