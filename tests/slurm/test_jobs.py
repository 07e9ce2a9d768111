"""Jobs on a real Slurm. They mostly wait, so all selected cases run at the same time, each in a thread and a folder of its own."""

import json
import math
import re
import shutil
import sys
import tempfile
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import NamedTuple

import pytest

from decentral.cli.starter import write_starter
from decentral.storage.records import read_final
from tests.mpis import conda
from tests.slurm.cluster import Cluster, Job, obstacle, pmix_folder, wait_for

pytestmark = pytest.mark.slurm
SCRIPT = Path(__file__).parents[2] / "launch" / "slurm.sh"
TWO_NODES = ("--nodes=2", "--ntasks=2", "--time=5")
ONE_NODE = ("--nodes=1", "--ntasks=2", "--time=5")
CASES: dict[str, Callable[[User], None]] = {}
RACE_IN_MPI_INIT = re.compile(r"mca_pml_ob1_recv_frag_callback_match\+.*ompi_mpi_init\+", re.DOTALL)
"""The backtrace of https://github.com/open-mpi/ompi/issues/12495, which ends a rank before MPI has started."""


def case(function: Callable[[User], None]) -> Callable[[User], None]:
    CASES[function.__name__] = function
    return function


class User:
    """A working folder with the files of files/, and the job script of `decentral init`."""

    def __init__(self, cluster: Cluster, name: str, reference: Future[bytes] | None = None, mpi: str | None = None):
        self.cluster, self.folder, self._reference, self.mpi = cluster, cluster.folder / name, reference, mpi
        self.python, self.variables = sys.executable, {}
        shutil.copytree(Path(__file__).with_name("files"), self.folder)
        if mpi is None:
            write_starter(self.folder / "job.sh", force=False)
        else:
            self.python, self.variables = conda.python(mpi), conda.activated(mpi)
            cluster.output("decentral", "init", "job.sh", cwd=self.folder, **self.variables)

    def colleague(self) -> User:
        """Another folder, with the same MPI."""
        return User(self.cluster, f"{self.folder.name}2", mpi=self.mpi)

    def submit(self, *words: object, **variables: str) -> Job:
        return self.cluster.submit(self.folder, *words, **self.variables, **variables)

    def hold(self, ranks: int, *words: object) -> Job:
        """Submit a job that does not end by itself, and wait until so many ranks are in their rounds."""
        (self.folder / "hold").touch()
        job = self.submit(*words)
        wait_for(lambda: len(self.ranks()) >= ranks or job.ended(), job.log, pause=2)
        assert len(self.ranks()) == ranks, job.log()
        return job

    def ranks(self) -> dict[int, str]:
        """What the ranks have noted, by their process IDs."""
        return {int(file.name[6:]): file.read_text() for file in self.folder.glob("ready-*")}

    def release(self) -> None:
        (self.folder / "hold").unlink()

    def shorten(self, job: Job) -> None:
        """Lower the time limit to the first whole minute that leaves time for the launcher to notice."""
        hours, minutes, seconds = map(int, job.facts("RunTime")[0].split(":"))
        limit = math.ceil((3600 * hours + 60 * minutes + seconds + 30) / 60)
        self.cluster.output("scontrol", "update", f"JobId={job.id}", f"TimeLimit={limit}")

    def records(self) -> list[dict]:
        return [json.loads(file.read_text()) for file in sorted(self.folder.glob("results/**/run.json"))]

    def models(self) -> list[bytes]:
        return [read_final(file).tobytes() for file in sorted(self.folder.glob("results/**/final.npz"))]

    def assert_stopped(self, job: Job, runs: int = 1) -> None:
        assert [record["status"] for record in self.records()] == ["interrupted"] * runs, job.log()
        assert len({file.parent for file in self.folder.glob("results/**/checkpoint/*.npz")}) == runs, job.log()

    def assert_same_bits(self, job: Job) -> None:
        assert job.wait() == "COMPLETED", job.log()
        assert "resumed   at round" in job.log() or len(self.records()) > 1, job.log()  # a study does not say it
        assert self._reference.result() in self.models(), job.log()


@case
def variables_of_torchrun(user: User) -> None:
    show = "echo is $RANK/$WORLD_SIZE $LOCAL_RANK/$LOCAL_WORLD_SIZE $GROUP_RANK $MASTER_ADDR $(hostname)"
    expected = ["0/3 0/2 0 node1 node1", "1/3 0/1 1 node1 node2", "2/3 1/2 0 node1 node1"]
    for options in (), ("--map-by", "node"):  # srun, and mpirun
        job = user.submit(
            "--nodes=2", "--ntasks-per-node=2", "--distribution=cyclic", "job.sh", "-n3", *options, "sh", "-c", show
        )
        assert job.wait() == "COMPLETED", job.log()
        assert sorted(re.findall(r"(?m)^is (.*)", job.log())) == expected, job.log()


