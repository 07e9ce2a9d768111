"""A script's own communicators. Each gets a private duplicate and a watchdog, which involve no rank outside it."""

from decentral.transport.farewell import Farewell, finish_later, lasting_buffer, meet_first
from decentral.transport.finalization import Cleanup
from decentral.transport.host_names import HostNames
from decentral.transport.mpi import MPI, THREADS, Watched, check_thread
from decentral.transport.roll_call import participants
from decentral.transport.tags import Tag
from decentral.transport.watchdog import Watchdog, watch


class Group:
    """What all runs on a communicator share, until the script frees it or MPI ends. Creating it is COLLECTIVE."""

    def __init__(self, comm: MPI.Comm):
        meet_first(comm)
        self.duplicate = comm.Dup()
        self.duplicate.Set_errhandler(MPI.ERRORS_RETURN)
        self.watch = Watchdog()
        self.watched = Watched(self.duplicate, watch=self.watch)
        members = self.watched.allgather((MPI.COMM_WORLD.rank, watch.hosts.own))
        self.watch.names = [name for name, _ in members]
        self.watch.hosts = _hosts(members)
        self.watch.heartbeats = THREADS
        self.watch.use(self.duplicate)
        self.watch.farewell = Farewell(self.watch)
        self.watch.start()
        self.cleanup = Cleanup(self._close)

    def _close(self) -> None:
        self.watch.stop()
        for rank in self.watch.unanswered():  # Without a receive, a late answer could reach the next communicator.
            finish_later(self.duplicate.Irecv(lasting_buffer(2), rank, Tag.WATCHDOG_ANSWER))
        self.duplicate.Free()  # It is collective, so no rank may leave it out.


def _hosts(members: list[tuple[int, str]]) -> HostNames:
    """Record the hosts of pairs (world rank, host). The watchdog asks each known remote rank, so those are limited."""
    hosts = HostNames(library=watch.hosts.library)
    hosts.ranks = [name for name, _ in members]
    asked = participants(len(members))
    for rank, (name, host) in enumerate(members):
        if rank in asked or host == hosts.own:
            hosts.known[name] = host
    return hosts


def _on_free(_comm: MPI.Comm, _key: int, group: Group) -> None:
    group.cleanup.run()


_KEY = MPI.Comm.Create_keyval(delete_fn=_on_free)


def private(comm: MPI.Comm) -> Watched:
    """Return the private duplicate of a communicator. The first call is COLLECTIVE, and has no timeout."""
    check_thread()
    group = comm.Get_attr(_KEY)
    if not isinstance(group, Group):
        group = Group(comm)
        comm.Set_attr(_KEY, group)
    return group.watched
