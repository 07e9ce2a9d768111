"""`decentral init`: a commented configuration, or a job script for Slurm, to start from."""

import os
import shlex
import sys
from pathlib import Path

from decentral.errors import ConfigError

TEMPLATE = Path(__file__).with_name("templates") / "config.toml"
JOB_SUFFIXES = (".sh", ".sbatch", ".slurm")
JOB = """#!/usr/bin/env bash
# A Slurm job with one rank per task. Options before this file go to Slurm, and the rest to `decentral launch`:
#
#   sbatch --nodes=2 --ntasks-per-node=4 {name} check
#   sbatch --ntasks=8 --time=24:00:00 {name} config.toml --resume
#   sbatch --ntasks=8 --cpus-per-task=4 {name} train.py
#   sbatch --array=1-10 {name} config.toml --set seed=%a
#SBATCH --job-name=decentral
#SBATCH --time=00:30:00
#SBATCH --requeue
#SBATCH --open-mode=append

# module load openmpi
# With exec, a job that stops for its time limit ends as TIMEOUT, and not as FAILED.
exec {python} -P -m decentral launch "$@"
"""


def write_starter(file: Path, force: bool) -> None:
    """Write the configuration or job script, and print what to do next. A folder gets a file config.toml."""
    try:
        if file.is_dir():
            file /= TEMPLATE.name
        if not file.suffix:
            file = file.with_suffix(".toml")
        is_job = file.suffix.lower() in JOB_SUFFIXES
        if file.suffix.lower() != ".toml" and not is_job:
            raise ConfigError(
                f'"{file}": the name of a configuration ends in .toml, as in {file.with_suffix(".toml")}, '
                "and that of a job script for Slurm in .sh"
            )
        name = shlex.quote(f"./{file}" if str(file).startswith("-") else str(file))
        job = JOB.format(name=name, python=shlex.quote(sys.executable))
        if not file.parent.exists():
            file.parent.mkdir(parents=True)
        with file.open("wb" if force else "xb") as stream:
            stream.write(os.fsencode(job) if is_job else TEMPLATE.read_bytes())
    except FileExistsError:
        raise ConfigError(f"{file} exists: give another name, or --force to overwrite it") from None
    except OSError as error:
        raise ConfigError(f"cannot write {file}: {error.strerror}") from None
    print(f"wrote     {file}")
    if is_job:
        print(f"next      sbatch --ntasks=4 {name} check\n          sbatch --ntasks=4 {name} config.toml")
        return
    print(f"next      decentral show {name}\n          decentral run {name}\n          decentral launch -n 4 {name}")
