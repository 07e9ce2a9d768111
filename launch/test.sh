#!/usr/bin/env bash
# Check style and types, and run the tests.
# A skip that tests/skips.py does not list is a failure, and so is a failed C build on a machine with a compiler.
#
#   bash launch/test.sh                      # every method, and the transport and join on 3 ranks
#   bash launch/test.sh --all                # also the oldest versions, Slurm, emulated hosts, the CUDA emulator, the frameworks,
#                                            # the manual's examples, 8 ranks, and the tests marked `extended`
#   bash launch/test.sh --quick              # style, and a part of the serial tests
#   bash launch/test.sh tests/graph          # the checks, and all serial tests of these paths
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
# Only --all runs these. Leaving them out by path also saves the time to import them.
extended=(
  tests/integrations tests/kernels/gpu tests/slurm/test_jobs.py tests/runner/test_{kills,lab}.py
  tests/torch/test_{agents,compress,jobs,recipes}.py tests/documents/test_{examples,install}.py
)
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
files_for_ranks() { grep -rl --include='*.py' 'mark\.mpi' tests | LC_ALL=C sort; }
check_source() {
  step "style" ruff check --quiet --output-format concise .
  step "format" ruff format --check --quiet --output-format concise .
  step "types" mypy --num-workers 2
  step "manual" mkdocs build --strict --site-dir "$scratch/site"
}

python -c 'from decentral.data import load
for name in "breast-cancer", "digits", "wine", "iris", "diabetes": load(name)' # else some test is the first, and sees what that says
case ${1:-} in
  "")
    check_source
    step "serial tests" serially -m "not mpi and not extended" "${workers[@]}" "${extended[@]/#/--ignore=}"
    step "tests on 3 ranks" on_ranks 3 -m "mpi and not extended" $(files_for_ranks | grep -vF "${extended[@]/#/-e}")
    ;;
  --all)
    beside "the oldest versions" bash launch/floors.sh
    beside "jobs on Slurm" python -m pytest -q --strict-skips -p no:cacheprovider tests/slurm -m slurm
    check_source
    step "serial tests" serially -m "not mpi and not slurm" "${workers[@]}"
    collect
    step "tests on 3 ranks" on_ranks 3 -m mpi $(files_for_ranks)
    step "the same bits on 8 ranks" on_ranks 8 -m mpi tests/layout
    ;;
  *)
    check_source
    step "serial tests" serially -m "not mpi" "$@"
    ;;
esac

echo
[[ ${#failed[@]} == 0 ]] || { printf 'FAILED: %s\n' "${failed[@]}"; exit 1; }
echo "all passed"