@case
def time_limit_then_resume(user: User) -> None:
    job = user.hold(2, *TWO_NODES, SCRIPT, "config.toml")
    user.shorten(job)
    assert job.wait() == "TIMEOUT", job.log()
    assert "with srun" in job.log() and "--mpi=pmix" in job.log() and "stopped for the time limit" in job.log()
    user.assert_stopped(job)
    user.release()
    user.assert_same_bits(user.submit("--ntasks=1", SCRIPT, "config.toml", "--resume"))


@case
def time_limit_stops_every_fold_of_a_script(user: User) -> None:
    words = ("--nodes=2", "--ntasks=4", "--time=5", SCRIPT, "folds.py")
    job = user.hold(3, *words)
    user.shorten(job)
    assert job.wait() == "TIMEOUT", job.log()
    assert sorted(record["status"] for record in user.records()) == 2 * ["finished"] + 2 * ["interrupted"], job.log()
    user.release()
    job = user.submit(*words)
    assert job.wait() == "COMPLETED" and len(user.models()) == 5, job.log()


@case
def signal_to_the_batch_script_stops_every_fold(user: User) -> None:
    job = user.hold(3, "--nodes=2", "--ntasks=4", SCRIPT, "folds.py")
    user.cluster.output("scancel", "--batch", "--signal=TERM", job.id)
    assert job.wait() == "FAILED", job.log()
    assert sorted(record["status"] for record in user.records()) == 2 * ["finished"] + 2 * ["interrupted"], job.log()


@case
def scancel_then_resume(user: User) -> None:
    job = user.hold(2, "--nodes=2", "--ntasks-per-node=1", "job.sh", "config.toml")
    user.cluster.output("scancel", job.id)
    assert job.wait() == "CANCELLED"
    user.assert_stopped(job)
    user.release()
    user.assert_same_bits(user.submit("job.sh", "config.toml", "--resume"))


@case
def requeue_continues_in_spite_of_force(user: User) -> None:
    job = user.hold(2, "--ntasks=2", SCRIPT, "config.toml", "--force")
    user.cluster.output("scontrol", "requeuehold", job.id)
    wait_for(lambda: job.facts("JobState") == ["PENDING"], job.log, pause=1)
    user.assert_stopped(job)
    stopped = user.records()[0]["rounds_run"]
    user.release()
    user.cluster.output("scontrol", "update", f"JobId={job.id}", "StartTime=now")
    user.cluster.output("scontrol", "release", job.id)
    user.assert_same_bits(job)
    assert job.facts("Restarts") == ["1"] and f"resumed   at round {stopped}\n" in job.log(), job.log()


@case
def survivors_write_a_checkpoint_at_scancel(user: User) -> None:
    run = ("config.toml", "--set", "transport.on_loss=continue")
    job = user.hold(3, "--nodes=2", "--ntasks=3", SCRIPT, *run)
    user.cluster.output("bash", "-c", f"kill -KILL {max(p for p, node in user.ranks().items() if node == 'node1')}")
    wait_for(lambda: user.records()[0].get("lost"), job.log)
    for file in user.folder.glob("ready-*"):
        file.unlink()
    wait_for(lambda: len(user.ranks()) == 2, job.log)
    user.cluster.output("scancel", job.id)
    assert job.wait() == "CANCELLED"
    user.assert_stopped(job)
    user.release()
    job = user.submit("job.sh", *run, "--resume")
    assert job.wait() == "COMPLETED" and len(user.records()[0]["lost"][0]["agents"]) == 2, job.log()


@case
def time_limit_reaches_each_rank_of_mpirun_once(user: User) -> None:
    job = user.hold(2, *TWO_NODES, "job.sh", "--with-ft", "ulfm", "waits.py")
    user.submit("--hold", "--wrap", "true")  # a pending job makes scancel repeat its signal to a step
    user.shorten(job)
    assert job.wait() == "TIMEOUT" and "with mpirun" in job.log(), job.log()
    assert [file.read_text() for file in user.folder.glob("signals-*")] == ["[15]", "[15]"], job.log()


