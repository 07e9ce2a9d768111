#!/usr/bin/env bash
# Make .venv-gpu, which has CuPy and also sees the packages of .venv (or DECENTRAL_VENV). In .venv, CuPy would change other tests.
# On a machine without a GPU, each Python of .venv-gpu gets the simulated one.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."
base=${DECENTRAL_VENV:-.venv}
venv=.venv-gpu
pins=tests/gpu/requirements.txt
simulator=$PWD/tests/gpu/simulator

say() { echo "gpu: $*"; }
die() { say "$*" >&2; exit 2; }
packages_of() { "$1/bin/python" -c 'import sysconfig; print(sysconfig.get_path("purelib"))'; }
has_gpu() { nvidia-smi -L >/dev/null 2>&1; }

[[ -x $base/bin/python ]] || die "there is no environment $base: run bash launch/setup.sh test"
if ! has_gpu; then
  [[ $(uname -sm) == "Linux x86_64" ]] || die "the simulated GPU needs Linux on x86-64, not $(uname -sm)"
  type -P make "${CXX:-g++}" >/dev/null || die "the simulated GPU needs make and g++ 12 or newer: apt-get install make g++"
fi

stamp="$(cksum <$pins) $(packages_of "$base") $PWD"
if [[ $(cat $venv/installed 2>/dev/null) != "$stamp" ]]; then
  say "installing the pinned packages of $pins into $venv"
  "$base/bin/python" -m venv --clear --without-pip $venv
  echo "import site; site.addsitedir('$(packages_of "$base")')" >"$(packages_of $venv)/base.pth"
  $venv/bin/python -m pip install --quiet --disable-pip-version-check --no-compile --no-deps --ignore-installed -r $pins
  echo "$stamp" >$venv/installed
fi

startup=$(packages_of $venv)/simgpu.pth
if has_gpu; then
  say "using this machine's GPU"
  rm -f "$startup"
else
  say "this machine shows no NVIDIA GPU: using the simulated one"
  make --silent --jobs 4 --directory "$simulator"
  printf '%s\n' "$simulator" "import simgpu; simgpu.install()" >"$startup"
fi
