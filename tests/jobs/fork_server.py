"""Python processes that start at once: a server has imported the libraries and forks one process for each request.

A job spends most of its time on importing PyTorch, on every rank.  The server imports it once;
`python fork_server.py SOCKET ARGUMENTS…` then does what `python ARGUMENTS…` does, with its own streams, environment,
folder, host name, network, signals and exit status, also as a rank of mpirun or srun.  Of the package under test the
server imports what knows nothing of MPI; the rest reads its time limits from the environment of each process.
A second server has imported that too, for the programs to which it makes no difference.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import select
import signal
import socket
import sys
from pathlib import Path

LIBRARIES = (
    "torch._dynamo",
    "torch.utils.tensorboard",
    "sklearn.datasets",
    "scipy.sparse.linalg",
    "matplotlib.pyplot",
    "networkx",
    "h5py",
    "jsonargparse",
    "rich.progress",
)
"""What the package imports, except MPI and Horovod: a fork must start them itself."""
ROOMS = ("graphs", "models", "sim", "tasks", "cli.parsers")
"""Parts of the package that import nothing of `hvd_gossip.comm.runtime` but the names of launchers."""
WHOLE_PACKAGE = ("hvd_gossip.torch", "hvd_gossip.cli.main", "hvd_gossip.train.run", "hvd_gossip.train.backends.mpi")
WATCHES_IMPORTS = re.compile(r"HVD_GOSSIP_\w+_SECONDS|sys\.modules|import_module|__import__|import horovod")
FORWARDED = (signal.SIGINT, signal.SIGHUP, signal.SIGTERM, signal.SIGUSR1, signal.SIGALRM, signal.SIGPWR)
SYS_PIDFD_OPEN = 434
NAMESPACES = {"mnt": 0x20000, "uts": 0x4000000, "ipc": 0x8000000, "pid": 0x20000000, "net": 0x40000000}
"""What tests give to nodes of their own, and Linux's numbers for it."""


def needs_own_imports(arguments: list[str]) -> bool:
    """Return whether a program sets a time limit, or may depend on what has been imported."""
    if arguments[0].startswith("-") or not Path(arguments[0]).is_file():
        return True
    return bool(WATCHES_IMPORTS.search(" ".join([*os.environ, Path(arguments[0]).read_text()])))


def request(path: str, arguments: list[str]) -> None:
    """Run `python ARGUMENTS…` in a fork of the server, and end as it ends."""
    connection = socket.socket(socket.AF_UNIX)
    connection.connect(path if needs_own_imports(arguments) else f"{path}2")
    message = json.dumps([arguments, sys.orig_argv, str(Path.cwd()), dict(os.environ)])
    socket.send_fds(connection, [message.encode()], [0, 1, 2])

    def forward(number, _):
        with contextlib.suppress(ConnectionError):
            connection.send(bytes([number]))

    for number in FORWARDED:
        signal.signal(number, forward)
    status = int(connection.recv(16))
    if -status in FORWARDED:
        signal.signal(-status, signal.SIG_DFL)
    if status < 0:
        os.kill(os.getpid(), -status)
    os._exit(status)


def serve(listener: socket.socket) -> list[str]:
    """Fork a process for each request until standard input ends; return the arguments, in the forked process."""
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    while sys.stdin not in select.select([listener, sys.stdin], [], [])[0]:
        connection = listener.accept()[0]
        if os.fork() == 0:
            listener.close()
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            return start(connection)
        connection.close()
    os._exit(0)


def start(connection: socket.socket) -> list[str]:
    """Fork the requested process and return its arguments there; this process stays behind to watch it."""
    message, streams, *_ = socket.recv_fds(connection, 1 << 20, 3)
    join_namespaces(connection)
    pid = os.fork()
    if pid:
        for stream in streams:
            os.close(stream)
        watch(connection, pid)
    connection.close()
    # mpirun gives each rank a process group of its own.
    os.setpgid(0, 0)
    for number, stream in enumerate(streams):
        os.dup2(stream, number)
        os.close(stream)
    sys.stdin, sys.stdout, sys.stderr = open(0), open(1, "w"), open(2, "w", buffering=1)
    # A rank that starts this program again does so by way of the server, too.
    arguments, sys.orig_argv, folder, environment = json.loads(message)
    os.chdir(folder)
    os.environ.clear()
    os.environ.update(environment)
    return arguments


