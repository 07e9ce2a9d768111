"""`decentral check` on several ranks: one report on the hosts, the folders and the network, and a self-test.

Latency is half of a round trip, and bandwidth is that of the slower direction. A host measures at most 12 internal and 12 external
links.
"""

import io
import time
from contextlib import redirect_stdout
from pathlib import Path

import numpy as np
from msgspec.structs import replace

from decentral import host, launcher, logs
from decentral.cli import installation
from decentral.cli.cluster import configuration, links, machines, transport
from decentral.cli.cluster.folders import Folder, report_folders
from decentral.cli.cluster.report import Report, some
from decentral.data import store
from decentral.errors import DecentralError
from decentral.experiment import Experiment, load, parse
from decentral.experiment.assembly import build_graph
from decentral.experiment.graphs import topologies
from decentral.loop import rounds
from decentral.neighborhood import place
from decentral.neighborhood.ranks import Ranks, fail_together, kernel_threads
from decentral.preparation.prepare import setup
from decentral.state import Array
from decentral.transport.watchdog import watch

SELF_TEST_ROUNDS = 30


def start(timeout: float) -> Ranks:
    """Start MPI and return the launched ranks. Waiting for a missing rank aborts after about `timeout` seconds. COLLECTIVE."""
    watch.limit, watch.setting = timeout / 2, "half of --timeout"
    watch.start_factor = 2
    watch.barrier_at_exit = True
    with logs.listening(mute=True):  # the report has the thread level
        ranks = Ranks.start()
    watch.limit, watch.setting = timeout, "--timeout"
    if ranks.size > 1:
        fail_together()
    return ranks


def check(ranks: Ranks, config: Path | None, overrides: list[str], graph: str | None) -> bool:
    """Check the hosts, folders and network, run a self-test, and print a report on rank 0. COLLECTIVE.

    The result is True, on all ranks, if nothing was found that would break a run.
    """
    from decentral.transport import mpi

    report, hosts, timeout = Report(prints=ranks.rank == 0), ranks.hosts(), watch.limit
    with logs.listening(mute=True):
        experiment = ranks.together(lambda: load(config, overrides)) if config else None
    graph_name, pairs = ranks.share(lambda: _neighbors(ranks.size, experiment, graph))
    threads = kernel_threads(experiment.transport.threads if experiment else 0, ranks)
    processes = ranks.comm.allgather(machines.this_process(threads, mpi.library(), mpi.THREAD_LEVEL))
    if ranks.rank == 0:
        machines.report_hosts(report, processes, (launcher.find() or launcher.PMIX).name)
        machines.report_software(report, processes)
    if not mpi.THREADS:
        report.warnings.append(mpi.without_threads())
    report_folders(report, ranks, _folders(experiment))
    if len(set(hosts)) > 1 and (carrier := transport.name()):
        report.line("transport", f"{carrier} between hosts")
    measured = links.measure(ranks, pairs.tolist() if ranks.rank == 0 else [], hosts)
    if measured:
        links.report_links(report, measured, hosts, graph_name, len(pairs))
        transport.report_restarts(report, measured, hosts, ranks.all_gather(transport.restarts_after_pauses()))
    with host.single_threaded():
        if experiment is not None:
            table = replace(experiment.transport, timeout=timeout)
            configuration.report_configuration(report, ranks, replace(experiment, transport=table), measured)
        links.idle_barrier(ranks)
        _self_test(report, ranks, hosts)
    report.end()
    return ranks.share(lambda: not report.errors)


