"""Run a command for at most some seconds, like GNU's `timeout`, which macOS lacks.

python launch/support/time_limit.py SECONDS COMMAND...
"""

import signal
import subprocess
import sys

GRACE = 30
"""The seconds that the command has to stop its own children."""
TIMED_OUT = 124


def run(seconds: float, command: list[str]) -> int:
    """Return the exit status of the command, or `TIMED_OUT`."""
    process = subprocess.Popen(command)
    signal.signal(signal.SIGTERM, lambda *_: process.terminate())
    try:
        return process.wait(seconds)
    except subprocess.TimeoutExpired:
        print(f"stopped after {seconds:g} s: {' '.join(command)}", file=sys.stderr)
    process.terminate()
    try:
        process.wait(GRACE)
    except subprocess.TimeoutExpired:
        process.kill()
    return TIMED_OUT


if __name__ == "__main__":
    sys.exit(run(float(sys.argv[1]), sys.argv[2:]))
