"""The end of a job: ranks leave together, or within seconds when one fails, so that none waits for one that is gone.

A rank that fails tells the others, whose waits end with an error then. Each ends as any Python process does, with
handlers, finalizers and open files, and only after that lets MPI abort the job. A thread sees to it that this is soon.
"""

from __future__ import annotations

import atexit
import logging
import math
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from types import FunctionType, TracebackType
from typing import TYPE_CHECKING, NoReturn

from hvd_gossip.comm.runtime import job, launcher, mpi as MPI, process, progress_thread
from hvd_gossip.comm.runtime.communicators import Service, keep_open_buffers
from hvd_gossip.comm.runtime.process import format_error
from hvd_gossip.comm.runtime.progress_thread import is_main_thread
from hvd_gossip.membership import link
from hvd_gossip.membership.messages import STOPPED_STATUS
from hvd_gossip.utils.logs import get_logger, with_prefix

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm, Request

EXIT_GRACE_SECONDS = 5.0
"""How long a rank that leaves with an error status waits for the others to leave too, or for an abort."""
ERROR_GRACE_SECONDS = 1.0
"""How long a rank that fails waits for others that fail too, and one that ends for operations that nobody awaits."""
THREAD_SECONDS, HANDLER_SECONDS = 3.0, 10.0
"""Time from a failure to the end of the rank's threads, and to that of its handlers and finalizers."""
FINALIZER_SECONDS = 0.3
"""How much longer than this rank others may need for their finalizers, when it can no longer ask them."""
POLL_SECONDS = 0.01
"""The pause between two checks whether the other ranks have run their finalizers."""
FINALIZE_SECONDS = 60.0
"""Time for finalizers and MPI_Finalize, which has no limit of its own, once all ranks have run their handlers."""

__all__ = [
    "RankEndsError",
    "abort",
    "barrier_at_exit",
    "check_exit_timeout",
    "check_takes_part",
    "check_wait",
    "end_alone",
    "end_job_on_uncaught_error",
    "exit_comm",
    "fail_job",
    "leave_services",
    "log_reason",
    "register_service",
    "remove_service",
    "takes_part",
]

logger = get_logger(__name__)


class RankEndsError(RuntimeError):
    """This rank ends, for a reason that has been printed, and waits for no other one."""


_services: list[Service] = []
_exit_comms: list[Intracomm] = []
"""One for each set of ranks that has waited for each other; every rank of a set has it."""
_failure_comms: list[Intracomm] = []
"""The same ranks, which tell each other here that the job ends."""
_notices: list[Request] = []
_failure = 0
"""The exit status, once this rank has failed or learned that the job ends."""
_ending: Callable[[], None] | None = None
"""Ends the process of this rank at once then."""
_handlers_run = threading.Event()
_exit_limit = _exit_deadline = _ended_at = math.inf
_has_hooks = _is_meeting = False
_die = partial(signal.raise_signal, int(signal.SIGKILL))
"""Open MPI tells the others of a rank that a signal has ended, but not of one that exits."""
_wait_for_survivors: Callable[[], None] | None = None
inspect_end: Callable[[bool], None] | None = None
"""Called now and then by a rank that waits at the end of the program, to find out whether others need it."""
INSPECT_SECONDS, INSPECT_INTERVAL = 1.0, 0.25
"""Seconds after which this is done for the first time, and from then on."""


def end_alone(wait: Callable[[], None]) -> None:
    """Let a rank that fails end alone, and the others go on.

    Args:
        wait: wait for the ranks that are left, at the end of the program. Each rank calls it twice, one that
            fails before and after its handlers.
    """
    global _wait_for_survivors
    _wait_for_survivors = wait


def takes_part() -> bool:
    """Return whether this process still works with other ranks: it has not failed, and is no fork."""
    return not (_failure or MPI.is_fork)


def check_takes_part() -> None:
    """Check that this process still works with other ranks.

    Raises:
        RuntimeError: it does not.
    """
    MPI.check_not_forked()
    if _failure and not _is_meeting:
        raise RankEndsError("This rank is exiting because a rank has failed.")


