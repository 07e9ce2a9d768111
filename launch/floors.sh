#!/usr/bin/env bash
# A quick part of the tests with the oldest Python and packages that setup.py allows, in an environment of their own.
#
#   bash launch/floors.sh                 # after bash launch/setup.sh test
#   bash launch/floors.sh tests/graph     # these tests instead
#
# PyPI has PyTorch only with CUDA, which is gigabytes, so micromamba takes it from conda-forge. If that fails, PyPI's is used.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
venv=$(cd "${DECENTRAL_VENV:-.venv}" && pwd)
old=$venv/floors
pins=$("$venv/bin/python" launch/support/floors.py openmpi report data tune torch fastest)
torch=$(grep '^torch==' <<<"$pins")

if [[ $(cat "$old/pins" 2>/dev/null) != "$pins" ]]; then
  rm -rf "$old"
  from_pypi=$(grep -vxF "$torch" <<<"$pins")
  if ! { command -v micromamba && micromamba create -qy -p "$old" -c conda-forge python=3.14 pip "pytorch==${torch#*==}.0=cpu_generic*"; } >/dev/null; then
    rm -rf "$old"
    echo "floors: micromamba is missing or has failed, so $torch comes from PyPI" >&2
    python3.14 -m venv "$old" || { echo "floors: the oldest versions need micromamba, or python3.14 with venv" >&2; exit 2; }
    from_pypi=$pins
  fi
  # The tools are those of the other tests. pandas is not required, and takes a version that suits the old NumPy.
  "$old/bin/python" -m pip install --quiet --no-compile --only-binary :all: --disable-pip-version-check --root-user-action ignore \
    $from_pypi $(grep -oE '^pytest(-mpi)?==\S+' launch/support/requirements-test.txt) pandas
  echo "$pins" >"$old/pins"
fi

quick=(
  tests/{data,registry,random} tests/topologies/test_{files,topologies,attributes}.py
  tests/experiment/test_{checkpoint,notebook,starts_and_metrics}.py
  tests/graph/test_{graph,weights}.py tests/problems/test_{derivatives,sparse_models}.py
  tests/compressors/test_{definitions,places}.py tests/reductions/test_reductions.py tests/autotune/test_every_agent.py
  tests/report/test_{escaping,report_compare}.py tests/compat/test_stored.py tests/cli/test_first_steps.py tests/runner/test_sites.py
  tests/study/test_equal_samples.py tests/torch/test_{default_method,any_method,like_ddp,pruning}.py -k "not test_memory_grows"
)
[[ $# != 0 && $1 != --*-failures=* ]] || set -- "$@" "${quick[@]}" # launch/test.sh passes only that option
echo $pins
export PATH=$old/bin:$PATH PYTHONPATH=$PWD OMP_NUM_THREADS=1 OPENBLAS_NUM_THREADS=1 MPLBACKEND=Agg
unset PYTHONDONTWRITEBYTECODE
python -c "import torch" # without it, its tests would only be skipped
# Old packages use what their newer dependencies deprecate.
exec python -m pytest -q -m "not mpi" -rs -p no:cacheprovider -W ignore::DeprecationWarning "$@"
