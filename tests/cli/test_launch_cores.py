"""`decentral launch` starts what plain mpirun starts, and leaves a rank its cores."""

import os
import subprocess
import sys

import pytest

from decentral.cli.launch.across_hosts import keepalive
from decentral.cli.launch.parameters import given_parameters
from decentral.launcher import launched
from tests.support.mpirun import MPIRUN, PLAIN_MPIRUN

pytestmark = pytest.mark.skipif(MPIRUN is None or launched() > 1, reason="needs mpirun, outside of mpirun")
COUNT = "import os; print('cores', len(os.sched_getaffinity(0)))"
RUN = "import decentral; decentral.run(dict(algorithm='nids', graph='ring:3', problem='quadratic', rounds=2))"
LAUNCH = (sys.executable, "-m", "decentral", "launch")


def started(launcher, options, code, folder, **variables):
    inherited = {name: value for name, value in os.environ.items() if "_MCA_" not in name}
    variables = inherited | {"OMPI_ALLOW_RUN_AS_ROOT": "1", "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1"} | variables
    command = [*launcher, "-n", "1", *options.split(), sys.executable, "-c", code]
    return subprocess.run(command, env=variables, cwd=folder, capture_output=True, text=True, timeout=120)


@pytest.mark.parametrize(
    ("options", "variables"),
    [
        ("--map-by slot:PE=1", {}),
        ("--map-by=node:pe=1 --host localhost", {}),
        ("--cpus-per-rank 1", {}),
        ("--cpus-per-rank 1 --host localhost", {}),
        ("--cpu-list 0", {}),
        ("--map-by ppr:1:core", {}),
        ("--bind-to core --host localhost:1", {}),
        ("", {"PRTE_MCA_rmaps_default_mapping_policy": "slot:PE=1"}),
    ],
    ids=str,
)
def test_chosen_cores_are_those_of_plain_mpirun(options, variables, tmp_path):
    plain, ours = (started(launcher, options, COUNT, tmp_path, **variables) for launcher in (PLAIN_MPIRUN, LAUNCH))
    assert (ours.returncode, ours.stdout) == (plain.returncode, plain.stdout), ours.stderr


@pytest.mark.parametrize("options", ["--host localhost:1", "--host localhost:1 --map-by node", "--host localhost"])
def test_otherwise_a_rank_has_all_cores(options, tmp_path):
    assert f"cores {len(os.sched_getaffinity(0))}" in started(LAUNCH, options, COUNT, tmp_path).stdout


@pytest.mark.parametrize("binding", ["hwthread", "none"])
def test_a_rank_with_too_few_cores_says_so(binding, tmp_path):
    done = started(PLAIN_MPIRUN, f"--bind-to {binding}", RUN, tmp_path, DECENTRAL_THREADS="2")
    is_short = os.cpu_count() > 1 and (binding != "none" or len(os.sched_getaffinity(0)) == 1)
    assert done.returncode == 0 and ("has 2 threads, but is bound to 1 of" in done.stderr) == is_short


def test_the_installation_is_asked_for_the_parameters_of_its_site(tmp_path, monkeypatch):
    (tmp_path / "openmpi-mca-params.conf").write_text("btl_tcp_if_include = ib0\n")
    monkeypatch.setenv("OPAL_SYSCONFDIR", str(tmp_path))
    assert given_parameters(MPIRUN, [])["btl_tcp_if_include"] == "ib0"


def test_keepalive_has_the_names_of_both_versions():
    variables = keepalive(60, {"prte_keepalive_time": "99"})
    assert variables["PRTE_MCA_prte_keepalive_probes"] == variables["PRTE_MCA_oob_tcp_keepalive_probes"]
    assert not any(name.endswith("_time") for name in variables)