def check_gpus(ranks: Ranks) -> bool:
    """Check one GPU of each host, and print the reports on rank 0. They omit host names, so that users can share them. COLLECTIVE."""
    from decentral.cli.gpu_check import check_gpu

    first_here = ranks.local_rank() == 0

    def own() -> dict[int, dict[str, object]]:
        with redirect_stdout(io.StringIO()) as text:
            return {ranks.rank: {"passed": check_gpu(), "text": text.getvalue()}} if first_here else {}

    found = ranks.gather(own)
    for number, one in enumerate(found if ranks.rank == 0 else (), 1):
        print(f"host {number}\n{one['text']}" if number == 1 or not one["passed"] else f"host {number}: passed")
    passed = all(one["passed"] for one in found)
    if passed and ranks.size > 1:
        from decentral.cli.cluster.device_memory import report_transfer

        report_transfer(ranks)
    return passed


def _neighbors(size: int, experiment: Experiment | None, spec: str | None) -> tuple[str, Array]:
    """The name of the graph, and the pairs of ranks that its edges join."""
    if spec is not None:
        graph = topologies.build(spec, None if ":" in spec or topologies.from_file.is_graph_file(spec) else size)
        placement = place(graph.n_agents, size)
    elif experiment is not None:
        graph = build_graph(experiment)
        placement = place(graph.n_agents, size, experiment.transport.placement, experiment.seed)
    else:
        ring = np.column_stack([np.arange(size), (np.arange(size) + 1) % size])
        return "ring of the ranks", np.unique(np.sort(ring), axis=0)
    pairs: Array = np.column_stack([placement[graph.tail], placement[graph.head]])
    crossing: Array = pairs[pairs[:, 0] < pairs[:, 1]]
    return graph.name, np.unique(crossing, axis=0)


def _folders(experiment: Experiment | None) -> list[Folder]:
    return [
        Folder("working dir", Path(), ""),
        Folder(
            "results", Path(experiment.out if experiment else "results"), "",
            "Start in a writable folder, or set the configuration key `out` to a writable folder",
            needed=True,
        ),
        Folder(
            "data cache", store.root(),
            "Each host then downloads its own data sets: set DECENTRAL_DATA to a shared folder, or run `decentral data "
            "fetch NAME` on each host",
            "Only data sets that are already in the cache can be used: set DECENTRAL_DATA to a writable folder",
        ),
    ]  # fmt: skip


def _self_test(report: Report, ranks: Ranks, hosts: list[str]) -> None:
    """Each host must solve a small problem alone, and all ranks together must compute what one process does. COLLECTIVE."""
    begun, agents, errors = time.perf_counter(), max(8, ranks.size), len(report.errors)
    table = {
        "rounds": SELF_TEST_ROUNDS, "graph": {"topology": "ring", "agents": agents}, "transport": {"timeout": watch.limit},
        "problem": {"name": "quadratic", "d": 10}, "algorithm": {"name": "exact-diffusion"},
    }  # fmt: skip

    def models(on: Ranks) -> Array | None:
        prepared = setup(parse(table), ranks=on, optimum=False, formulas=True)
        *_, (_, state) = rounds(prepared)
        x = prepared.hood.collect("agents", state.x)
        prepared.hood.close()
        return x

    first_here = hosts.index(hosts[ranks.rank]) == ranks.rank
    try:
        with logs.listening(mute=True):
            passed = ranks.together(lambda: not first_here or installation.self_test().status == "target")
            if failed := [hosts[rank] for rank, one in enumerate(ranks.comm.allgather(passed)) if not one]:
                report.errors.append(f"the self-test does not converge on {some(failed)}: reinstall decentral there")
            x = models(ranks)
            if x is not None and not np.allclose(x, np.asarray(models(Ranks())), rtol=1e-9, atol=1e-12):
                report.errors.append(
                    "the self-test gives different results on MPI ranks and in a single process: try another MPI library "
                    "or MPI transport, and report this as a bug"
                )
    except DecentralError as error:
        report.errors.append(f"the self-test cannot run: {error}")
    what = f"exact diffusion on ring:{agents}, all ranks compared with one process, {time.perf_counter() - begun:.2f} s"
    report.line("self-test", f"{'FAILED' if len(report.errors) > errors else 'passed'}: {what}")
