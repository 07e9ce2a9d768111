"""The MCA parameters that the user or the site has set for Open MPI.

Our defaults are environment variables, which would override a parameter file. So they must leave out what is set already.
"""

import os
import re
import subprocess
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from decentral.cli.launch.program import file_text

PREFIX = re.compile(r"^(OMPI|PRTE|PMIX)_MCA_")
ASSIGNMENT = re.compile(r"(?m)^[ \t]*(\w+)[ \t]*=[ \t]*(.*?)[ \t]*$")
PROJECTS = ("openmpi", "prte", "pmix")
INFO_SECONDS = 10
FILE_LISTS = ("mca_base_param_files", "mca_param_files", "mca_base_envar_file_prefix", "tune")
"""The parameters, and the option, that name further files."""


def given_parameters(mpirun_file: str, options: Sequence[str]) -> dict[str, str]:
    """Return the parameters of files, variables and the `options` of mpirun, by their names without a prefix."""
    direct = {name_of(variable): value for variable, value in os.environ.items() if PREFIX.match(variable)}
    direct |= _of_options(options)
    files = [f"{folder}/{project}-mca-params.conf" for folder in _site_folders(mpirun_file) for project in PROJECTS]
    files += [os.path.expanduser(f"~/.{project}/mca-params.conf") for project in PROJECTS]
    for name in FILE_LISTS:
        files += re.split("[,:]", direct.get(name, ""))
    stored: dict[str, str] = {}
    for file in files:
        text = re.sub("#.*", "", file_text(file))
        stored |= dict(ASSIGNMENT.findall(text)) | _of_options(text.split())
    return stored | direct


def _site_folders(mpirun_file: str) -> list[str]:
    """Return the folders of the site's parameter files. Distributions move them, so the installation is asked."""
    installed = Path(mpirun_file).resolve().parents[1] / "etc"
    if installed == Path("/usr/etc"):  # Debian installs ompi_info separately.
        installed = Path("/etc/openmpi")
    folders = [str(installed)]
    command = [str(Path(mpirun_file).with_name("ompi_info")), "--path", "sysconfdir", "--parsable"]
    with suppress(OSError, subprocess.TimeoutExpired):
        answer = subprocess.run(command, input="", capture_output=True, text=True, timeout=INFO_SECONDS).stdout
        folders += re.findall(r"(?m)^path:sysconfdir:(.+)$", answer)
    return folders


def name_of(variable: str) -> str:
    """Return the parameter that an environment variable sets."""
    return PREFIX.sub("", variable)


def _of_options(options: Sequence[str]) -> dict[str, str]:
    found = {}
    padded = [*options, "", ""]
    for option, first, second in zip(options, padded[1:], padded[2:], strict=False):
        if re.fullmatch(r"--?\w*mca", option):
            found[first] = second
        elif option == "-x" and PREFIX.match(first):
            variable, _, value = first.partition("=")
            found[name_of(variable)] = value
        elif tune := re.fullmatch(r"--?tune(?:=(.*))?", option):
            found["tune"] = tune[1] or first
    return found