@case
def sigint_reaches_the_ranks_of_one_job_of_an_array(user: User) -> None:
    job = user.hold(2, "--array=1-2", "job.sh", "waits.py")
    for index in 1, 2:  # the last has the ID of the array
        user.cluster.output("scancel", "--batch", "--signal=INT", f"{job.id}_{index}")
        wait_for(lambda: job.facts("ExitCode").count("130:0") == index, job.log, pause=1)  # noqa: B023
        assert job.facts("JobState").count("RUNNING") == 2 - index, job.log()
    assert {file.read_text() for file in user.folder.glob("signals-*")} == {"[15]"}


@case
def ranks_get_the_variables_of_a_job_that_exports_none(user: User) -> None:
    script = f"export SLURM_CONF={user.cluster.variables['SLURM_CONF']} PATH=/usr/bin:/bin MODULE=1; bash job.sh env"
    job = user.submit("--export=NONE", "--wrap", script)
    assert job.wait() == "COMPLETED" and "with srun" in job.log(), job.log()
    assert {"MODULE=1", "OMP_NUM_THREADS=1"} <= set(job.log().splitlines())


@case
def short_job_uses_its_time(user: User) -> None:
    job = user.submit("--time=1", "job.sh", "sleep", "1000")
    assert job.wait() == "TIMEOUT", job.log()
    (left,) = re.findall(r"time limit in (\d+) s", job.log())
    assert int(left) <= 15, job.log()


@case
def training_loop_saves_at_the_limit_and_resumes(user: User) -> None:
    job = user.hold(2, *TWO_NODES, "--cpus-per-task=3", SCRIPT, "train.py")
    user.shorten(job)
    assert job.wait() == "TIMEOUT", job.log()
    assert list(user.ranks().values()) == ["3", "3"]
    assert len(list(user.folder.glob("saved-*"))) == 2 and any((user.folder / "state").iterdir()), job.log()
    user.release()
    job = user.submit(*TWO_NODES, "job.sh", "train.py", 5)
    assert job.wait() == "COMPLETED", job.log()


@case
def study_stops_and_continues(user: User) -> None:
    (user.folder / "grid.toml").write_text('[study]\nbase = "config.toml"\nseeds = 2\n')
    job = user.hold(2, *TWO_NODES, SCRIPT, "study", "grid.toml")
    user.cluster.output("scancel", "--batch", "--signal=TERM", job.id)  # as `sbatch --signal=B:TERM` does
    job.wait()
    user.assert_stopped(job, runs=2)
    user.release()
    user.assert_same_bits(user.submit("job.sh", "grid.toml", "--workers=1"))
    assert len(user.models()) == 2


@case
def array_in_another_folder(user: User) -> None:
    """The spooled copy of the script finds its clone, whose path has a space."""
    clone = user.folder / "a clone"
    (clone / "launch").mkdir(parents=True)
    shutil.copy(SCRIPT, clone / "launch")
    (clone / ".venv").symlink_to(sys.prefix)
    job = user.cluster.submit(
        clone / "launch", "--array=1-2", "--ntasks=1", f"--chdir={user.folder}", "--open-mode=append", clone / "launch" / "slurm.sh",
        "config.toml", "--set", "seed=%a", "--set", "name=seed%a", "--set", "rounds=5", DECENTRAL_VENV="",
    )  # fmt: skip
    assert job.wait() == "COMPLETED", job.log()
    assert [record["name"] for record in user.records()] == ["seed1", "seed2"] and len(set(user.models())) == 2


@case
def tasks_per_node_and_the_default(user: User) -> None:
    for arguments, ranks in (
        (("--nodes=2", "--ntasks-per-node=6", "job.sh"), 12),
        (("--ntasks=8", "--ntasks-per-node=5", SCRIPT), 8),
        (("--nodes=2", "--ntasks-per-node=32", SCRIPT), 64),
        (("--nodes=2", "--ntasks-per-node=2", SCRIPT), 4),
        (("--nodes=2", SCRIPT), 2),
    ):
        job = user.submit(*arguments, "config.toml", "--set", "name=a b", DRY_RUN="1")
        assert job.wait() == "COMPLETED" and f" -n {ranks} " in job.log() and "'name=a b'" in job.log(), job.log()


@case
def script_without_options_runs_one_rank(user: User) -> None:
    job = user.submit(SCRIPT, "config.toml", "--set", "rounds=5")
    assert job.wait() == "COMPLETED" and "starts 1 rank with srun" in job.log(), job.log()
    assert [record["rounds_run"] for record in user.records()] == [5]


