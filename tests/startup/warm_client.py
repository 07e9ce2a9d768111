"""Let a server of `warm_server.py` run the program of this process. `tests/warm_starts.py` explains why, and when."""

import marshal
import os
import signal
import socket
import sys
from zlib import crc32

FOLDER = "TESTS_WARM_FOLDER"
SERVERS = 2
"""Neighboring ranks use different servers, so that they differ in their hash seed, as real ranks do."""
READ_AT_START = "OMP_NUM_THREADS", "PYTHONHASHSEED", "PYTHONWARNINGS", "LD_PRELOAD"
FORWARDED = signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2
LOST_SERVER = 70


def address(folder, number):
    """Return the path of a server's socket. A process that a fork cannot imitate gets a path at which nobody listens."""
    namespaces = [os.readlink(f"/proc/self/ns/{kind}") for kind in ("net", "mnt", "uts")]
    variables = [os.environ.get(name) for name in READ_AT_START]
    identity = repr([sys.prefix, os.getuid(), namespaces, variables])
    return os.path.join(folder, f"{crc32(identity.encode())}-{number % SERVERS}")


def may_be_forked(arguments):
    """Refuse `decentral launch`, a process without PyTorch, and the options of Python that only a new interpreter can obey."""
    if not arguments or "launch" in arguments:
        return False
    if "torch" in os.environ.get("TESTS_HIDDEN_MODULES", "").split():
        return False
    return arguments[0] in ("-m", "-c") or not arguments[0].startswith("-")


def hand_over():
    """Pass signals on to the forked process, and end as it does. Return only if this process must run its program itself."""
    arguments = sys.orig_argv[1:]
    variables = dict(os.environ)
    if arguments[:1] == ["-u"]:  # as torchrun gives it
        arguments = arguments[1:]
        variables["PYTHONUNBUFFERED"] = "1"
    if not may_be_forked(arguments):
        return
    rank = int(variables.get("OMPI_COMM_WORLD_RANK") or variables.get("RANK") or 0)
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as server:
        if server.connect_ex(address(os.environ[FOLDER], rank)):
            return
        request = [sys.orig_argv[0], *arguments], sys.path, variables, os.getcwd(), os.sched_getaffinity(0)
        socket.send_fds(server, [marshal.dumps(request)], [0, 1, 2])
        for number in FORWARDED:
            signal.signal(number, lambda received, _: server.send(bytes([received])))
        status = int(server.recv(16) or LOST_SERVER)
    if status < 0:
        if -status != signal.SIGKILL:
            signal.signal(-status, signal.SIG_DFL)
        os.kill(os.getpid(), -status)
    os._exit(status)
