#!/usr/bin/env bash
# Check the style, and run the tests.
# A skip that tests/skips.py does not list is a failure, and so is a failed C build on a machine with a compiler.
#
#   bash launch/test.sh                      # the tests marked `core`, in one process and on 3 ranks
#   bash launch/test.sh --quick              # the same without the pass on 3 ranks
#   bash launch/test.sh --all                # types, the manual, all tests, 8 ranks, Slurm, and the oldest versions
#   bash launch/test.sh tests/graph          # types, the manual, and all serial tests of these paths
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
case ${1:-} in
  "" | --quick) bash launch/setup.sh core ;;
  *) bash launch/setup.sh test ;;
esac
PATH=$(cd "${DECENTRAL_VENV:-.venv}/bin" && pwd):$PATH
export OMP_NUM_THREADS=1 OPENBLAS_NUM_THREADS=1 MPLBACKEND=Agg
export DECENTRAL_DATA_SOURCE=${DECENTRAL_DATA_SOURCE:-index} # no test needs a publisher's server
unset PYTHONDONTWRITEBYTECODE # else hundreds of processes compile the same modules
# Some tests wait, so there is one worker more than there are cores.
cores=$(env -u OMP_NUM_THREADS nproc)
workers=(-n $((cores < 4 ? cores + 1 : 4)) --dist worksteal)
failed=()
step() { # a title, then a command; a failure is remembered and the rest still runs
  echo; echo "== $1"; shift
  "$@" || failed+=("$*")
}
scratch=$(mktemp -d)
titles=() jobs=()
trap 'kill $(jobs -p) 2>/dev/null || true; rm -rf "$scratch"' EXIT
beside() { # a step that mostly waits, and so runs beside the others; `collect` prints its output
  titles+=("$1"); shift
  "$@" &>"$scratch/${#jobs[@]}.log" & jobs+=($!)
}
collect() {
  for i in "${!jobs[@]}"; do
    echo; echo "== ${titles[i]}"
    wait "${jobs[i]}" || failed+=("${titles[i]}")
    cat "$scratch/$i.log"
  done
}
serially() { python -m pytest -q --strict-skips "$@"; }
on_ranks() { # a number, then arguments of pytest
  local ranks=$1; shift
  timeout 1200 bash launch/mpirun.sh -n "$ranks" python -m pytest -q --strict-skips -x --color=no --with-mpi "$@"
}
check_style() {
  step "style" ruff check --quiet --output-format concise .
  step "format" ruff format --check --quiet --output-format concise .
}
check_types_and_manual() {
  step "types" mypy --num-workers 2
  step "manual" mkdocs build --strict --site-dir "$scratch/site"
}

python -c 'from decentral.data import load
for name in "breast-cancer", "digits", "wine", "iris", "diabetes": load(name)' # else some test is the first, and sees what that says
check_style
case ${1:-} in
  "")
    step "core tests" serially -m "core and not mpi" "${workers[@]}"
    step "core tests on 3 ranks" on_ranks 3 -m "core and mpi"
    ;;
  --quick)
    step "core tests" serially -m "core and not mpi" "${workers[@]}"
    ;;
  --all)
    beside "the oldest versions" bash launch/floors.sh
    beside "jobs on Slurm" python -m pytest -q --strict-skips -p no:cacheprovider tests/slurm -m slurm
    check_types_and_manual
    step "serial tests" serially -m "not mpi and not slurm" "${workers[@]}"
    collect
    step "tests on 3 ranks" on_ranks 3 -m mpi
    step "the same bits on 8 ranks" on_ranks 8 -m mpi tests/layout
    ;;
  *)
    check_types_and_manual
    step "serial tests" serially -m "not mpi" "$@"
    ;;
esac

echo
[[ ${#failed[@]} == 0 ]] || { printf 'FAILED: %s\n' "${failed[@]}"; exit 1; }
echo "all passed"