def check_wait(waited: float) -> None:
    """Check that a wait for other ranks, which has taken so many seconds, is still of use.

    Raises:
        RuntimeError: the job ends, or the program has.
    """
    _learn_of_failure()
    check_takes_part()
    if min(waited, time.monotonic() - _ended_at) > ERROR_GRACE_SECONDS:
        raise RankEndsError("the program has ended")


def check_exit_timeout() -> None:
    """End a fault-tolerant job if this rank has waited for too long at the end of the program.

    Raises:
        RankEndsError: it has.
    """
    if time.monotonic() > _exit_deadline and takes_part():
        log_reason(
            f"Rank {job.comm().Get_rank()} has waited {_exit_limit:.0f} s for the other ranks to reach the end of the "
            "program; the job ends."
        )
        abort(1)


def end_job_on_uncaught_error() -> None:
    """Let an uncaught error on one rank, in any thread, print its traceback and end the whole job from now on."""
    global _has_hooks
    size = job.comm().Get_size()
    process.after_exit_handlers(_leave)
    if size == 1 or _has_hooks:
        return
    _has_hooks, main_hook, thread_hook = True, sys.excepthook, threading.excepthook

    def in_main_thread(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
        _end_by_error(kind, error, trace)
        if MPI.is_fork or main_hook is not sys.__excepthook__:
            main_hook(kind, error, trace)

    def in_other_thread(args: threading.ExceptHookArgs) -> None:
        if MPI.is_fork or thread_hook is not threading.__excepthook__:
            thread_hook(args)
        _end_by_error(args.exc_type, args.exc_value, args.exc_traceback)

    sys.excepthook, threading.excepthook = in_main_thread, in_other_thread


def _end_by_error(kind: type[BaseException], error: BaseException | None, trace: TracebackType | None) -> None:
    if kind is SystemExit or not takes_part():
        return
    if MPI.Is_finalized():
        _write(format_error(kind, error, trace))
        return
    rank, size = job.comm().Get_rank(), job.comm().Get_size()
    # Rank 0 writes the same, and ends the job.
    is_common = rank and getattr(error, "is_collective", False) and not _wait_for_survivors
    if is_common and _wait_until(_learn_of_failure, ERROR_GRACE_SECONDS):
        return
    link.note(has_failed=True)
    _write(
        f"\nRank {rank} of {size} failed; {'the other ranks continue' if _wait_for_survivors else 'the job ends'}.\n"
        f"{format_error(kind, error, trace)}"
        f"{_explain_failure(error)}"
    )
    if _wait_for_survivors:
        _fail_alone(1, ERROR_GRACE_SECONDS)
    else:
        fail_job(130 if kind is KeyboardInterrupt else 1)
    main = threading.main_thread()
    is_interruptible = signal.getsignal(signal.SIGINT) is signal.default_int_handler
    if not is_main_thread() and main.ident and main.is_alive() and is_interruptible:
        signal.pthread_kill(main.ident, signal.SIGINT)


def _explain_failure(error: BaseException | None) -> str:
    """Return a line about the dead ranks that may have caused an error, or nothing."""
    if _wait_for_survivors and not isinstance(error, MPI.Exception):
        return ""
    if not (dead := _list_dead_ranks()):
        return ""
    if not _wait_for_survivors:
        return f"{_explain_death(dead)}\n"
    return (
        f"MPI.COMM_WORLD still contains dead ranks: {dead}. hvd_gossip's operations, such as allreduce and "
        "broadcast_object, use only the surviving ranks.\n"
    )


def _list_dead_ranks() -> str:
    """Return the ranks that are known to have died, separated by commas."""
    if not launcher.is_fault_tolerant():
        return ""
    ranks = MPI.Group.Translate_ranks(MPI.COMM_WORLD.Get_failed(), None, MPI.COMM_WORLD.Get_group())
    return ", ".join(map(str, sorted(ranks)))


def _explain_death(ranks: str) -> str:
    return f"The job ends because ranks have died: {ranks}. To train on without them, set on_failure to 'continue'."


@contextmanager
def _ending_on_death() -> Iterator[None]:
    """Let the job fail if a rank's death breaks off the block. A fault-tolerant mpirun would report success."""
    try:
        yield
    except MPI.Exception:
        if not (dead := _list_dead_ranks()):
            raise
        if not _failure:
            log_reason(_explain_death(dead))
            fail_job(1)


def log_reason(text: str, prefix: str = "\n") -> None:
    """Log as an error why this rank or the whole job ends.

    Args:
        text: the reason.
        prefix: precedes the text on standard error. The default ends the line of a progress bar.
    """
    _flush_output()
    if logger.isEnabledFor(logging.ERROR):
        logger.error(text, extra=with_prefix(prefix))
    else:
        # `logging.config` disables existing loggers by default, and a job must not end without a reason.
        _write(f"{prefix}{text}\n")


def abort(status: int) -> NoReturn:
    """End all processes of the job with this exit status, for a reason that has been printed.

    Raises:
        RankEndsError: always; the job ends also if it is caught.
    """
    fail_job(status)
    raise RankEndsError("the job ends")


def fail_job(status: int) -> None:
    """Begin the end of all ranks."""
    if _failure:
        return
    _fail(status, _abort_now)
    for comm in _usable_failure_comms():
        rank, size = comm.Get_rank(), comm.Get_size()
        # Each rank that learns of it tells as few others.
        for power in range((size - 1).bit_length()):
            with _ending_on_death():
                _notices.append(comm.isend(status, (rank + 2**power) % size))


def _learn_of_failure() -> bool:
    """Return whether this rank has to end, of which another one may have told it."""
    for comm in _usable_failure_comms():
        if not _failure and (message := comm.improbe()) is not None:
            fail_job(message.recv())
    return bool(_failure)


def _usable_failure_comms() -> list[Intracomm]:
    if not _failure_comms or _wait_for_survivors or MPI.is_fork or MPI.Is_finalized():
        return []
    return _failure_comms if is_main_thread() or progress_thread.is_allowed() else []


def _fail_alone(status: int, seconds: float) -> bool:
    """Begin the end of this rank; return whether all others have come to their ends too within so many seconds."""
    is_together = _meets_survivors_within(seconds)
    _fail(status, partial(os._exit, status) if is_together else _die)
    return is_together


def _meets_survivors_within(seconds: float) -> bool:
    global _is_meeting

    def give_up(*_: object) -> None:
        raise RankEndsError("the other ranks continue")

    if not is_main_thread():
        return False
    _is_meeting = True
    signal.signal(signal.SIGALRM, give_up)
    try:
        signal.setitimer(signal.ITIMER_REAL, seconds)
        _meet_survivors()
        signal.setitimer(signal.ITIMER_REAL, 0)
    except RankEndsError:
        return False
    finally:
        _is_meeting = False
    return True


def _meet_survivors() -> None:
    assert _wait_for_survivors
    leave_services()
    _wait_for_survivors()


def _fail(status: int, ending: Callable[[], None]) -> None:
    """Let this rank take part in nothing any more, and give its process some seconds to end."""
    global _failure, _ending
    _failure, _ending = status, ending

    def supervise() -> None:
        time.sleep(THREAD_SECONDS)
        if _handlers_run.is_set():
            time.sleep(HANDLER_SECONDS - THREAD_SECONDS)
        else:
            # Python waits for a thread that does not end.
            atexit._run_exitfuncs()
        process.flush_files()
        ending()

    # No thread of Python runs beside finalizers, and MPI_Abort has been seen to wait for a rank that hangs.
    _limit_by_system(HANDLER_SECONDS + EXIT_GRACE_SECONDS)
    atexit.register(_handlers_run.set)
    # Python 3.12 starts no thread once the program has ended.
    with suppress(RuntimeError):
        threading.Thread(target=supervise, name="hvd_gossip end", daemon=True).start()


def _abort_now() -> None:
    MPI.abort(_failure)


def barrier_at_exit(comm: Intracomm, limit: float) -> None:
    """Wait for the other ranks at the end of the program; a rank that `sys.exit` ended with an error waits briefly.

    Args:
        comm: the ranks; it is duplicated.
        limit: seconds after which a rank that waits there ends the job; may be infinite.
    """
    global _exit_limit
    if comm.Get_size() == 1 or exit_comm(comm):
        return
    _exit_comms.append(comm.Dup())
    _failure_comms.append(comm.Dup())
    _exit_limit = limit
    process.note_exit_codes()
    atexit.unregister(_wait_at_exit)
    atexit.register(_wait_at_exit)


def exit_comm(comm: Intracomm) -> Intracomm | None:
    """Return the communicator on which these ranks wait for each other at the end; None for a single rank."""
    return next((known for known in _exit_comms if MPI.Comm.Compare(known, comm) != MPI.UNEQUAL), None)


def register_service(service: Service) -> None:
    """Let a service go on until all ranks have reached the end of the program, and free it then."""
    _services.append(service)


def remove_service(service: Service) -> None:
    """Forget a service that has been freed."""
    _services[:] = [other for other in _services if other is not service]


def leave_services() -> None:
    """Complete what this rank has started, so that no other rank waits for its steps; it still answers them."""
    for service in _services:
        service.leave()
    _wait_until(lambda: all(service.is_idle() for service in _services), math.inf)


def _wait_at_exit() -> None:
    global _exit_deadline
    _handlers_run.set()
    if not takes_part() or MPI.Is_finalized():
        return
    if math.isfinite(_exit_limit) and launcher.is_fault_tolerant():
        # The system would end this rank alone, so `check_exit_timeout` has to come first.
        _exit_deadline = time.monotonic() + _exit_limit
        _limit_by_system(_exit_limit + HANDLER_SECONDS)
    elif math.isfinite(_exit_limit):
        # MPI_Finalize waits for all ranks too, after Python has ended: only the system can end this process there.
        _limit_by_system(_exit_limit)
    status = process.exit_status()
    reason = "an error" if process.has_uncaught_error() else f"sys.exit({process.exit_code!r})"
    if not _wait_for_survivors:
        with _ending_on_death(), suppress(RankEndsError):
            # After a signal to stop, other ranks may need any time to save their checkpoints.
            _wait_for_all(0 if status == STOPPED_STATUS else status, reason)
    elif status and not _fail_alone(status, EXIT_GRACE_SECONDS):
        log_reason(f"Rank {job.comm().Get_rank()} exited with {reason}; the other ranks continue.")


def _wait_for_all(status: int, reason: str) -> None:
    for service in _services:
        service.leave()
    barriers: list[Request] = []
    start, next_inspection = time.monotonic(), time.monotonic() + INSPECT_SECONDS
    # Horovod, where it has started MPI, ends it as soon as one rank has left: this rank may still be here then.
    while not MPI.Is_finalized():
        if not barriers and all(service.is_idle() for service in _services):
            barriers = [comm.Ibarrier() for comm in _exit_comms]
        if barriers and MPI.Request.Testall(barriers):
            break
        check_wait(0.0)
        check_exit_timeout()
        if status and time.monotonic() - start > EXIT_GRACE_SECONDS:
            rank, size = job.comm().Get_rank(), job.comm().Get_size()
            log_reason(
                f"Rank {rank} of {size} exited with {reason} while other ranks were still running; the job ends."
            )
            abort(status)
        if inspect_end is not None and not status and time.monotonic() > next_inspection:
            next_inspection = time.monotonic() + INSPECT_INTERVAL
            inspect_end(True)
        time.sleep(1e-3)
    if inspect_end is not None:
        # Nobody shall leave MPI with a message on its way to this rank.
        inspect_end(False)
    for service in list(_services):
        service.free()


def _leave() -> None:
    """Do the last things with other ranks, after all of the user's handlers, and choose how the process ends."""
    if MPI.is_fork or MPI.Is_finalized():
        return
    if _failure:
        process.flush_files()
    elif _wait_for_survivors:
        with suppress(RankEndsError):
            _meet_survivors()
            _wait_for_survivors()
    elif _exit_comms:
        with _ending_on_death(), suppress(RankEndsError):
            barriers = [comm.Ibarrier() for comm in _exit_comms]
            _wait_until(lambda: MPI.Is_finalized() or MPI.Request.Testall(barriers) or _learn_of_failure(), math.inf)
        if not _failure:
            _limit_by_system(min(_exit_limit, FINALIZE_SECONDS))
    if not (_failure or process.exit_status()):
        link.note(has_finished=True)
    if _failure and _ending is not _die:
        _wait_for_handlers()
    _end_threads(ERROR_GRACE_SECONDS if _failure else HANDLER_SECONDS)
    keep_open_buffers()
    if _ending is _abort_now:
        MPI.abort_at_exit(_failure)
    elif _wait_for_survivors:
        # MPI_Finalize would wait for dead ranks too.
        MPI.leave_running(_ending)


def _wait_for_handlers() -> None:
    """Let the other ranks get as far as this one: the launcher kills them when it leaves with an error status."""
    comms = _usable_failure_comms()
    can_meet_again = False
    if _ending is _abort_now:
        with _ending_on_death():
            barriers = [comm.Ibarrier() for comm in comms]
            can_meet_again = bool(comms) and _wait_until(lambda: MPI.Request.Testall(barriers), EXIT_GRACE_SECONDS)
    else:
        _meets_survivors_within(EXIT_GRACE_SECONDS)
    _limit_by_system(HANDLER_SECONDS)
    if can_meet_again:
        # Without globals, the function keeps no module alive, and so no object of the user from its finalizer.
        barrier = FunctionType(_last_barrier.__code__, {})
        polls = range(round(EXIT_GRACE_SECONDS / POLL_SECONDS))
        pause = partial(time.sleep, POLL_SECONDS)
        process.after_finalizers(partial(barrier, comms, MPI.Is_finalized, polls, pause))
    else:
        process.after_finalizers(partial(time.sleep, FINALIZER_SECONDS))


def _last_barrier(
    comms: list[Intracomm], is_finalized: Callable[[], bool], polls: range, pause: Callable[[], None]
) -> None:
    """Wait a limited time for the finalizers of the other ranks; neither globals nor built-ins exist by then."""
    if is_finalized():
        return
    barriers = [comm.Ibarrier() for comm in comms]
    for _ in polls:
        if is_finalized():
            return
        barriers = [barrier for barrier in barriers if not barrier.Test()]
        if not barriers:
            return
        pause()


def _end_threads(seconds: float) -> None:
    """End the threads of this package, which would keep the user's objects from their finalizers."""
    global _ended_at
    _ended_at = time.monotonic()
    progress_thread.end_all(seconds)
    for service in list(_services):
        with suppress(RankEndsError):
            service.free()


def _limit_by_system(seconds: float) -> None:
    """Let the system end this process after so many seconds, wherever it is then."""
    if is_main_thread():
        signal.signal(signal.SIGALRM, signal.SIG_DFL)
    signal.setitimer(signal.ITIMER_REAL, seconds)


def _wait_until(condition: Callable[[], bool], seconds: float) -> bool:
    """Return whether a condition comes to hold in time."""
    deadline = time.monotonic() + seconds
    while not (holds := condition()) and time.monotonic() < deadline:
        check_exit_timeout()
        time.sleep(1e-3)
    return holds


def _flush_output() -> None:
    with suppress(OSError, ValueError):
        sys.stdout.flush()


def _write(text: str) -> None:
    """Write to standard error in one piece, so that the texts of several ranks do not mix.

    Tracebacks take this way and bypass `logging`, as Python's own do. A filter could drop them there, and the thread
    that has failed could wait forever for a handler's lock.
    """
    _flush_output()
    with suppress(OSError, ValueError):
        sys.stderr.write(text)
        sys.stderr.flush()
