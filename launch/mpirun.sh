#!/usr/bin/env bash
# `decentral launch` in the clone's environment (.venv, or DECENTRAL_VENV), which need not be activated or have the package yet.
# The command is passed to mpirun as it is.
#
#   launch/mpirun.sh -n 8 python -m decentral run config.toml
#   DRY_RUN=1 launch/mpirun.sh -n 8 true      # prints the command
#   launch/mpirun.sh --restarts 5 -n 8 python -m decentral run config.toml    # a run that is lost goes on from its last checkpoint
set -euo pipefail
(($#)) || { echo "usage: launch/mpirun.sh [--restarts TIMES] -n RANKS command..." >&2; exit 2; }
clone=$(CDPATH= cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
venv=${DECENTRAL_VENV:-$clone/.venv}
for python in "$venv/bin/python" "$clone/.venv/bin/python" "${PYTHON:-}" python3 python3.14 python3.15; do
  [[ $python == */* && -x $python ]] || "$python" -c 'import sys; sys.exit(sys.version_info < (3, 14))' &>/dev/null || continue
  # The launcher needs only the standard library. The ranks do not inherit this search path.
  exec "$python" -I -c 'import sys
sys.path.insert(0, sys.argv[1])
from decentral.cli.launch import script
sys.exit(script(*sys.argv[2:]))' "$clone" "$venv" "$@"
done
echo "mpirun.sh: there is no Python 3.14 or newer: bash launch/setup.sh makes an environment" >&2
exit 2
