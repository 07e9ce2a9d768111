"""Import PyTorch once, and fork a process for each client of `warm_client.py`: `python warm_server.py FOLDER NUMBER`.

The server prints a line when it listens, and ends with its standard input. A supervisor stands between it and each program.
"""

import atexit
import copy
import ctypes
import gc
import marshal
import os
import runpy
import select
import signal
import socket
import sys
import threading
import types
from contextlib import suppress

import sitecustomize
import warm_client

PRELOADED = {}
"""The modules of PyTorch. The product looks into `sys.modules`, so they enter it only when a program imports them."""


class Revealer:
    """The finder and loader that answers `import torch` with `PRELOADED`."""

    def find_spec(self, name, path=None, target=None):
        if name != "torch" or not PRELOADED:
            return None
        spec = copy.copy(PRELOADED["torch"].__spec__)
        spec.loader = self
        return spec

    def create_module(self, spec):
        return None

    def exec_module(self, module):
        sys.modules.update(PRELOADED)
        PRELOADED.clear()


def preload():
    gc.disable()
    __import__("torch._dynamo")  # The first optimizer imports it, which takes as long as the rest of PyTorch.
    for name in list(sys.modules):
        if name.partition(".")[0] == "torch":
            PRELOADED[name] = sys.modules.pop(name)
    sys.meta_path.insert(0, Revealer())
    gc.freeze()
    gc.enable()


def reap(*_):
    """Wait for the supervisors that have ended, which adds their processor time to that of the server."""
    with suppress(ChildProcessError):
        while os.waitpid(-1, os.WNOHANG)[0]:
            pass


def accept_in_a_fork(address):
    """Fork for each client. Only the forks return, each with its connection."""
    signal.signal(signal.SIGCHLD, reap)
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
        listener.bind(address)
        listener.listen(64)
        print("ready", flush=True)
        while True:
            readable, _, _ = select.select([listener, sys.stdin], [], [])
            if sys.stdin in readable:
                os._exit(0)
            client, _ = listener.accept()
            if os.fork() == 0:
                signal.signal(signal.SIGCHLD, signal.SIG_DFL)
                return client
            client.close()


def supervise(program, client):
    """Pass on the signals of the client and its death, and tell it how the program has ended."""

    def forward():
        with suppress(OSError):
            while number := client.recv(1):
                os.kill(program, number[0])
        with suppress(ProcessLookupError):
            os.kill(program, signal.SIGKILL)

    threading.Thread(target=forward, daemon=True).start()
    _, status = os.waitpid(program, 0)
    with suppress(OSError):
        client.send(b"%d" % os.waitstatus_to_exitcode(status))
    os._exit(0)


def take_the_place_of(client):
    """Give this process the arguments, streams, variables and folder of the client."""
    request, streams, _, _ = socket.recv_fds(client, 1 << 20, 3)
    if program := os.fork():
        for stream in streams:
            os.close(stream)
        supervise(program, client)
    client.close()

    sys.orig_argv, sys.path[:], variables, folder, cores = marshal.loads(request)
    for number, stream in enumerate(streams):
        os.dup2(stream, number)
        os.close(stream)
    os.environ.clear()
    os.environ.update(variables)
    os.chdir(folder)
    os.sched_setaffinity(0, cores)
    sys.stdin = sys.__stdin__ = os.fdopen(0, closefd=False)
    sys.stdout = sys.__stdout__ = os.fdopen(1, "w", closefd=False)
    if os.environ.get("PYTHONUNBUFFERED"):
        sys.stdout.reconfigure(line_buffering=True)

    # Equal seeds would hide a missing broadcast of the weights.
    PRELOADED["torch"].default_generator.seed()
    if numpy_random := sys.modules.get("numpy.random"):
        numpy_random.seed()
    sitecustomize.apply_variables()


def skip_teardown_of_pytorch():
    """Unloading PyTorch takes as long as a small job. The program's own objects, `atexit` functions and MPI end as usual."""
    modules = PRELOADED | {name: module for name, module in sys.modules.items() if name.startswith("sympy")}
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(modules))

    @atexit.register
    def hide_from_finalization():
        for name in modules:
            sys.modules.pop(name, None)

    libc = ctypes.CDLL(None)
    if hasattr(libc, "on_exit"):  # It runs before the destructors of the libraries that are loaded already.
        libc.on_exit(libc._exit, None)


def run(first, *rest):
    """Run a script, `-m MODULE` or `-c CODE` as Python would."""
    main = sys.modules["__main__"] = types.ModuleType("__main__")
    if first == "-m":
        sys.argv = [first, *rest[1:]]
        sys.path.insert(0, os.getcwd())
        runpy._run_module_as_main(rest[0])
    elif first == "-c":
        sys.argv = [first, *rest[1:]]
        sys.path.insert(0, "")
        exec(rest[0], vars(main))
    else:
        sys.argv = [first, *rest]
        sys.path.insert(0, os.path.dirname(os.path.realpath(first)))
        main.__file__ = os.path.abspath(first)
        with open(first, "rb") as file:
            code = compile(file.read(), main.__file__, "exec")
        exec(code, vars(main))


if __name__ == "__main__":
    own_address = warm_client.address(sys.argv[1], int(sys.argv[2]))  # An import may change the variables.
    preload()
    skip_teardown_of_pytorch()
    take_the_place_of(accept_in_a_fork(own_address))
    run(*sys.orig_argv[1:])
