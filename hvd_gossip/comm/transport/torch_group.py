"""A private process group of torch.distributed on the ranks of MPI: NCCL between GPUs, Gloo between CPUs.

Both are used by NCCL's rules, so that Gloo tests what no machine without a GPU can run: one thread at a time, no tags,
the same order and sizes at both ends, nothing to oneself, and whatever must go on together in one batch.

Neither says whom it waits for, or checks that both ends mean the same average. So a rank that starts an operation sends
its peers a *notice* by MPI, and uses no result before their notices have arrived. That wait gives the usual stall
reports. A blocking operation of NCCL waits for the notices before it is launched. A background operation is launched at
once, which keeps its place in the order of launches, and the wait comes when its result is needed.

Several communicators of NCCL on one GPU can deadlock unless all ranks run their operations in the same order. So while
there is more than one, only the script's own thread launches any. With `NCCL_LAUNCH_ORDER_IMPLICIT=1` (NCCL 2.26), the
GPU then keeps the order of the launches. Without it, each of our operations has to run alone.
"""

from __future__ import annotations

import atexit
import os
import threading
import time
import weakref
from collections import Counter, deque
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from datetime import timedelta
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from hvd_gossip.comm.runtime import mpi as MPI, progress_thread, shutdown, stall
from hvd_gossip.comm.runtime.communicators import start_barrier
from hvd_gossip.comm.runtime.world import World
from hvd_gossip.comm.transport.subgroups import Members, Subgroups, connect_nccl
from hvd_gossip.comm.transport.transfer_watch import TRANSFER_SECONDS, Deadline, Notices, Wait
from hvd_gossip.mixing.layout import alias
from hvd_gossip.utils import accelerator
from hvd_gossip.utils.torch_internals import (
    create_gloo_on_loopback,
    end_batch,
    register_backend,
    start_batch,
)
from hvd_gossip.utils.user_warning import warn_user

__all__ = [
    "BACKENDS",
    "Messages",
    "TorchGroup",
    "as_bytes",
    "connect_gloo",
    "find_shared_gpu",
    "has_groups",
    "has_launch_order",
    "is_only_group",
    "is_only_own_group",
    "keep_launch_order",
    "missing_support",
    "nccl_host",
    "rendezvous",
    "wait_for",
]

Messages = Sequence[tuple[int, Tensor]]
"""Contiguous vectors, each with the rank at the other end."""

BACKENDS = ("nccl", "gloo")
START_SECONDS = float(os.environ.get("HVD_GOSSIP_TRANSPORT_START_SECONDS", "120"))
"""Time for all ranks to connect and to do a first exchange."""
MAX_TIMEOUT_SECONDS = 21 * 24 * 3600
"""Stands for no timeout. In milliseconds, it still fits into 32 bits."""
LOOK_SECONDS = 0.005
LAUNCH_ORDER = "NCCL_LAUNCH_ORDER_IMPLICIT"

_retired: list[Any] = []
"""Groups of Gloo that stay until ranks meet again: closing one drops what slower ranks have yet to receive."""
_on_gpus: weakref.WeakSet[TorchGroup] = weakref.WeakSet()
"""The open groups of NCCL."""


def is_only_group(group: TorchGroup) -> bool:
    """Return whether no other communicator of NCCL can be in use at the same time as a group."""
    return group.blocks_host or (len(_on_gpus) == 1 and not dist.is_initialized())


def is_only_own_group(group: TorchGroup) -> bool:
    """Return whether a group is this package's only one of NCCL. The script may have others."""
    return not group.blocks_host and len(_on_gpus) == 1


def has_groups() -> bool:
    """Return whether this package or the script may have a communicator of NCCL."""
    return bool(_on_gpus) or (dist.is_available() and dist.is_initialized())


def keep_launch_order() -> None:
    """Let NCCL run the operations of all communicators in the order of their launches, unless that comes too late."""
    # NCCL reads the variable only once.
    if not has_groups():
        os.environ.setdefault(LAUNCH_ORDER, "1")