def submit_from_a_step(user: User, step: tuple[str, ...], *words: str) -> Job:
    """Call sbatch in a step with one task, as in the shell of `srun --pty bash`."""
    sbatch = ("sbatch", "--parsable", f"--output={user.folder}/slurm-%A.out")
    number = user.cluster.output("srun", "--ntasks=1", *step, *sbatch, *words, cwd=user.folder, **user.variables)
    return Job(user.cluster, number.strip(), user.folder)


@case
def binding_of_another_step_is_not_inherited(user: User) -> None:
    show = ("sh", "-c", "echo binding $SLURM_CPU_BIND $SLURM_MEM_BIND.")
    # This cluster binds nothing, but it reports the binding that a step asks for.
    step = ("--cpu-bind=mask_cpu:0x1", "--mem-bind=local")
    assert "mask_cpu" in user.cluster.output("srun", "--ntasks=1", *step, *show)
    for options in (), ("--map-by", "node"):  # srun, and mpirun
        job = submit_from_a_step(user, step, *TWO_NODES, "job.sh", *options, *show)
        assert job.wait() == "COMPLETED", job.log()
        bindings = re.findall(r"(?m)^binding.*", job.log())
        assert len(bindings) == 2 and not re.search("mask_cpu|local", "".join(bindings)), job.log()
    job = submit_from_a_step(user, (*step, "env", "SLURM_CPU_BIND=cores"), "job.sh", *show)
    assert job.wait() == "COMPLETED" and re.search(r"(?m)^binding \S*cores", job.log()), job.log()


@case
def protocol_of_another_step_is_not_inherited(user: User) -> None:
    run = ("job.sh", "config.toml", "--set", "rounds=5")
    job = submit_from_a_step(user, ("--mpi=pmi2",), *TWO_NODES, *run)
    assert job.wait() == "COMPLETED" and "--mpi=pmix" in job.log(), job.log()
    assert "SLURM_MPI_TYPE=pmi2 is ignored" in job.log() and "export DECENTRAL_SRUN_MPI=pmi2" in job.log()
    job = submit_from_a_step(user, ("--mpi=pmi2", "env", "DECENTRAL_SRUN_MPI=pmi2"), "job.sh", "true")
    assert job.wait() == "COMPLETED" and "--mpi=pmi2" in job.log() and "ignored" not in job.log(), job.log()


@case
def mpirun_starts_where_pmix_is_listed_but_missing(user: User) -> None:
    without_pmix = f"unshare --mount sh -c 'mount -t tmpfs none {pmix_folder()}; exec bash job.sh hostname'"
    job = user.submit(*TWO_NODES, "--wrap", without_pmix)
    assert job.wait() == "COMPLETED" and "with mpirun" in job.log(), job.log()
    assert {"node1", "node2"} <= set(job.log().splitlines())


@case
def ranks_see_the_gpus_of_any_request(user: User) -> None:
    (user.folder / "gpus.sh").write_text(
        f"#!/bin/bash\n. {sys.prefix}/bin/activate\n"
        'for options in "" "--map-by node" "-n 1"; do\n'  # srun, mpirun, and a step on one of the nodes
        "  decentral launch $options sh -c 'echo sees $CUDA_VISIBLE_DEVICES.'\n"
        "done\n"
    )
    for request in "--gpus=4", "--gpus-per-node=2", "--gpus-per-task=2":
        job = user.submit(*TWO_NODES, request, "gpus.sh")
        assert job.wait() == "COMPLETED" and job.log().count("--mpi=pmix") == 2, job.log()
        assert job.log().count("sees 0,1.") == 5, job.log()


@case
def check_sees_both_nodes(user: User) -> None:
    job = user.submit(*TWO_NODES, SCRIPT, "check")
    assert job.wait() == "COMPLETED", job.log()
    assert "started by srun" in job.log() and "node1, node2" in job.log(), job.log()


def same_bits(user: User, nodes: tuple[str, ...] = TWO_NODES, launcher: str = "--mpi=pmi2") -> None:
    job = user.submit(*nodes, "job.sh", "config.toml")
    assert job.wait() == "COMPLETED" and launcher in job.log() and "2 ranks" in job.log(), job.log()
    assert user.models() == [undisturbed(user.colleague())]


def from_a_step_with_pmix(user: User) -> None:
    for nodes, launcher in (ONE_NODE, "--mpi=pmi2"), (TWO_NODES, "with mpirun"):
        job = submit_from_a_step(user, (), *nodes, "job.sh", "config.toml", "--set", "rounds=5", "--force")
        assert job.wait() == "COMPLETED" and launcher in job.log() and "2 MPI ranks" in job.log(), job.log()


