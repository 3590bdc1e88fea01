"""The `multiprocessing` children of a rank, such as data loader workers: they know its numbers, but are no ranks.

A child that is not a fork gets the numbers twice. While it imports the script again, it has only the environment, which
a fork server keeps from its own start. The current numbers arrive with its `Process` object.
"""

from __future__ import annotations

import json
import multiprocessing
import os
import signal
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, fields
from functools import partial, wraps
from multiprocessing import util
from multiprocessing.process import BaseProcess
from typing import Any, NoReturn

import psutil

from hvd_gossip.utils.child_signals import ChildSignals
from hvd_gossip.utils.signals import STOP_SIGNALS, blocking

__all__ = ["ParentRank", "hand_down", "is_importing_script", "numbers_of", "parent_rank", "refuse"]

VARIABLE = "_HVD_GOSSIP_PARENT_RANK"
"""Holds the ID of the process that has set it, and the fields of a `ParentRank`."""


@dataclass(eq=False)
class ParentRank:
    """Stands for the `World` in a child. It has the rank's numbers, and refuses everything else."""

    rank: int
    size: int
    local_rank: int
    local_size: int
    cross_rank: int
    cross_size: int
    is_homogeneous: bool
    is_freed: bool

    def __getattr__(self, name: str) -> NoReturn:
        if name.startswith("__"):
            raise AttributeError(name)
        refuse()

    def __reduce__(self) -> tuple[Any, ...]:
        # A dataset may ask for the rank while it is unpickled.
        return _inherit, (asdict(self),)


def refuse() -> NoReturn:
    """Raise the error for an operation that needs other ranks in a child."""
    remedy = 'under `if __name__ == "__main__":`' if is_importing_script() else "in the rank's main process"
    raise RuntimeError(
        "A child process of a rank, such as a data loader worker, cannot take part in collective operations. Call "
        f"them, and create distributed optimizers, {remedy}."
    )


def is_importing_script() -> bool:
    """Return whether this is a child of a rank, or its fork server, that has not begun its own work yet."""
    return parent_rank is not None and multiprocessing.parent_process() is None


def hand_down(world: Any) -> None:
    """Give the children that this process starts from now on the numbers that this world has at their start."""
    global _world
    if _world is None:
        BaseProcess.start = _with_inheritance(BaseProcess.start)  # type: ignore[method-assign,assignment]
        # Before the first child, `multiprocessing` starts its resource tracker, which ignores only SIGINT and SIGTERM.
        util.spawnv_passfds = _without_sigusr1(util.spawnv_passfds)
    _world = world
    # The script may start a fork server without starting a child.
    _publish()


def numbers_of(world: Any) -> ParentRank:
    """Return the numbers that a world has now."""
    return ParentRank(*(getattr(world, field.name) for field in fields(ParentRank)))


def _publish() -> ParentRank:
    numbers = numbers_of(_world)
    text = json.dumps([os.getpid(), asdict(numbers)])
    # Other threads may be reading the environment.
    if os.environ.get(VARIABLE) != text:
        os.environ[VARIABLE] = text
    return numbers


def _with_inheritance(start: Callable[[BaseProcess], None]) -> Callable[[BaseProcess], None]:
    @wraps(start)
    def start_child(process: BaseProcess) -> None:
        attributes = vars(process)
        own_run = attributes.pop("run", None)
        run = partial(_run_child, _publish(), ChildSignals(), own_run or process.run)
        # As the first attribute, it is unpickled before the arguments of the process.
        process.__dict__ = {"run": run, **attributes}
        with blocking(STOP_SIGNALS):
            try:
                start(process)
            finally:
                del process.run
                if own_run:
                    vars(process)["run"] = own_run

    return start_child


def _without_sigusr1(spawn: Callable[..., int]) -> Callable[..., int]:
    @wraps(spawn)
    def spawn_helper(*arguments: Any) -> int:
        with blocking([signal.SIGUSR1]):
            return spawn(*arguments)

    return spawn_helper


def _run_child(rank: ParentRank, signals: ChildSignals, run: Callable[[], None]) -> None:
    _inherit(asdict(rank))
    signals.apply()
    run()


def _inherit(numbers: dict[str, Any]) -> ParentRank:
    global parent_rank
    parent_rank = ParentRank(**numbers)
    hand_down(parent_rank)
    return parent_rank


def _is_started_by_multiprocessing(command: Sequence[str]) -> bool:
    return "-c" in command and any("from multiprocessing." in word for word in command)


def _inherit_from_environment() -> None:
    """Take the numbers in the environment, unless another program stands between the rank and this process."""
    if VARIABLE not in os.environ or not _is_started_by_multiprocessing(sys.orig_argv):
        return
    pid, numbers = json.loads(os.environ[VARIABLE])
    with suppress(psutil.Error):
        for ancestor in psutil.Process().parents():
            if ancestor.pid == pid:
                _inherit(numbers)
                return
            if not _is_started_by_multiprocessing(ancestor.cmdline()):
                return


parent_rank: ParentRank | None = None
"""The rank whose child this process is, or None."""
_world: Any = None

_inherit_from_environment()
