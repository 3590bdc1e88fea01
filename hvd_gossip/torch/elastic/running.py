"""Runs a training function again from the last commit whenever ranks come or go."""

from __future__ import annotations

import functools
import signal
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from typing import Any

from hvd_gossip.comm.collectives.operation import CollectiveError, HorovodInternalError
from hvd_gossip.comm.runtime import world
from hvd_gossip.comm.runtime.collective_checks import collective_error
from hvd_gossip.comm.runtime.progress_thread import is_main_thread
from hvd_gossip.membership import link
from hvd_gossip.torch.elastic.handlers import average_replicas
from hvd_gossip.torch.elastic.keeper import Keeper, Script
from hvd_gossip.torch.elastic.places import find_place
from hvd_gossip.torch.elastic.state import HostsUpdatedInterrupt, State, count_deaths
from hvd_gossip.utils.signals import handling, shielding_children

__all__ = ["run"]

PREEMPTION_SIGNALS = (signal.SIGTERM, signal.SIGUSR1)

_script = Script()


def run[Result](func: Callable[..., Result]) -> Callable[..., Result]:
    """Decorate a training function, so that it continues from the last commit when ranks come or go.

    The state is synchronized before the function is called. Under `hvd-gossip launch` with the elastic options, a
    change of hosts starts the whole script again, and each call of the function then restores its last commit.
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
        function = functools.partial(func, state, *args, **kwargs)
        if state._tracking.publish:
            # The outer function keeps the commits, and handles all changes.
            state.sync()
            return function()
        keeper = None
        if folder := link.folder():
            place = find_place(func, [*args, *kwargs.values()], sys._getframe(1))
            keeper = Keeper(state, folder, _script, place)
        try:
            with noting_preemption(state):
                return train(state, function, keeper)
        finally:
            state._tracking.deaths = None
            if keeper:
                keeper.close()

    return wrapper


def train[Result](state: State, function: Callable[[], Result], keeper: Keeper | None) -> Result:
    tracking = state._tracking
    prepare = keeper.resume if keeper else state.sync
    while True:
        try:
            deaths = count_deaths()
            if tracking.deaths is None:
                tracking.deaths = deaths
            prepare()
            tracking.deaths = deaths
            if keeper:
                keeper.begin()
            prepare = functools.partial(roll_back, state)
            result = keeper.call(function) if keeper else function()
            if not world.started():
                return result
            # A rank may have died since the last commit.
            tracking.vote()
            if keeper:
                keeper.finish(result)
            return result
        except CollectiveError:
            # A mistake in the script would only happen again.
            raise
        except HorovodInternalError:
            if not world.started():
                raise
        except HostsUpdatedInterrupt as interrupt:
            if keeper:
                keeper.leave()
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

    is_possible = link.folder() is not None and is_main_thread()
    numbers = [number for number in PREEMPTION_SIGNALS if is_possible and signal.getsignal(number) == signal.SIG_DFL]
    shield = shielding_children() if signal.SIGUSR1 in numbers else nullcontext()
    with handling(numbers, note), shield:
        yield