def starts_with_a_used_heap(user: User) -> None:
    for nodes in ONE_NODE, TWO_NODES:
        job = user.submit(*nodes, "job.sh", "used_heap.py")
        assert job.wait() == "COMPLETED" and job.log().count("one of 2 ranks") == 2, job.log()


def with_the_library_of_pmix(user: User) -> None:
    job = user.submit(*TWO_NODES, "job.sh", "check", I_MPI_PMI="pmix", I_MPI_PMI_LIBRARY=f"{pmix_folder()}/libpmix.so")
    assert job.wait() == "COMPLETED" and "--mpi=pmix" in job.log() and "node1, node2" in job.log(), job.log()


def time_limit(user: User, options: tuple[str, ...], launcher: str, nodes: tuple[str, ...] = TWO_NODES) -> None:
    job = user.hold(2, *nodes, "job.sh", *options, "config.toml")
    user.shorten(job)
    assert job.wait() == "TIMEOUT" and f"with {launcher}" in job.log(), job.log()
    assert f"--nodes={len(set(user.ranks().values()))}" in nodes
    assert "stopped for the time limit" in job.log()
    user.assert_stopped(job)


class Site(NamedTuple):
    """Slurm's MpiDefault, and the conda environment with the user's MPI, if any."""

    mpi_default: str = "none"
    mpi: str | None = None


SITES: dict[str, Site] = {}
for name, site, function in [
    ("mpich_by_default_none", Site("none", "mpich"), partial(same_bits, launcher="with mpirun")),
    ("mpich_by_default_pmix", Site("pmix", "mpich"), partial(same_bits, nodes=ONE_NODE)),
    ("mpich_used_heap", Site("pmix", "mpich"), starts_with_a_used_heap),
    ("mpich_from_another_step", Site("pmix", "mpich"), from_a_step_with_pmix),
    ("intel_by_default_none", Site("none", "intel"), same_bits),
    ("intel_by_default_pmix", Site("pmix", "intel"), same_bits),
    ("intel_with_libpmix", Site("none", "intel"), with_the_library_of_pmix),
    ("mpich_limit_srun", Site("pmix", "mpich"), partial(time_limit, options=(), launcher="srun", nodes=ONE_NODE)),
    ("intel_limit_srun", Site("pmix", "intel"), partial(time_limit, options=(), launcher="srun")),
    ("mpich_limit_hydra", Site("pmix", "mpich"), partial(time_limit, options=(), launcher="mpirun")),
    ("intel_limit_hydra", Site("none", "intel"), partial(time_limit, options=("-ppn", "1"), launcher="mpiexec.hydra")),
]:
    CASES[name], SITES[name] = function, site
SITES["check_sees_both_nodes"] = Site("pmix")


def undisturbed(user: User) -> bytes:
    user.cluster.output(user.python, "-m", "decentral", "run", "config.toml", cwd=user.folder, **user.variables)
    return user.models()[0]


def run_case(name: str, clusters: dict[str, Cluster], reference: Future[bytes]) -> None:
    site = SITES.get(name, Site())
    cluster = clusters[site.mpi_default]
    try:
        CASES[name](User(cluster, name, reference, site.mpi))
    except AssertionError as error:
        if not RACE_IN_MPI_INIT.search(str(error)):
            raise
        CASES[name](User(cluster, f"{name}_again", reference, site.mpi))


@pytest.fixture(scope="module")
def results(request: pytest.FixtureRequest) -> Iterator[dict[str, Future[None]]]:
    if reason := obstacle():
        pytest.skip(reason)
    names = [item.callspec.params["name"] for item in request.session.items if item.path == request.path]
    with ExitStack() as stack:
        # The paths are short, because they are part of the names of sockets.
        folders = {name: stack.enter_context(tempfile.TemporaryDirectory(prefix="slurm")) for name in ("none", "pmix")}
        pool = stack.enter_context(ThreadPoolExecutor(len(names) + 1))
        clusters = {}
        for mpi_default, folder in folders.items():
            clusters[mpi_default] = Cluster(Path(folder), mpi_default)
            stack.callback(clusters[mpi_default].stop)
            clusters[mpi_default].wait_until_ready()
        reference = pool.submit(undisturbed, User(clusters["none"], "reference"))
        yield {name: pool.submit(run_case, name, clusters, reference) for name in names}


@pytest.mark.parametrize("name", CASES)
def test_job(name: str, results: dict[str, Future[None]]) -> None:
    results[name].result()
