"""Starts ranks as forks of a process that has imported PyTorch, which otherwise takes most of the time of a restart.

    python -m hvd_gossip.membership.preloader FOLDER     # the server, which the agent starts
    python preloader.py FOLDER_PREFIX PYTHON ARGUMENTS…  # in place of PYTHON ARGUMENTS…

The second command asks the server for a fork with its own streams, environment, folder and cores. It forwards signals
to that process, and ends as it ends. The server starts neither MPI nor CUDA.
"""

# Each rank has a process that runs this file, so it imports little.
from __future__ import annotations

import json
import os
import select
import signal
import socket
import struct
import sys
from contextlib import suppress
from typing import Any, NoReturn

SOCKET = "preloader"
FORWARDED = (signal.SIGINT, signal.SIGHUP, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2, signal.SIGPWR)
LIBRARIES = ("torch._dynamo", "hvd_gossip.torch")
"""The first optimizer would import PyTorch's compiler."""
GPU_DEVICES = ("/dev/nvidia", "/dev/kfd", "/dev/dxg")

is_restarting = False


def folder_on_this_host(prefix: str) -> str:
    """Return the path of an agent's folder. Containers with different host names may share their /dev/shm."""
    # The path of a socket has at most 107 bytes.
    return f"{prefix}-{socket.gethostname().partition('.')[0][-32:]}"


def peer_of(connection: socket.socket) -> tuple[int, ...]:
    """Return the IDs of the process, the user and the group at the other end."""
    return struct.unpack("3I", connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))


def is_same_user(connection: socket.socket) -> bool:
    """Return whether the other end belongs to this user. The owner of a path could change after connecting."""
    _, user, _ = peer_of(connection)
    return user == os.getuid()


def request(folder: str, command: list[str]) -> NoReturn:
    """Run a Python command in a fork of the server, or else in the usual way."""
    connection = socket.socket(socket.AF_UNIX)
    if connection.connect_ex(f"{folder}/{SOCKET}") or not is_same_user(connection):
        os.execvp(command[0], command)
    # MPICH hands its ranks a connection to the launcher.
    files = [0, 1, 2, *([int(os.environ["PMI_FD"])] if "PMI_FD" in os.environ else [])]
    setting = {
        "command": command,
        "folder": os.getcwd(),  # noqa: PTH109
        "environment": dict(os.environ),
        "cores": list(os.sched_getaffinity(0)),
    }
    socket.send_fds(connection, [b"\n"], files)
    connection.sendall(json.dumps(setting).encode() + b"\n")
    connection.recv(1)

    def forward(number: int, _: object) -> None:
        with suppress(OSError):
            connection.send(bytes([number]))

    for number in FORWARDED:
        signal.signal(number, forward)
    status = int(connection.recv(16) or -signal.SIGKILL)
    if status < 0:
        with suppress(OSError):
            signal.signal(-status, signal.SIG_DFL)
        os.kill(os.getpid(), -status)
    os._exit(status)


def serve(folder: str) -> list[str]:
    """Fork a process for each request until the standard input ends. Return its command in that process."""
    import gc

    # Collections would take a seventh of the time of these imports.
    gc.disable()
    for name in LIBRARIES:
        __import__(name)
    if has_opened_gpu():
        # Forks could not use the GPU, so the ranks have to start in the usual way.
        os._exit(0)
    listener = socket.create_server(f"{folder}/{SOCKET}", family=socket.AF_UNIX, backlog=256)
    # Otherwise the first collection in each fork would copy all of these pages.
    gc.freeze()
    gc.enable()
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    print("ready", flush=True)
    while sys.stdin not in select.select([listener, sys.stdin], [], [])[0]:
        with listener.accept()[0] as connection:
            if is_same_user(connection) and os.fork() == 0:
                listener.close()
                signal.signal(signal.SIGCHLD, signal.SIG_DFL)
                return start(connection)
    os._exit(0)


def has_opened_gpu() -> bool:
    """Return whether some import has initialized the driver of a GPU."""
    with os.scandir("/proc/self/fd") as files:
        return any(os.path.realpath(file).startswith(GPU_DEVICES) for file in files)


