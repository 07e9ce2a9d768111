#!/usr/bin/env bash
# Check the style, and run the tests.
# A skip that tests/skips.py does not list is a failure, and so is a failed C build on a machine with a compiler.
#
#   bash launch/test.sh                      # the tests marked `core`, in one process and on 3 ranks
#   bash launch/test.sh --quick              # the same without the pass on 3 ranks
#   bash launch/test.sh --all                # types, the manual, the tests of CI, 8 ranks, Slurm, other MPIs and the oldest versions
#   bash launch/test.sh --stage types ranks  # only these stages; CONTRIBUTING.md lists them
#   bash launch/test.sh --stage gpu          # the real CuPy, on a GPU or a simulated one; not a part of --all
#   bash launch/test.sh --stage long         # the serial tests that wait for DECENTRAL_ALL_CASES; not a part of --all
#   bash launch/test.sh --failed             # only what failed when its stage last ran
#   bash launch/test.sh tests/graph          # types, the manual, and all serial tests of these paths
#
# This script must work on macOS, with bash 3.2 and without GNU's programs.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
known="style format core core-ranks types manual ranks layout floors mpis slurm numerics serial gpu long"
numerics="algorithms autotune compressors graph invariants paper problems reductions report testing timing topologies" # folders of tests/
records=.pytest_cache/stages # has a file for each stage that has not passed, with its failed tests
times=.pytest_cache/times # has the seconds of each stage of the last run, and the processor time of each test
refuse() { echo "test.sh: $1: give one or more of $known" >&2; exit 2; }

mode=${1:-}
record_option=--record-failures
case $mode in
  "") stages="style format core core-ranks" ;;
  --quick) stages="style format core" ;;
  --all) stages="style format mpis floors numerics types manual ranks layout slurm serial" ;;
  --stage)
    shift
    stages=${*:-}
    [[ -n $stages ]] || refuse "--stage needs a name"
    for stage in $stages; do
      [[ " $known " == *" $stage "* ]] || refuse "there is no stage $stage"
    done
    ;;
  --failed)
    shift
    record_option=--repeat-failures
    stages=
    for stage in $known; do
      [[ ! -e $records/$stage ]] || stages="$stages $stage"
    done
    [[ ! -s $records/paths ]] || stages="$stages paths"
    [[ -n $stages ]] || { echo "no failure is recorded"; exit 0; }
    ;;
  *) stages="style format types manual paths" ;;
esac

packages=core
for stage in $stages; do
  [[ " style format core core-ranks " == *" $stage "* ]] || packages=test
done
bash launch/setup.sh $packages
PATH=$(cd "${DECENTRAL_VENV:-.venv}/bin" && pwd):$PATH
export OMP_NUM_THREADS=1 OPENBLAS_NUM_THREADS=1 VECLIB_MAXIMUM_THREADS=1 MPLBACKEND=Agg
export DECENTRAL_DATA_SOURCE=${DECENTRAL_DATA_SOURCE:-index} # no test needs a publisher's server
unset PYTHONDONTWRITEBYTECODE # else hundreds of processes compile the same modules
cores=$(python -c 'from decentral.host import own_cores; print(len(own_cores()))')
python -c 'import os, sys
for folder in sys.argv[1:]: os.makedirs(folder, exist_ok=True)' $records $times
rm -f $times/*
python -c 'from decentral.data import load
for name in "breast-cancer", "digits", "wine", "iris", "diabetes": load(name)' # else some test is the first, and sees what that says
scratch=$(mktemp -d)
trap 'kill $(jobs -p) 2>/dev/null || true; rm -rf "$scratch"' EXIT

exec_stage() { # a stage, then the arguments of this script; call it in a subshell
  local stage=$1; shift
  [[ $mode == --failed ]] || : >"$records/$stage"
  local workers=$((cores < 4 ? cores : 4))
  [[ $stage != serial ]] || workers=$((cores < 4 ? cores + 1 : 4)) # some of these tests wait
  [[ ! -s $records/$stage ]] || workers=0 # a few failed tests are not worth their start
  local record=$record_option=$records/$stage
  local pytest="python -m pytest -q --strict-skips $record --record-times=$times/tests"
  local in_parallel="$pytest -n $workers --dist worksteal"
  local mpirun="python launch/support/time_limit.py 3600 bash launch/mpirun.sh"
  local on_ranks="$pytest --color=no --with-mpi"
  case $stage in
    style) exec ruff check --quiet --output-format concise . ;;
    format) exec ruff format --check --quiet --output-format concise . ;;
    core) exec $in_parallel -m "core and not mpi" ;;
    core-ranks) exec $mpirun -n 3 $on_ranks -m "core and mpi" ;;
    types) exec mypy ;;
    manual) exec mkdocs build --strict --site-dir "$scratch/site" ;;
    ranks) exec $mpirun -n 3 $on_ranks -m mpi ;;
    layout) exec $mpirun -n 8 $on_ranks -m mpi tests/layout ;;
    floors) exec bash launch/floors.sh "$record" ;;
    mpis) exec bash tests/mpis/environments.sh ;;
    slurm) exec $pytest -p no:cacheprovider tests/slurm -m slurm ;;
    numerics) exec $pytest -m "not mpi" $(printf 'tests/%s ' $numerics) ;;
    serial) exec $in_parallel -m "not mpi and not slurm" $(printf -- '--ignore=tests/%s ' $numerics) ;;
    gpu) exec bash tests/gpu/stage.sh "$record" --record-times=$times/tests ;;
    long) DECENTRAL_ALL_CASES=1 exec $in_parallel -m "long and not mpi" ;;
    paths) exec $pytest -m "not mpi" "$@" ;;
  esac
}

note_time() { printf '%-10s %5d s\n' "$1" $SECONDS >>$times/stages; }

timed_stage() { # call it in the background
  local status=0
  SECONDS=0
  exec_stage "$1" &
  trap "kill $!" TERM
  wait $! || status=$?
  note_time "$1"
  return $status
}

failed=
passes() { rm -f "$records/$1"; }
fails() { echo "FAILED: $1"; failed="$failed $1"; }

beside=
for stage in $stages; do
  # Otherwise all ranks, and then all workers, would compile the same modules at the same time. The stages report any error.
  [[ $mode != --all || $stage != numerics ]] || python -m pytest --strict-skips --collect-only >/dev/null || true
  if [[ $mode == --all && " floors numerics slurm " == *" $stage "* ]]; then
    # These leave a core free, so they run beside the next stages. Their failures appear at once, on stderr.
    timed_stage $stage >"$scratch/$stage.log" &
    beside="$beside $stage:$!"
  else
    echo; echo "== $stage"
    SECONDS=0
    if (exec_stage $stage "$@"); then passes $stage; else fails $stage; fi
    note_time $stage
  fi
done
for job in $beside; do
  stage=${job%:*}
  echo; echo "== $stage"
  if wait "${job#*:}"; then passes $stage; else fails $stage; fi
  cat "$scratch/$stage.log"
done

echo; echo "Time of each stage:"; echo "$(<$times/stages)"; echo
[[ ! -s $times/tests ]] || { python -m tests.times $times/tests; echo; }
if [[ -n $failed ]]; then
  echo "FAILED:$failed"
  echo "To repeat only the failures: bash launch/test.sh --failed"
  exit 1
elif [[ $mode == --failed ]]; then
  echo "the last failures passed; other tests did not run"
else
  echo "all passed"
fi