def has_launch_order() -> bool:
    """Return whether NCCL runs the operations of all communicators in the order of their launches."""
    return os.environ.get(LAUNCH_ORDER) == "1"


def nccl_host() -> str | None:
    """Return the host that NCCL is told to assume, if any. Ranks with different ones may share a GPU."""
    return os.environ.get("NCCL_HOSTID")


def find_shared_gpu(seats: Iterable[Hashable]) -> str | None:
    """Return why NCCL would refuse ranks, each of which is given by its host and its GPU, or None."""
    most = max(Counter(seats).values())
    return f"{most} ranks share a GPU, which NCCL does not allow; start one rank per GPU" if most > 1 else None


def missing_support(backend: str) -> str | None:
    """Return why this process cannot use a backend, or None."""
    if backend == "nccl" and not torch.cuda.is_available():
        return "torch sees no CUDA device"
    if not dist.is_available() or not (dist.is_nccl_available() if backend == "nccl" else dist.is_gloo_available()):
        return "this torch is built without it"
    return None


def rendezvous[T](world: World, connect: Callable[[Any], T]) -> T:
    """Return `connect(store)` of a store that all ranks share meanwhile, without a port or a file.

    The function may never return, so it runs in a thread that can be left behind. It has a store in memory, whose new
    entries this thread copies to all ranks.

    Raises:
        RuntimeError: on every rank, when it has failed on one, or has not returned on all in `START_SECONDS`.
    """
    store: Any = dist.HashStore()
    result, known = Future[T](), set[str]()

    def run() -> None:
        try:
            result.set_result(connect(store))
        except Exception as error:
            result.set_exception(error)

    world.barrier("start torch.distributed")
    thread, deadline = (
        threading.Thread(target=run, name="hvd_gossip start", daemon=True),
        time.monotonic() + START_SECONDS,
    )
    thread.start()
    while True:
        thread.join(LOOK_SECONDS)
        is_done, problem = result.done(), None
        if is_done and (error := result.exception()):
            problem = " ".join(str(error).split()) or type(error).__name__
        elif not is_done and time.monotonic() > deadline:
            problem = f"no answer within {START_SECONDS:g} s"
        reports = world.allgather(({key: store.get(key) for key in set(store.list_keys()) - known}, is_done, problem))
        if any(report[2] for report in reports):
            world.raise_collectively(problem, RuntimeError)
        if all(report[1] for report in reports):
            return result.result()
        for key, value in (entry for entries, _, _ in reports for entry in entries.items()):
            known.add(key)
            store.set(key, value)


def watchdog_timeout() -> timedelta:
    """Return PyTorch's timeout. It counts from the launch, when a peer may be missing, so our own limits come first."""
    return timedelta(seconds=min(stall.STALL_SHUTDOWN_TIME_SECONDS + TRANSFER_SECONDS, MAX_TIMEOUT_SECONDS))


def create(backend: str, store: Any, world: World, device: torch.device) -> Any:
    """Return a process group that torch.distributed does not know of, so that a script may have a default one."""
    timeout = watchdog_timeout()
    if backend == "nccl":
        return connect_nccl(store, world.rank, world.size, device, timeout)
    return connect_gloo(store, world.rank, world.size, device, timeout, world.spans_machines)


def connect_gloo(store: Any, rank: int, size: int, device: torch.device, timeout: timedelta, spans_nodes: bool) -> Any:
    """Return a process group of Gloo that torch.distributed does not know of."""
    group = dist.ProcessGroup(store, rank, size)
    if spans_nodes or "GLOO_SOCKET_IFNAME" in os.environ:
        carrier = dist.ProcessGroupGloo(store, rank, size, timeout)
    else:
        # Gloo would listen at the address of this host's name, where other machines reach it.
        carrier = create_gloo_on_loopback(store, rank, size, timeout)
    register_backend(group, "gloo", device, carrier)
    return group