def start(connection: socket.socket) -> list[str]:
    """Fork the rank and return its command there. This process stays behind to watch it."""
    files = socket.recv_fds(connection, 1, 4)[1]
    with connection.makefile("rb") as reader:
        setting = json.loads(reader.readline())
    ended, alive = os.pipe()
    if pid := os.fork():
        for file in [*files, alive]:
            os.close(file)
        watch(connection, pid, ended)
    os.close(ended)
    adopt(setting, files)
    return list(setting["command"])


def watch(connection: socket.socket, pid: int, ended: int) -> NoReturn:
    """Forward signals to a rank and report its exit status. Kill it if the process that asked for it is gone."""
    watched: list[Any] = [connection, ended]
    status = 1
    with suppress(OSError):
        connection.send(b"\n")
        # Workers of a data loader keep the pipe open, so its end alone would not tell of the rank's.
        while not (result := os.waitpid(pid, os.WNOHANG))[0]:
            ready = select.select(watched, [], [], 0.2 if ended in watched else 0.01)[0]
            if ended in ready:
                watched.remove(ended)
            if connection in ready:
                for number in connection.recv(16) or [signal.SIGKILL]:
                    os.kill(pid, number)
        status = os.waitstatus_to_exitcode(result[1])
        connection.send(str(status).encode())
    if status:
        with suppress(OSError):
            os.killpg(pid, signal.SIGKILL)
    os._exit(0)


def adopt(setting: dict[str, Any], files: list[int]) -> None:
    """Make this fork as much like a new process as possible."""
    import atexit
    import io

    import numpy as np
    import torch

    os.setpgid(0, 0)
    for number in FORWARDED:
        signal.signal(number, signal.default_int_handler if number == signal.SIGINT else signal.SIG_DFL)
    os.chdir(setting["folder"])
    os.environ.clear()
    os.environ.update(setting["environment"])
    for stream, file in enumerate(files[:3]):
        os.dup2(file, stream)
        os.close(file)
    if files[3:]:
        os.environ["PMI_FD"] = str(files[3])
    is_unbuffered = "-u" in setting["command"][1:2] or bool(os.environ.get("PYTHONUNBUFFERED"))
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(line_buffering=is_unbuffered or os.isatty(1))
    os.sched_setaffinity(0, setting["cores"])
    if "OMP_NUM_THREADS" not in os.environ:
        torch.set_num_threads(min(torch.get_num_threads(), len(setting["cores"])))
    # All ranks would draw the same numbers. Python's own generator is seeded again by the fork.
    torch.default_generator.seed()
    np.random.seed()  # noqa: NPY002
    if sys.modules.get("triton"):
        atexit.register(prevent_leak_reports)


def prevent_leak_reports() -> None:
    """Keep Triton from listing its frozen objects as leaks. This runs after the script's own exit handlers."""
    import gc

    if is_restarting:
        # Collecting these objects would delay the restart by a second.
        sys.stderr.flush()
        os.dup2(os.open(os.devnull, os.O_WRONLY), 2)
    else:
        gc.unfreeze()


def execute(command: list[str]) -> None:
    """Do what `python [-u] SCRIPT ARGUMENTS…` or `python [-u] -m MODULE ARGUMENTS…` does."""
    import runpy
    from importlib.machinery import SourceFileLoader
    from pathlib import Path
    from types import ModuleType

    sys.orig_argv = command
    words = command[2:] if command[1] == "-u" else command[1:]
    if words[0] == "-m":
        sys.argv = words[1:]
        sys.path[0] = str(Path.cwd())
        runpy.run_module(words[1], run_name="__main__", alter_sys=True)
        return
    script = Path(words[0]).absolute()
    sys.argv = words
    sys.path[0] = str(script.resolve().parent)
    loader = SourceFileLoader("__main__", str(script))
    # `runpy.run_path` would take the script's globals away before its exit handlers run.
    main = sys.modules["__main__"] = ModuleType("__main__")
    # Frozen objects may keep these globals alive. Python clears them, and so closes their files, only if the module
    # is alive too.
    vars(main)["__module_itself__"] = main
    main.__file__ = str(script)
    main.__loader__ = loader
    exec(loader.source_to_code(script.read_bytes(), str(script)), vars(main))


if __name__ == "__main__":
    if sys.argv[2:]:
        request(folder_on_this_host(sys.argv[1]), sys.argv[2:])
    from hvd_gossip.membership.messages import STOPPED_STATUS

    try:
        execute(serve(sys.argv[1]))
    except SystemExit as end:
        is_restarting = end.code == STOPPED_STATUS
        raise
