#!/usr/bin/env bash
# All tests: style, types, the manual, the serial tests, the tests of the transport on 3 ranks, on 8 ranks that a method computes the
# same bits, jobs on a real Slurm, and a part of the tests with the oldest versions that setup.py allows.
# A skip that tests/skips.py does not list is a failure, and so is a failed C build on a machine with a compiler.
#
#   bash launch/test.sh                      # everything
#   bash launch/test.sh --quick              # style, and a part of the serial tests, about a minute
#   bash launch/test.sh tests/graph          # the checks, and these tests only
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
bash launch/setup.sh test
PATH=$(cd "${DECENTRAL_VENV:-.venv}/bin" && pwd):$PATH
export OMP_NUM_THREADS=1 OPENBLAS_NUM_THREADS=1 MPLBACKEND=Agg
export DECENTRAL_DATA_SOURCE=${DECENTRAL_DATA_SOURCE:-index} # no test needs a publisher's server
unset PYTHONDONTWRITEBYTECODE # else hundreds of processes compile the same modules
if [[ ${1:-} == --quick ]]; then
  ruff check --quiet --output-format concise .
  ruff format --check --quiet --output-format concise .
  exec python -m pytest -q --strict-skips -n 2 -m "not mpi and not slow" tests/{experiment,graph,invariants,loop,random,reductions,registry,topologies} \
    tests/compressors/test_definitions.py tests/documents/test_imports.py tests/report/test_report_compare.py
fi
paths=("$@") workers=()
# Some tests wait, so there is one worker more than there are cores.
cores=$(env -u OMP_NUM_THREADS nproc)
[[ $# != 0 ]] || workers=(-n $((cores < 4 ? cores + 1 : 4)) --dist worksteal)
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
on_ranks() { # a number, then files
  local ranks=$1; shift
  timeout 1200 bash launch/mpirun.sh -n "$ranks" python -m pytest -q --strict-skips -x --color=no --with-mpi -m mpi "$@"
}

python -c 'from decentral.data import load
for name in "breast-cancer", "digits", "wine", "iris", "diabetes": load(name)' # else some test is the first, and sees what that says
serial="not mpi"
if [[ ${#paths[@]} == 0 ]]; then
  beside "the oldest versions" bash launch/floors.sh
  beside "jobs on Slurm" python -m pytest -q --strict-skips -p no:cacheprovider tests/slurm -m slurm
  serial="not mpi and not slurm"
fi
step "style" ruff check --quiet --output-format concise .
step "format" ruff format --check --quiet --output-format concise .
step "types" mypy --num-workers 2
step "manual" mkdocs build --strict --site-dir "$scratch/site"
step "serial tests" python -m pytest -q --strict-skips -m "$serial" "${workers[@]}" "${paths[@]}"
collect
if [[ ${#paths[@]} == 0 ]]; then
  # Ranks collect only the files that have tests for them.
  step "tests of the transport on 3 ranks" on_ranks 3 $(grep -rl --include=*.py "mark\.mpi" tests)
  step "the same bits on 8 ranks" on_ranks 8 tests/layout
fi

echo
[[ ${#failed[@]} == 0 ]] || { printf 'FAILED: %s\n' "${failed[@]}"; exit 1; }
echo "all passed"
