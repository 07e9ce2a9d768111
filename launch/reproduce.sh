#!/usr/bin/env bash
# Run the studies under results/, and write their tables and figures. Finished runs are kept, so the command resumes where it stopped.
#
#   bash launch/reproduce.sh --list          # the commands, and how long they take
#   bash launch/reproduce.sh                 # all folders; further arguments go to `decentral study`, e.g. --workers 4
#   bash launch/reproduce.sh topology        # results/topology; more folders may follow
#
# A study or script is run if it has a line "# It takes 3 minutes on two cores.". One with a line "# It needs root." or
# "# It needs an idle machine." is only listed. results/reference is built from the demo.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."
export LC_COLLATE=C
shopt -s nullglob
die() { echo "reproduce: $*" >&2; exit 2; }

known=()
for folder in results/*/; do # not those that studies write
  [[ ! -f $folder/README.md && ! -f $folder/tables.py ]] || known+=("$(basename "$folder")")
done
list= folders=() options=()
while [[ ${1--} != -* || ${1:-} == --list ]]; do
  if [[ $1 == --list ]]; then list=1; else folders+=("$(basename "$1")"); fi
  shift
done
for option in "$@"; do
  if [[ $option == --list ]]; then list=1; else options+=("$option"); fi
done
[[ ${folders[*]:-} ]] || folders=("${known[@]}")

line() { grep -m 1 "^# It $1 " "$2" || true; }
files_of() { # the studies of a folder, then its scripts
  [[ $1 != reference ]] || echo launch/demo.sh
  for file in "results/$1"/*.toml "results/$1"/*.py; do echo "$file"; done
}
is_run() { [[ $(line takes "$1") && ! $(line needs "$1") =~ root|idle ]]; }
seconds_of() {
  [[ $(line takes "$1") =~ ^#\ It\ takes\ (about\ )?(an?|[0-9]+(\.[0-9]+)?)\ (second|minute|hour) ]] ||
    die "$1 says \"$(line takes "$1")\": write it as \"# It takes 3 minutes on two cores.\", in seconds, minutes or hours"
  awk -v n="${BASH_REMATCH[2]}" -v unit="${BASH_REMATCH[4]}" \
    'BEGIN { printf "%d", (n ~ /^a/ ? 1 : n) * (unit == "hour" ? 3600 : unit == "minute" ? 60 : 1) }'
}

seconds=0
for folder in "${folders[@]}"; do
  [[ -d results/$folder ]] || die "there is no folder results/$folder; the folders are: ${known[*]}"
  found=
  for file in $(files_of "$folder"); do
    [[ ! $(line takes "$file")$(line needs "$file") ]] || found=1
    if is_run "$file"; then
      own=$(seconds_of "$file")
      seconds=$((seconds + own))
    fi
  done
  [[ $found || -f results/$folder/tables.py ]] || die "there is no study in results/$folder; the folders are: ${known[*]}"
done
minutes=$(((seconds + 59) / 60))
echo "reproduce: this takes about $minutes minute$( ((minutes == 1)) || echo s) on two cores, less what is finished already"

[[ $list ]] || bash launch/setup.sh test # the scripts need more than PyTorch
PATH=$(realpath -m "${DECENTRAL_VENV:-.venv}")/bin:$PATH
export PYTHONPATH=$PWD${PYTHONPATH:+:$PYTHONPATH} # Scripts import each other as results.FOLDER.NAME.

status=0
step() { # a comment, then the command
  echo "\$ ${*:2}${1:+    $1}"
  [[ ! $list ]] || return 0
  local ended=0
  "${@:2}" || ended=$?
  ((ended < 128)) || exit $ended # Ctrl-C ends all of them
  ((ended == 0)) || { status=1 && echo "reproduce: failed: ${*:2}" >&2; }
}
for folder in "${folders[@]}"; do
  for file in $(files_of "$folder"); do
    if is_run "$file"; then
      case $file in
        *.toml) step "$(line takes "$file")" decentral study "$file" ${options[@]+"${options[@]}"} ;;
        *.py) step "$(line takes "$file")" python "$file" ;;
        *.sh) step "$(line takes "$file")" bash "$file" ;;
      esac
    elif [[ $(line needs "$file") ]]; then
      echo "not run: $file    $(line needs "$file")"
    fi
  done
  [[ ! -f results/$folder/tables.py ]] || step "" python results/build.py "$folder"
done
exit $status