def hidden_from_allocator(vector: Tensor) -> Tensor:
    """Return the same memory as a tensor that PyTorch's caching allocator does not recognize as its own.

    NCCL tells the allocator to hold back the memory of every message until the GPU has completed the transfer. A host
    that runs ahead would then reserve new memory for each chunk, up to a whole model for each neighbor. The caller
    must instead keep the vector until its stream has waited for the transfer; the next chunk then reuses the memory.
    """
    whole = alias(vector, 0, vector.untyped_storage().nbytes() // vector.itemsize)
    return whole.as_strided(vector.shape, vector.stride(), vector.storage_offset())


def as_bytes(messages: Messages, is_gloo: bool) -> Messages:
    """Return the messages that are not empty as bytes, because NCCL lacks some dtypes."""
    views = []
    for rank, vector in messages:
        if len(vector):
            memory = vector if is_gloo else hidden_from_allocator(vector)
            views.append((rank, memory.view(torch.uint8)))
    return views


def wait_for(works: Iterable[Any], kept: object = None) -> None:
    """Wait for the works of an operation, whose vectors are kept alive until now."""
    for work in works:
        work.wait()


def shut_down(subgroups: Subgroups) -> None:
    subgroups.shutdown()
    subgroups.parent.shutdown()


class TorchGroup:
    """Batches of messages, and sums; all ranks create it together, and make their calls in one order.

    Args:
        world: at least two ranks.
        backend: one of `BACKENDS`.
        like: a tensor on the device of this rank.

    Attributes:
        device: of all tensors that travel.
        blocks_host: whether a wait holds up the caller, as Gloo's does; NCCL's holds up the current stream.
        spans_nodes: whether the ranks do.
        unfinished: each completes work whose messages are under way.
        started: the number of operations so far that `wait_for_peers` can wait for.
        subgroups: the communicators for `collective`, or None with Gloo, which only has batches.

    Raises:
        RuntimeError: on every rank, unless a first exchange gives the right values in time.
    """

    def __init__(self, world: World, backend: str, like: Tensor) -> None:
        self.rank, self.size, self.device = world.rank, world.size, like.device
        self.blocks_host = backend == "gloo"
        self.spans_nodes = world.local_size < world.size
        self.unfinished: list[Callable[[], object]] = []
        self.started = 0
        self._awaited: deque[Wait] = deque()
        self._connections: set[Hashable] = set()
        self._is_in_background = False
        self._sums = 0
        self._barriers: list[Any] = []
        self._group: Any = None
        self._shut_down: Callable[[], object] = lambda: None
        self._has_warned = False
        if not self.blocks_host:
            keep_launch_order()
            if not has_launch_order():
                accelerator.wait_for_all(self.device)

        def connect(store: Any) -> None:
            self._group = create(backend, store, world, self.device)
            self._try_out()

        try:
            rendezvous(world, accelerator.handed_over(connect, [like]))
        except RuntimeError:
            if self._group is not None and not self.blocks_host:
                # Its kernels would wait on the GPU forever; and this call may not return either.
                threading.Thread(target=self._group.abort, name="hvd_gossip abort", daemon=True).start()
            raise
        _retired.clear()
        self._world = world
        self._like = like.new_empty(0)
        self.subgroups = None if self.blocks_host else Subgroups(self._group, self.device)
        comm = world.duplicate()
        self._notices = Notices(comm)
        self._deadline = Deadline(comm, backend)
        if progress_thread.is_allowed() and not world.may_lose_ranks:
            self._deadline.start()
        self._reporter = stall.StallReporter(world.duplicate(), world.name and world.unique_name("group"))
        # Stall reports compare this count between ranks, so it has to exist before the first sum.
        self._sum_context(0)
        world.register_cleanup(self.free)
        if self.subgroups:
            _on_gpus.add(self)
            # Few scripts shut down, and NCCL complains of a group that is left at the end.
            self._shut_down = weakref.finalize(self, shut_down, self.subgroups)
        atexit.register(self._wait_at_exit)

    @property
    def must_run_alone(self) -> bool:
        """Whether NCCL could deadlock if an operation of another communicator ran at the same time."""
        return not is_only_group(self) and not has_launch_order()

    def _wait_for_turn(self) -> None:
        """Wait until other communicators are idle, if that is needed."""
        if not self.must_run_alone:
            return
        if self.rank == 0 and not self._has_warned:
            self._has_warned = True
            warn_user(
                "Each exchange waits for the GPU and does not overlap, because it could deadlock with another NCCL "
                f"communicator. Set {LAUNCH_ORDER}=1, or leave it unset and call hvd.init() before init_process_group.",
                RuntimeWarning,
            )
        accelerator.wait_for_all(self.device)

    def _try_out(self) -> None:
        """Take a sum, which NCCL wants of all ranks before any message, and pass the ranks' numbers around a ring."""
        before, after = (self.rank - 1) % self.size, (self.rank + 1) % self.size
        total, own, received = (torch.full((1024,), float(n), device=self.device) for n in (1, self.rank, -1))
        self._group.allreduce([total]).wait()
        sends = as_bytes([(after, own)], self.blocks_host)
        receives = as_bytes([(before, received)], self.blocks_host)
        wait_for(self._post(sends, receives))
        if (total.tolist(), received.tolist()) != ([self.size] * 1024, [before] * 1024):
            raise RuntimeError("a test exchange returned wrong values")

    @contextmanager
    def in_background(self) -> Iterator[None]:
        """Launch NCCL's operations without waiting for the peers. Call `wait_for_peers` before using their results."""
        self._is_in_background = True
        try:
            yield
        finally:
            self._is_in_background = False

    def wait_for_peers(self, count: int) -> None:
        """Wait until the peers have started the first `count` operations, which run in order.

        Raises:
            RuntimeError: a peer has started another operation instead.
        """
        while self.started - len(self._awaited) < count:
            self._awaited.popleft()()

    def _prepare_launch(self, wait: Wait, connections: set[Hashable]) -> None:
        """Remember the wait for an operation's notices, and wait now if NCCL must not launch it without the peers."""
        self._awaited.append(wait)
        self.started += 1
        if self.blocks_host:
            return
        # NCCL connects at first use, and blocks the host without any report until the peer does so too.
        is_connected = connections <= self._connections
        if not (self._is_in_background and is_connected) or self.must_run_alone:
            self.wait_for_peers(self.started)
        self._connections |= connections
        self._wait_for_turn()

    def batch(self, sent: Messages, received: Messages, key: int = 0) -> Callable[[], None]:
        """Start messages, and return a function that waits for them, to be called once.

        Args:
            sent: to other ranks.
            received: from other ranks.
            key: the same on ranks that exchange. If it differs, the wait for their notices raises a RuntimeError.
        """
        sends = as_bytes(sent, self.blocks_host)
        receives = as_bytes(received, self.blocks_host)
        peers = sorted({rank for rank, _ in (*sends, *receives)})
        if not peers:
            return lambda: None
        wait = self._notices.send(tuple(peers), (key, self._sums))
        if not self.blocks_host:
            connections: set[Hashable] = {("to", rank) for rank, _ in sends}
            connections |= {("from", rank) for rank, _ in receives}
            self._prepare_launch(wait, connections)
        with self._deadline:
            works = self._post(sends, receives)

        def arrive() -> None:
            # Gloo's batches do not queue behind each other, so each waits only for its own peers.
            if self.blocks_host:
                wait()
            self._complete(works, (sent, received))

        return arrive

    def connect(self, stages: Sequence[Members]) -> None:
        """Let this rank's group of each stage use `collective` if NCCL allows that. All ranks call this together.

        Raises:
            RuntimeError: on every rank, if a group does not connect.
        """
        if self.subgroups is None:
            return
        # Closing waits for the other members too. After this gather, all have launched what is left to complete.
        has_work = bool(self.subgroups.missing(stages) or self.subgroups.unused())
        have_work, keep_order = zip(*self._world.allgather((has_work, has_launch_order())), strict=True)
        if any(have_work) and all(keep_order):
            connect = partial(self.subgroups.connect, stages, timeout=watchdog_timeout())
            rendezvous(self._world, accelerator.handed_over(connect, [self._like]))

    def collective(self, members: Members, start: Callable[[Any], Any], key: int | None) -> Callable[[], None]:
        """Let a function start a collective on one of the `subgroups`; return a function as `batch` does.

        A key of None sends no notices. That suits a gather, which no script can hold up after its scatter.
        """
        assert self.subgroups is not None
        if key is not None:
            place = members.index(self.rank)
            wait = self._notices.send(members[:place] + members[place + 1 :], (key, self._sums))
            self._prepare_launch(wait, {members})
        with self._deadline:
            work = start(self.subgroups.get(members))
        return partial(self._complete, [work], start)

    def _post(self, sends: Messages, receives: Messages) -> list[Any]:
        """Start one batch of bytes."""
        group = self._group
        if not self.blocks_host:
            start_batch(group, self.device)
        works = [group.recv([vector], rank, 0) for rank, vector in receives]
        works += [group.send([vector], rank, 0) for rank, vector in sends]
        return works if self.blocks_host else [end_batch(group, self.device)]

    def add_up(self, values: Tensor) -> Callable[[], None]:
        """Start to replace a real vector by its sum over all ranks; return a function as `batch` does."""
        self._sums += 1
        barrier = start_barrier(self._reporter.comm)
        self._barriers = [request for request in (*self._barriers, barrier) if not request.Test()]
        works: list[Any] = []

        def have_all_started() -> bool:
            # A barrier advances only while the other ranks call MPI, which they do not while they compute.
            return barrier.Test() or any(work.is_completed() for work in works)

        caller = stall.current_context()
        context = self._sum_context(len(values))

        def wait() -> None:
            caller.waited += context.wait(have_all_started)

        # NCCL chooses its algorithm by size and dtype, and each algorithm has its own connections.
        self._prepare_launch(wait, {(len(values), values.dtype)})
        count = self.started
        if len(values):
            with self._deadline:
                works.append(self._group.allreduce([values]))

        def arrive() -> None:
            if self.blocks_host:
                self.wait_for_peers(count)
            self._complete(works, values)

        return arrive

    def _sum_context(self, length: int) -> stall.StallContext:
        waiting = stall.Waiting(None, f"to begin a sum of {length} numbers over all ranks")
        return self._reporter.context("sum", lambda: self._sums, lambda: waiting)

    def _complete(self, works: Iterable[Any], kept: object) -> None:
        start = time.perf_counter()
        with self._deadline:
            wait_for(works, kept)
            self._deadline.marks = accelerator.marks([self._like])
        stall.current_context().waited += time.perf_counter() - start

    def _wait_at_exit(self) -> None:
        """Report a peer that has never started the last operations: closing the group would wait for it silently."""
        if shutdown.takes_part() and not MPI.Is_finalized():
            with suppress(shutdown.RankEndsError):
                self.wait_for_peers(self.started)
            self._notices.free()
        self._deadline.stop()

    def free(self) -> None:
        """Complete what is under way, and close the connections; calling it again does nothing."""
        atexit.unregister(self._wait_at_exit)
        while self.unfinished:
            self.unfinished.pop(0)()
        self._shut_down()
        self._deadline.stop()
        self._notices.free()
        self.subgroups = None
        _on_gpus.discard(self)
        if self.blocks_host:
            _retired.append(self._group)
        self._group = None
