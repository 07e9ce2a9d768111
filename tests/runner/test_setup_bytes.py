"""The bytes of the method and `overhead_bytes` add up to what the ranks' sockets have carried."""

import json
import sys
from contextlib import chdir

import pytest

from decentral.cli.printing import _print_traffic
from decentral.neighborhood import launched
from decentral.storage.run_record import RunRecord
from tests.support.mpirun import MPIRUN, mpirun

pytestmark = pytest.mark.skipif(
    MPIRUN is None or launched() > 1 or sys.platform != "linux", reason="needs mpirun on Linux, outside of mpirun"
)
OVER_TCP = {"pml": "ob1", "btl": "tcp,self", "btl_tcp_if_include": "lo", "mpi_yield_when_idle": "1"}


@pytest.fixture(scope="module")
def jobs(tmp_path_factory):
    with chdir(tmp_path_factory.mktemp("ranks")), pytest.MonkeyPatch.context() as patch:
        for key, value in OVER_TCP.items():
            patch.setenv(f"OMPI_MCA_{key}", value)
        status, out, err = mpirun(2, "-m", "mpi4py", "-m", "tests.runner.measured_setup", seconds=300)
    assert status == 0, err
    found = {job["name"]: job for job in map(json.loads, out.splitlines())}
    if not found["one-file"]["measured"]:
        pytest.skip("this MPI library does not use TCP")
    return found


@pytest.mark.parametrize("name", ["one-file", "resume", "restart", "starting-points", "kept-attempt"])
def test_the_count_is_the_measured_traffic_without_the_headers_of_mpi(jobs, name):
    record = jobs[name]["record"]
    counted = record["transport_bytes"] + sum(record["overhead_bytes"].values())
    assert 0.9 < counted / jobs[name]["measured"] <= 1


def test_the_jobs_have_restarted(jobs):
    assert len(jobs["restart"]["record"]["attempts"]) == 2
    assert jobs["kept-attempt"]["record"]["kept_restart"] == 0


def test_a_run_prints_them(jobs, capsys):
    record = RunRecord.of(jobs["one-file"]["record"])
    _print_traffic(record)
    assert f"setup {record.overhead_bytes['setup']:,}\n" in capsys.readouterr().out