def open_process(pid: int) -> int:
    """Do what `os.pidfd_open` does, which conda's builds of Python lack."""
    import ctypes

    descriptor = ctypes.CDLL(None, use_errno=True).syscall(SYS_PIDFD_OPEN, pid, 0)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), "the process cannot be opened")
    return descriptor


def join_namespaces(connection: socket.socket) -> None:
    """Let this process, and its children, be on the node of the process that requested them."""
    import ctypes

    requester = int.from_bytes(connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12)[:4], sys.byteorder)
    identity = lambda pid, name: os.stat(f"/proc/{pid}/ns/{name}").st_ino  # noqa: E731, PTH116
    kinds = sum(kind for name, kind in NAMESPACES.items() if identity(requester, name) != identity("self", name))
    libc = ctypes.CDLL(None, use_errno=True)
    if kinds and libc.setns(open_process(requester), kinds):
        raise OSError(ctypes.get_errno(), "the namespaces of the process cannot be joined")


def watch(connection: socket.socket, pid: int) -> None:
    """Hand signals on to a process and report its exit status; kill it when the one that requested it is gone."""
    ended = open_process(pid)
    while ended not in select.select([connection, ended], [], [])[0] and (signals := connection.recv(16)):
        for number in signals:
            os.kill(pid, number)
    if ended in select.select([ended], [], [], 0)[0]:
        with contextlib.suppress(BrokenPipeError):
            connection.send(str(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])).encode())
    else:
        os.kill(pid, signal.SIGKILL)
    os._exit(0)


def execute(arguments: list[str]) -> None:
    """Do what `python ARGUMENTS…` does: run a script, `-c CODE` or `-m MODULE`."""
    import runpy
    import types

    first, *rest = arguments
    if first == "-m":
        sys.argv, sys.path[0] = rest, ""
        runpy.run_module(rest[0], run_name="__main__", alter_sys=True)
        return
    main = sys.modules["__main__"] = types.ModuleType("__main__")
    if first == "-c":
        sys.argv, sys.path[0], code = ["-c", *rest[1:]], "", rest[0]
    else:
        sys.argv, sys.path[0], main.__file__ = arguments, os.path.dirname(first), first  # noqa: PTH120
        with open(first) as script:  # noqa: PTH123
            code = script.read()
    exec(compile(code, getattr(main, "__file__", "<string>"), "exec"), main.__dict__)


def keep_libraries(names: list[str]) -> None:
    """Keep Python from taking modules apart when it ends, which takes longer than most tests' scripts."""
    import ctypes

    modules = [sys.modules.pop(name, None) for name in names]
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(modules))


def skip_destructors() -> None:
    """Let a process end before the destructors of the libraries that are loaded now, for the same reason."""
    import ctypes
    import weakref

    # With these, PyTorch would unregister its operators one by one.
    for finalizer in list(weakref.finalize._registry):
        finalizer.atexit = False
    libc = ctypes.CDLL(None)
    if hasattr(libc, "on_exit"):
        libc.on_exit(libc._exit, None)


if __name__ == "__main__":
    if sys.argv[2:]:
        request(sys.argv[1], sys.argv[2:])
    # The server is given the file descriptors of the two listening sockets, with a comma.
    import gc
    import importlib
    from functools import partial

    # Dynamo would import Triton, which lists all that `keep_libraries` keeps as leaks.
    sys.modules["triton"] = None
    for name in LIBRARIES:
        __import__(name)
    others = {*sys.stdlib_module_names, "__main__", "triton"}
    libraries = [name for name in sys.modules if name.partition(".")[0] not in others]
    skip_destructors()
    listener, other = (socket.socket(fileno=int(number)) for number in sys.argv[1].split(","))
    if sys.dont_write_bytecode:
        # The first process compiles the package for all others, without leaving files in the checkout.
        sys.dont_write_bytecode, sys.pycache_prefix = False, f"{listener.getsockname()}.pycache"
    for name in ROOMS:
        __import__(f"hvd_gossip.{name}")
    # The package's own last handlers, which are registered later, run earlier and may still import something.
    process = importlib.import_module("hvd_gossip.comm.runtime.process")
    process.after_exit_handlers(partial(keep_libraries, libraries))
    # The first parser is slow: it imports what reads the docstrings of options.
    sys.modules["hvd_gossip.cli.parsers"].make_parser("train")
    if os.fork() == 0:
        listener, other = other, listener
        for name in WHOLE_PACKAGE:
            __import__(name)
    other.close()
    # What is frozen is not looked through, and so not copied, when a forked process ends.
    gc.freeze()
    execute(serve(listener))
