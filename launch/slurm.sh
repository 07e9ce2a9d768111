#!/usr/bin/env bash
# A Slurm job that calls `decentral launch` in the clone's environment, with one rank per task.
#
# Load your MPI module. Once, on the login node:
#
#   DECENTRAL_MPI=system bash launch/setup.sh
#
# For each experiment. What stands before launch/slurm.sh is for Slurm, and overrides the #SBATCH lines below:
#
#   sbatch --ntasks=64 launch/slurm.sh config.toml --set graph.agents=64
#   sbatch --nodes=2 --ntasks-per-node=32 launch/slurm.sh config.toml --set graph.agents=64
#   sbatch --array=1-10 --ntasks=8 launch/slurm.sh config.toml --set seed=%a    # ten runs; %a is the number of each
#   sbatch --ntasks=64 launch/slurm.sh study study.toml                # many runs, of which each task does its share
#   sbatch --array=1-16 --ntasks=1 launch/slurm.sh study study.toml --only %a/16
#   sbatch --ntasks=8 --cpus-per-task=4 launch/slurm.sh train.py       # a training loop of your own, with peers.save and peers.resume
#   sbatch --ntasks=8 launch/slurm.sh config.toml --set transport.on_loss=continue     # goes on without ranks that die (Open MPI 5)
#   DRY_RUN=1 SLURM_NTASKS=8 launch/slurm.sh config.toml               # prints what a job with eight tasks would do
#
# Without a number of tasks, Slurm gives the job one task per node. On one node, a single rank then runs all agents.
# A job that is near its time limit, or is cancelled, writes a checkpoint. --resume continues it, with any --ntasks.
# When a node fails, Slurm starts the job again, with as many tasks, and the run continues from its last checkpoint. Not so with --no-kill.
#SBATCH --job-name=decentral
#SBATCH --cpus-per-task=1
#SBATCH --time=00:30:00
#SBATCH --requeue
#SBATCH --open-mode=append
set -euo pipefail
[[ $# != 0 ]] || { echo "usage: sbatch [options of Slurm] launch/slurm.sh config.toml [options of decentral run]" >&2; exit 2; }
case $1 in
  check) file=. command=(python -m decentral) ;;
  study | tune) file=${2:-} command=(python -m decentral) ;;
  *.py) file=$1 command=(python) ;;
  *) file=$1 command=(python -m decentral run) ;;
esac
[[ -e $file || $file == *%a* ]] || { echo "slurm.sh: there is no file $PWD/$file" >&2; exit 2; }
if [[ -z ${DECENTRAL_VENV:-} && ! -f .venv/bin/activate ]]; then # that of the clone; Slurm runs a copy of this file
  here=$(realpath "${BASH_SOURCE[0]}")
  [[ -z ${SLURM_JOB_ID:-} ]] || here=$(scontrol show job "$SLURM_JOB_ID" | sed -n '/^ *Command=/{s/^ *Command=//; s/\.sh .*/.sh/; h}; ${x; p}')
  DECENTRAL_VENV=$(dirname "$(dirname "$here")")/.venv
fi
venv=${DECENTRAL_VENV:-.venv}
[[ -f $venv/bin/activate ]] || { echo "slurm.sh: there is no $(realpath -m "$venv"): bash launch/setup.sh makes it, and DECENTRAL_VENV names another" >&2; exit 2; }
. "$venv/bin/activate"
# module load openmpi      # the MPI of the setup
if [[ -n ${DRY_RUN:-} ]]; then
  echo "in $PWD, with $(command -v python):"
fi
exec python -c 'import sys; from decentral.cli.launch import slurm_script; sys.exit(slurm_script(*sys.argv[1:]))' "${command[@]}" "$@"
