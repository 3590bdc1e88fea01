"""Rounds, in which all buckets are averaged once: in a second thread during the backward pass, or else in the step.

A rank may open a round and never take the step, or take it much later than the others. So a round begins with a vote,
which each rank casts exactly once: for the round when it opens it, or against it when it leaves. No gradient is sent
before all ranks have voted for it, and a rank that has done so takes part until the round ends.

The calls of a second thread have no fixed order among those of the script, which NCCL needs beside other communicators.
There, the hooks of the pass *launch* the buckets themselves, provided that the vote finds all ranks in such a pass.
"""

from __future__ import annotations

import concurrent.futures
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from functools import partial

import torch
from torch import Tensor

from hvd_gossip.comm.runtime import communicators, progress_thread, shutdown, stall
from hvd_gossip.comm.runtime.collective_checks import CollectiveChecks
from hvd_gossip.comm.runtime.progress_thread import ProgressThread, result_of
from hvd_gossip.comm.runtime.stall import Waiting
from hvd_gossip.comm.runtime.world import World
from hvd_gossip.comm.transport.headers import Header
from hvd_gossip.comm.transport.torch_group import has_launch_order, is_only_group, is_only_own_group
from hvd_gossip.mean_gradients.buckets import Bucket, Buckets
from hvd_gossip.mean_gradients.exchange import BucketMean, RankNetwork
from hvd_gossip.mean_gradients.payoff import Payoff
from hvd_gossip.utils import accelerator
from hvd_gossip.utils.accelerator import Mark
from hvd_gossip.utils.profiling import profile_range

__all__ = ["Rounds"]

REST_SECONDS = 0.1
LEAVE_SECONDS = 10.0
"""How long the end of a job waits for a round that no step needs. It never ends if Ctrl-C has interrupted a rank."""


class AbandonedError(RuntimeError):
    """The job ends in the middle of a round."""


