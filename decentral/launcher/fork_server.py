"""Python's fork server imports this module, so that it and its workers outlast a SIGTERM for the whole job.

Launchers and Slurm signal every process of a rank. A rank that catches SIGTERM still needs its `DataLoader` until it has
saved. So a worker acts on the signal only if its parent has sent it, or has ended. No other process may import this module.
"""

import multiprocessing
import os
import signal
import threading

POLL_SECONDS = 0.5
TERM = [signal.SIGTERM]


def _is_due(sent: signal.struct_siginfo | None) -> bool:
    parent = multiprocessing.parent_process()
    if parent is None:  # The worker is still starting.
        return False
    return (sent is not None and sent.si_pid == parent.pid) or not parent.is_alive()


def _deliver_when_due() -> None:
    sent: signal.struct_siginfo | None = signal.sigwaitinfo(TERM)
    while not _is_due(sent):
        sent = signal.sigtimedwait(TERM, POLL_SECONDS)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, TERM)
    signal.raise_signal(signal.SIGTERM)


def _start_worker() -> None:
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    threading.Thread(target=_deliver_when_due, daemon=True).start()


signal.signal(signal.SIGTERM, signal.SIG_IGN)  # The server may have threads that do not block it.
signal.pthread_sigmask(signal.SIG_BLOCK, TERM)  # A worker inherits this, whereas PyTorch replaces its handler.
os.register_at_fork(after_in_child=_start_worker)
