"""Runs a training function again from the last commit whenever ranks come or go."""

from __future__ import annotations

import functools
import gc
import io
import itertools
import os
import random
import signal
import sys
import threading
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, TypeVar

import numpy as np
import torch

from hvd_gossip.comm.collectives.operation import CollectiveError, HorovodInternalError
from hvd_gossip.comm.runtime import job, world
from hvd_gossip.comm.runtime.collective_checks import collective_error
from hvd_gossip.membership import commits, link
from hvd_gossip.membership.commits import Commit
from hvd_gossip.membership.messages import STOPPED_STATUS
from hvd_gossip.torch.elastic.handlers import average_replicas
from hvd_gossip.torch.elastic.snapshots import copy_to_folder
from hvd_gossip.torch.elastic.state import HostsUpdatedInterrupt, State, count_deaths

__all__ = ["run"]

Result = TypeVar("Result")
PREEMPTION_SIGNALS = (signal.SIGTERM, signal.SIGUSR1)

_numbers = itertools.count()
_keepers: weakref.WeakKeyDictionary[State, Keeper] = weakref.WeakKeyDictionary()


def run(func: Callable[..., Result]) -> Callable[..., Result]:
    """Decorate a training function, so that it continues from the last commit when ranks come or go.

    The state is synchronized before the function is called. Under `hvd-gossip launch` with the elastic options, a
    change of hosts starts the whole script again, and the first call of the function then restores the last commit.
    With `on_failure="continue"`, a death only calls the function again. Under a plain `mpirun`, it simply trains.

    Args:
        func: A function whose first argument is a `State`. It has to begin where that state has left off.

    Example:
        >>> import hvd_gossip.torch as hvd
        >>> hvd.init()
        >>> @hvd.elastic.run
        ... def train(state):
        ...     while state.step < 3:
        ...         state.step += 1
        ...         state.commit()
        ...     return state.step
        >>> train(hvd.elastic.TorchState(step=0))
        3
    """

    @functools.wraps(func)
    def wrapper(state: State, *args: Any, **kwargs: Any) -> Result:
        if not isinstance(state, State) or not hasattr(state, "_tracking"):
            raise collective_error(
                f"The first argument of {func.__name__} must be a hvd.elastic.State whose __init__ has been called, "
                f"but got {type(state).__name__}."
            )
        try:
            with noting_preemption(state):
                return train(state, functools.partial(func, state, *args, **kwargs))
        finally:
            state._tracking.deaths = None

    return wrapper


def train(state: State, function: Callable[[], Result]) -> Result:
    tracking = state._tracking
    folder = link.folder()
    keeper = _keepers.get(state)
    prepare: Callable[[], None] = state.sync
    if folder and keeper is None:
        keeper = _keepers[state] = Keeper(state, folder)
        prepare = functools.partial(keeper.resume, state)
    while True:
        try:
            deaths = count_deaths()
            if tracking.deaths is None:
                tracking.deaths = deaths
            prepare()
            tracking.deaths = deaths
            if keeper:
                keeper.begin(state)
            prepare = functools.partial(roll_back, state)
            result = function()
            if not world.started():
                return result
            # A rank may have died since the last commit, and the script may fail after this function.
            tracking.vote()
            if keeper:
                state._commit()
            return result
        except CollectiveError:
            # A mistake in the script would only happen again.
            raise
        except HorovodInternalError:
            if not world.started():
                raise
        except HostsUpdatedInterrupt as interrupt:
            if keeper:
                keeper.leave(state)
            prepare = functools.partial(reset, state, interrupt.skip_sync)


def roll_back(state: State) -> None:
    has_lost_ranks = state._tracking.deaths != count_deaths()
    state.restore()
    if has_lost_ranks:
        average_replicas(state._values(), is_counted=True)
    reset(state)


def reset(state: State, skips_sync: bool = False) -> None:
    state.on_reset()
    if not skips_sync:
        state.sync()


@contextmanager
def noting_preemption(state: State) -> Iterator[None]:
    """Let a signal end the ranks at their next commit, unless the script handles it or no launcher would go on."""

    def note(*_: object) -> None:
        state._tracking.is_preempted = True

    is_possible = link.folder() is not None and threading.current_thread() is threading.main_thread()
    numbers = [number for number in PREEMPTION_SIGNALS if is_possible and signal.getsignal(number) == signal.SIG_DFL]
    for number in numbers:
        signal.signal(number, note)
    try:
        yield
    finally:
        for number in numbers:
            if signal.getsignal(number) is note:
                signal.signal(number, signal.SIG_DFL)


