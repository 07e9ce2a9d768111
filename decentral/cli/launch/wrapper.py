"""`python wrapper.py (SCRIPT | -m MODULE | -c CODE) ARGS...` runs a program as `python` does, and records how it ends.

Python does not tell `atexit` functions the exit status, but a rank that ends with an error must end the other ranks.

This file is started by its path and imports decentral only after the program has ended. The program therefore still decides what
is imported first, and from where.
"""

import builtins
import os
import sys
import zipimport
from importlib.machinery import BuiltinImporter, SourceFileLoader
from types import ModuleType, TracebackType

ROOT = os.path.abspath(os.path.join(__file__, "../../../.."))
OWN_PATH = [*(folder for folder in sys.path if folder != os.path.dirname(__file__)), ROOT]
"""Where decentral and the standard library are, without the modules of the program."""
INTERRUPTED = 130
"""The status that a shell reports after a KeyboardInterrupt."""


def run(arguments: list[str]) -> None:
    """Run a script, `-m MODULE` or `-c CODE` in this process, as the command `python` would with these arguments."""
    interpreter = sys.orig_argv[: -len(sys.argv)]
    sys.orig_argv = [*interpreter, *arguments]
    if arguments[0] == "-m":
        sys.argv = ["-m", *arguments[2:]]
        _run_module(arguments[1])
    elif arguments[0] == "-c":
        sys.argv = ["-c", *arguments[2:]]
        _run_code(arguments[1])
    else:
        sys.argv = arguments
        _run_script(arguments[0])


def _run_module(name: str) -> None:
    _new_main(os.getcwd())
    import runpy

    # The function that `python -m` calls. The public `run_module` would restore `__main__` before the atexit functions run.
    runpy._run_module_as_main(name)  # type: ignore[attr-defined]


def _run_code(code: str) -> None:
    import textwrap

    code = textwrap.dedent(code)
    namespace = _new_main("")
    exec(compile(code, "<string>", "exec"), namespace)


def _run_script(script: str) -> None:
    file = os.path.join(os.getcwd(), script)
    source = _source(file)
    if not os.path.exists(file):  # Python says so. The file may be missing on this host alone.
        sys.exit(os.spawnv(os.P_WAIT, sys.executable, sys.orig_argv))
    if source is None:  # Python runs it, or says why it cannot
        os.execv(sys.executable, sys.orig_argv)
    namespace = _new_main(os.path.dirname(os.path.realpath(file)))
    namespace.update(__file__=file, __cached__=None, __loader__=SourceFileLoader("__main__", file))
    exec(compile(source, file, "exec"), namespace)


def _source(file: str) -> bytes | None:
    """The content of a source file. None for a folder, an archive, a compiled file, and a file that cannot be read."""
    if file.endswith(".pyc") or _is_archive(file):
        return None
    try:
        with open(file, "rb") as stream:
            return stream.read()
    except OSError:
        return None


def _is_archive(file: str) -> bool:
    try:
        zipimport.zipimporter(file)
    except zipimport.ZipImportError:
        return False
    return True


def _new_main(folder: str) -> dict[str, object]:
    """Replace this module by an empty `__main__`, and its folder in `sys.path` by the program's. Returns the new globals."""
    if not sys.flags.safe_path:
        sys.path[0] = folder
    main = ModuleType("__main__")
    namespace = vars(main)
    namespace.update(__builtins__=builtins, __loader__=BuiltinImporter)
    sys.modules["__main__"] = main
    return namespace


def _note_exit(code: object) -> None:
    if "decentral" not in sys.modules:  # The other ranks may wait for one that has left before its imports.
        _import_decentral()
    try:
        from decentral.launcher import note_exit
    except ImportError:  # the program uses another release, or has a module of this name
        return
    note_exit(code)


def _import_decentral() -> None:
    before = sys.path
    sys.path = OWN_PATH
    try:
        import decentral.launcher  # noqa: F401
    finally:
        sys.path = before


def _exit_code(error: BaseException) -> object:
    if isinstance(error, SystemExit):
        return error.code
    return INTERRUPTED if isinstance(error, KeyboardInterrupt) else 1


def _without_own_frames(trace: TracebackType | None) -> TracebackType | None:
    while trace is not None and trace.tb_frame.f_globals is globals():
        trace = trace.tb_next
    return trace


if __name__ == "__main__":
    try:
        run(sys.argv[1:])
    except BaseException as error:
        _note_exit(_exit_code(error))
        error.__traceback__ = _without_own_frames(error.__traceback__)
        raise  # a bare raise in the outermost frame adds no frame to the traceback
    else:
        _note_exit(None)