class Rounds:
    """Runs one round at a time. All ranks create it together.

    Attributes:
        is_open: whether this rank has opened a round, and not finished it.
        waiting_in_pass: returns the context in which a hook waits for other ranks. It is None if hooks must not wait.
    """

    def __init__(self, world: World, network: RankNetwork, buckets: Buckets) -> None:
        self._network = network
        self._buckets = buckets
        self.payoff = Payoff(network)
        self._ranks = CollectiveChecks(world.duplicate())
        self._count = 0
        waiting = Waiting(None, "in the average of the gradients (optimizer.step)")
        name = world.unique_name("gradients")
        self._waiting_for = world.stall_reporter.context(name, lambda: self._count, lambda: waiting)
        self._waiting_for.is_deferred = self._is_deferred
        self._waiting_for.last_wait = 0.0
        self.is_open = False
        self._unsent: deque[tuple[Bucket, BucketMean]] = deque()
        self._tasks: list[concurrent.futures.Future] = []
        self.waiting_in_pass: Callable[[], AbstractContextManager[None]] | None = None
        self._is_of_pass = False
        self._is_launching = False
        self._is_awaited = False
        self._has_left = False
        self._is_abandoned = False
        self._thread = None
        # Open MPI gets an agreement on failed ranks wrong if a second thread calls it at the same time.
        if progress_thread.is_allowed() and not world.may_lose_ranks:
            self._thread = ProgressThread()
            world.register_service(self)

    @property
    def can_overlap(self) -> bool:
        """Whether buckets may travel in the background. NCCL can deadlock if two communicators are used at once."""
        if self.may_launch:
            return self._is_launching or not self.is_open
        group = self._network.group
        return self._thread is not None and not self._has_left and (group is None or is_only_group(group))

    @property
    def may_launch(self) -> bool:
        """Whether hooks launch the buckets. They wait for the vote, so a rank without gradients has to cast it too."""
        group = self._network.group
        if self.waiting_in_pass is None or group is None or self._thread is None or self._has_left:
            return False
        # The hooks of two optimizers may fire in different orders on different ranks.
        return is_only_own_group(group) and not is_only_group(group) and has_launch_order()

    @property
    def has_own_part(self) -> bool:
        """Whether this rank needs the open round to be finished, because a backward pass of its own has opened it."""
        return self.is_open and (self._is_of_pass or not self.may_launch)

    @property
    def has_sizes(self) -> bool:
        """Whether all ranks had the same sizes in the last round."""
        return not (self._vote.any("lacks sizes") or self._vote.differs("sizes"))

    @property
    def next_bucket(self) -> Bucket | None:
        """The bucket that is sent next in the open round, if any is left."""
        return self._unsent[0][0] if self._unsent else None

    @property
    def has_begun(self) -> bool:
        """Whether copies of gradients have been handed to the second thread in the open round."""
        return bool(self._tasks)

    def open(self, buckets: Sequence[tuple[Bucket, BucketMean]], tag: int | None, is_in_hook: bool) -> None:
        """Vote for a round.

        Args:
            buckets: each with its mean, in an order that is the same on all ranks.
            tag: identifies this rank's sizes, or None if it has none.
            is_in_hook: whether a hook of a backward pass calls this.
        """
        self._is_of_pass = is_in_hook
        would_launch = is_in_hook and self.may_launch
        self._cast_vote(tag, leaves=False, would_launch=would_launch)
        self._unsent = deque(buckets)
        self._count += 1
        self.payoff.begin_round()
        self.is_open = True
        if would_launch:
            with self._waiting_in_hook(), self._waiting_for:
                stall.wait(self._vote.is_done)
            self._is_launching = not self._vote.any("launches nothing")

    def _cast_vote(self, tag: int | None, leaves: bool, would_launch: bool = False) -> None:
        flags = {"leaves": leaves, "lacks sizes": tag is None, "launches nothing": not would_launch}
        self._vote = Header(self._ranks, flags, {"sizes": tag})

    @contextmanager
    def _waiting_in_hook(self) -> Iterator[None]:
        assert self.waiting_in_pass is not None
        with self.waiting_in_pass(), self._awaited():
            yield

    @contextmanager
    def _awaited(self) -> Iterator[None]:
        self._is_awaited = True
        try:
            yield
        finally:
            self._is_awaited = False

    def send_next(self) -> None:
        """Start the mean of a copy of the gradients of the next bucket."""
        if self._is_launching:
            with self._waiting_in_hook():
                self._launch_next()
            return
        bucket, mean = self._take_next()
        self._submit(mean, self._buckets.gather(bucket))

    def _take_next(self) -> tuple[Bucket, BucketMean]:
        bucket, mean = self._unsent.popleft()
        self.payoff.note_bucket(bucket.end - bucket.begin)
        return bucket, mean

    def _submit(self, mean: BucketMean, values: Tensor, is_copy: bool = True) -> None:
        self._enqueue(partial(self._average, mean, values, is_copy), values)

    def _enqueue(self, function: Callable[[], None], tensor: Tensor) -> None:
        assert self._thread is not None
        task = accelerator.enqueued_beside(function, tensor)
        self._tasks.append(self._thread.submit(self._run_in_thread, task, self._tasks[-1:]))

    def run_after_buckets(self, start: Callable[[], Callable[[], bool]], like: Tensor) -> concurrent.futures.Future:
        """After `send_all`, let the second thread take part in another operation of all ranks.

        Args:
            start: Starts the operation, and returns a function that tells whether it is done.
            like: A tensor on the GPU for which `start` may wait.
        """

        def run() -> None:
            with self._waiting_for:
                if not self._vote.any("leaves"):
                    stall.wait(start())

        self._enqueue(run, like)
        return self._tasks[-1]

    def send_rest(self) -> None:
        """Start the means of all other buckets, if this round has begun in the background."""
        if self._is_launching:
            self._launch_rest()
        while self.has_begun and self._unsent:
            bucket, mean = self._take_next()
            self._submit(mean, *self._read_in_step(bucket))
        self._buckets.end_gathering()

    def send_all(self) -> bool:
        """Start the mean of copies of all buckets in the background, and return whether that was possible."""
        group = self._network.group
        if self._thread is None or self._has_left or (group and group.must_run_alone):
            return False
        while self._unsent and self.can_overlap:
            self.send_next()
        self._launch_rest()
        self._buckets.end_gathering()
        return True

    def _launch_rest(self) -> None:
        with self._awaited():
            while self._unsent:
                self._launch_next()

    def _launch_next(self) -> None:
        """Give the next bucket to a second stream. This keeps NCCL's calls in one order, but waits for all hosts."""
        bucket, mean = self._take_next()
        values = self._buckets.gather(bucket)
        task = accelerator.enqueued_beside(partial(self._average, mean, values, True), values)
        future = concurrent.futures.Future[list[Mark]]()
        future.set_result(task())
        self._tasks.append(future)

    def _read_in_step(self, bucket: Bucket) -> tuple[Tensor, bool]:
        """Return the gradients of a bucket while the script cannot change them, and whether they are a copy."""
        # Packing only reads them. All other exchanges write the mean over their input.
        view = self._buckets.view_of(bucket) if self._network.packed_depth == 0 else None
        if view is None:
            return self._buckets.gather(bucket), True
        return view, False

    def rest(self) -> None:
        """Wait briefly for the second thread. Its calls of MPI also advance what the main thread has started."""
        if self._tasks:
            concurrent.futures.wait(self._tasks[-1:], REST_SECONDS)

    def finish(self) -> None:
        """Average the remaining buckets. On a GPU, only the current stream waits for the results."""
        self.send_rest()
        self._is_awaited = True
        try:
            while self._tasks:
                accelerator.follow(result_of(self._tasks[0]))
                del self._tasks[0]
            while self._unsent:
                bucket, mean = self._take_next()
                self._average(mean, *self._read_in_step(bucket))
        finally:
            self._is_awaited = False
            self._is_launching = False
            self._unsent.clear()
            self._buckets.end_gathering()
        self.is_open = False

    def _run_in_thread(self, task: Callable[[], list[Mark]], previous: list[concurrent.futures.Future]) -> list[Mark]:
        # After an error, the messages of later buckets would be taken for those of the failed one.
        for future in previous:
            future.result()
        try:
            return task()
        finally:
            self._set_blocked(False)

    def _average(self, mean: BucketMean, values: Tensor, is_copy: bool) -> None:
        with profile_range("exchange"), torch.inference_mode(False), torch.no_grad(), self._waiting_for:
            stall.wait(self._vote.is_done)
            if not self._vote.any("leaves"):
                mean.run(values, self.has_sizes, may_overwrite=is_copy)

    def _is_deferred(self) -> bool:
        """Return whether the script does not wait for the round yet, so that a long wait is no stall."""
        if self._is_abandoned or not (self._is_awaited or shutdown.takes_part()):
            raise AbandonedError
        self._set_blocked(not self._is_awaited)
        return not self._is_awaited

    def _set_blocked(self, is_blocked: bool) -> None:
        if self._thread is not None:
            self._thread.is_blocked = is_blocked

    # The end

    def leave(self) -> None:
        """Let no other rank wait for this one in a round."""
        if self._has_left or self._thread is None:
            return
        self._has_left = True
        self._is_launching = False
        if not self.is_open:
            self._cast_vote(None, leaves=True)
            return
        while self._unsent:
            # No step uses this round, and the parameters may no longer fit their buckets.
            bucket, mean = self._take_next()
            self._submit(mean, self._buckets.memory_for(bucket).zero_())
        if self._network.group:
            # The group is closed next, without waiting for other ranks.
            concurrent.futures.wait(self._tasks, communicators.SWEEP_SECONDS)

    def is_idle(self) -> bool:
        return True

    def free(self) -> None:
        """End the thread, once all ranks have left."""
        if self._thread is not None:
            concurrent.futures.wait(self._tasks, LEAVE_SECONDS)
            self._is_abandoned = True
            self._thread.free(LEAVE_SECONDS)
            self._tasks = []
            shutdown.remove_service(self)

    def close(self) -> None:
        """Leave and free the communicators, on all ranks together."""
        self.leave()
        if self._thread is not None and self.is_open:
            self.finish()
        elif self._thread is not None:
            self._ranks.wait(self._vote.is_done, "change the trained parameters")
        self.free()
        self._network.graphs.free()
        communicators.retire(self._ranks.comm)
