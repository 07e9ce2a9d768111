#!/usr/bin/env bash
# Create the conda environments of tests/mpis and tests/slurm in .venv/conda, unless they are up to date.
#
#   decentral   MPICH with conda's mpi4py, made by the commands of "With conda" in docs/installation.md
#   intel       Intel MPI with PyPI's mpi4py, on the newest Python
#
# Both compile the kernels into this clone, where any Python of the same version loads them. So keep their optimization.
set -eo pipefail # conda's activation scripts read unset variables
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
command -v micromamba >/dev/null || { echo "environments: there is no micromamba, so the tests of other MPIs will be skipped"; exit 0; }
[[ $(uname -m) == x86_64 ]] || { echo "environments: not x86-64, so the tests of other MPIs will be skipped"; exit 0; }

export MAMBA_ROOT_PREFIX=$(realpath -m "${DECENTRAL_VENV:-.venv}")/conda MAMBA_ALWAYS_YES=true MAMBA_QUIET=true
export PIP_QUIET=1 PIP_NO_COMPILE=0 PIP_ROOT_USER_ACTION=ignore PIP_DISABLE_PIP_VERSION_CHECK=1
manual=$(sed -n '/^## With conda/,/^```$/p' docs/installation.md | sed '1,/^```bash/d; $d')
stamp=$(cat - launch/environment.yml setup.py decentral/kernels/*.[ch] tests/mpis/environments.sh <<<"$manual" | cksum)
[[ $(cat "$MAMBA_ROOT_PREFIX/installed" 2>/dev/null) != "$stamp" ]] || exit 0
rm -rf "$MAMBA_ROOT_PREFIX/envs" "$MAMBA_ROOT_PREFIX/installed"

eval "$(micromamba shell hook --shell bash)"
conda() { micromamba "$@"; }
eval "$manual"

micromamba create -n intel -c conda-forge python=3.15 impi_rt pip
micromamba activate intel
pip install -e ".[mpi,data]"
echo "$stamp" >"$MAMBA_ROOT_PREFIX/installed"
