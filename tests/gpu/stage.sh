#!/usr/bin/env bash
# The stage `gpu` of launch/test.sh: the tests with the real CuPy, in one process and on 3 ranks. Arguments go to pytest.
#
#   bash tests/gpu/stage.sh -k top_k
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
bash tests/gpu/environment.sh

pytest=("$PWD/.venv-gpu/bin/python" -m pytest -q --strict-skips -p tests.gpu.plugin tests/gpu tests/kernels/gpu "$@")
serial=0
ranks=0
"${pytest[@]}" -m "not mpi" -n logical --maxprocesses 4 --dist worksteal || serial=$?
bash launch/mpirun.sh -n 3 "${pytest[@]}" -m mpi --with-mpi --color=no || ranks=$?

nothing_selected=5 # pytest's status; the arguments may select the tests of only one pass
case "$serial $ranks" in
  "0 0" | "0 $nothing_selected" | "$nothing_selected 0") exit 0 ;;
  *) exit 1 ;;
esac