class Keeper:
    """Keeps the commits of a state in the folder of this host's agent.

    Args:
        state: whose commits are kept from now on.
        folder: in this host's memory.
    """

    def __init__(self, state: State, folder: Path) -> None:
        self._folder = folder
        self._tracking = state._tracking
        self._number = next(_numbers)
        self._rank = job.comm().Get_rank()
        self._has_resumed = False
        self._tracking.snapshots.keep_in(folder, f"{self._number}-{link.attempt()}-{self._rank}")
        self._tracking.publish = self._publish

    def _publish(self, attributes: Any) -> None:
        tracking = self._tracking
        commit = Commit(self._number, link.attempt(), tracking.number, self._rank)
        path = tracking.snapshots.publish(commit, {"attributes": attributes, "random": random_states()})
        if world.current().rank == 0 and (folder := os.environ.get(link.COMMIT_FOLDER)):
            copy_to_folder(path, commit, Path(folder))

    def _earlier(self) -> list[Commit]:
        """Return the files of this state from earlier attempts on this host."""
        files = commits.list_commits(self._folder)
        return [file for file in files if file.state == self._number and file.attempt < link.attempt()]

    def resume(self, state: State) -> None:
        """Give all ranks the last commit of an earlier attempt, or else the state of rank 0."""
        ranks = world.current()
        lists = ranks.allgather(self._earlier())
        chosen = commits.choose({file for files in lists for file in files})
        if not chosen:
            if self._has_resumed:
                raise collective_error("All hosts that had the last commit have died.", RuntimeError)
            state.sync()
            return
        self._has_resumed = True
        # Each file goes to one rank of its host.
        owners: dict[int, Commit] = {}
        for rank, files in enumerate(lists):
            if free := [file for file in chosen if file in files and file not in owners.values()]:
                owners[rank] = free[0]
        own = owners.get(ranks.rank)
        data = None if own is None else self._read(own)
        if 0 not in owners:
            # `sync` sends the state of rank 0.
            first = ranks.bcast(data.numpy() if data is not None and ranks.rank == min(owners) else None, min(owners))
            data = torch.from_numpy(first) if ranks.rank == 0 else data
        ranks.run_collectively(lambda: self._load(state, data, is_own=own is not None))
        average_replicas(state._values(), is_counted=own is not None)
        reset(state)

    def _read(self, commit: Commit) -> torch.Tensor:
        path = self._folder / commit.name
        return torch.from_file(str(path), shared=False, size=path.stat().st_size, dtype=torch.uint8, device="cpu")

    def _load(self, state: State, data: torch.Tensor | None, is_own: bool) -> None:
        if data is None:
            return
        entries = self._tracking.snapshots.load(data)
        state._resume(entries["attributes"])
        if is_own:
            set_random_states(entries["random"])

    def begin(self, state: State) -> None:
        """Commit the state on all ranks, so that new hosts have it too, and then free the commits before."""
        self._tracking.vote()
        state._commit()
        self._tracking.vote()
        for file in self._earlier():
            (self._folder / file.name).unlink(missing_ok=True)
        for path in self._folder.glob(f"partial-{self._number}-*"):
            if int(path.name.split("-")[2]) < link.attempt():
                path.unlink(missing_ok=True)

    def leave(self, state: State) -> None:
        """End this process, so that the launcher can start the job on other hosts."""
        ranks = world.current()
        # `check_host_updates` does not commit, and the script may have changed its state in a `finally` block.
        ranks.barrier("leave the job")
        state._commit()
        flush_files()
        # The launcher may end all ranks once it has heard from one.
        ranks.barrier("leave the job")
        link.note(has_left=True, is_preempted=self._tracking.is_preempted)
        sys.exit(STOPPED_STATUS)


def flush_files() -> None:
    """Write what the script's open files have buffered, since this process may be killed before it closes them."""
    for value in gc.get_objects():
        if type(value) in (io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom):
            # A pipe could block.
            with suppress(OSError, ValueError):
                if value.writable() and value.seekable():
                    value.flush()


def random_states() -> dict[str, Any]:
    """Return the states of the global generators. A restarted script would otherwise repeat its random numbers."""
    states = {"python": random.getstate(), "numpy": np.random.get_state()}  # noqa: NPY002
    states["torch"] = torch.get_rng_state().numpy()
    if torch.cuda.is_initialized():
        states["cuda"] = torch.cuda.get_rng_state().numpy()
    return states


def set_random_states(states: dict[str, Any]) -> None:
    random.setstate(states["python"])
    np.random.set_state(states["numpy"])  # noqa: NPY002
    torch.set_rng_state(torch.from_numpy(states["torch"]))
    if "cuda" in states and torch.cuda.is_initialized():
        torch.cuda.set_rng_state(torch.from_numpy(states["cuda"]))
