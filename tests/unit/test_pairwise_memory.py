"""Two vectors between which the newest values move, and locks that survive the death of their owner."""

from __future__ import annotations

import mmap
import os
import threading

import pytest
import torch

from hvd_gossip.comm.asynchronous import memory as pairwise_memory
from hvd_gossip.comm.asynchronous.average import PairwiseAverage
from hvd_gossip.comm.asynchronous.exchange import split_into_parts
from hvd_gossip.comm.asynchronous.memory import SLICE_BYTES, Learner, map_learners, segment_bytes

pytestmark = pytest.mark.skipif(
    pairwise_memory.library() is None, reason="ranks share this memory only with compiled functions"
)
KINDS = [(torch.float64, 20_000), (torch.float16, 3)]


def learner(value: float, kinds=KINDS) -> Learner:
    """Return a learner whose model holds a value everywhere."""
    (made,) = map_learners(None, kinds)
    for buffer in made.buffers:
        buffer.pair[0].fill_(value)
    return made


def newest(one: Learner) -> list[torch.Tensor]:
    x = [buffer.pair[0].clone() for buffer in one.buffers]
    one.copy_moved(x)
    return x


def test_exchanges_keep_what_the_owner_has_left() -> None:
    a, b = learner(1.0), learner(3.0)
    PairwiseAverage(0.5).average(a, b)
    assert torch.cat([*newest(a), *newest(b)]).unique().tolist() == [2]
    a.adopt()
    assert torch.cat(newest(a)).unique().tolist() == [1]


def test_only_slices_that_moved_are_new() -> None:
    a = learner(1.0)
    a.newest(0, slice(1, 2)).fill_(5.0)
    assert a.buffers[0].moved.tolist() == [0, 1, 0]
    assert [part.unique().tolist() for part in newest(a)[0].split(SLICE_BYTES // 8)] == [[1], [5], [1]]


def test_a_replacement_ends_an_exchange_and_puts_others_behind_until_they_pass_its_step() -> None:
    a, b = learner(1.0), learner(3.0)
    a.advance()
    a.mark_replaced()
    PairwiseAverage(0.5).average(a, b, replaced=(0, 0))
    assert torch.cat(newest(a)).unique().tolist() == [1]
    for is_behind in (True, True, False):
        assert (b.stamp.is_behind(a.stamp), a.stamp.is_behind(b.stamp)) == (is_behind, False)
        b.advance()


@pytest.mark.parametrize("lock", ["hold", "x"])
def test_a_lock_survives_the_death_of_its_owner(lock: str) -> None:
    """A process that dies with a lock in hand leaves it to the next one."""
    memory = mmap.mmap(-1, segment_bytes(KINDS, False))
    own = Learner(memory, KINDS)
    own.initialize()
    if (child := os.fork()) == 0:
        if lock == "hold":
            own.try_hold()
        else:
            own.locked(is_owner=True).__enter__()
        os._exit(0)
    os.waitpid(child, 0)
    if lock == "hold":
        assert own.try_hold()
        assert not own.try_hold()
        own.release()
    with own.locked():
        pass
    with own.locked(is_owner=True):
        pass


def test_a_held_learner_is_left_to_its_exchange() -> None:
    a, taken = learner(0.0), []
    assert a.try_hold()
    other = threading.Thread(target=lambda: taken.append(a.try_hold()))
    other.start()
    other.join()
    assert taken == [False]
    a.release()
    assert a.try_hold()
    a.release()


@pytest.mark.parametrize(
    ("slice_counts", "lengths"),
    [([], []), ([1], [1]), ([4], [1] * 4), ([17, 1], [2] * 8 + [1, 1]), ([100, 3], [8] * 12 + [4, 3])],
)
def test_a_small_model_travels_in_several_parts_so_that_the_answer_overlaps_the_offer(slice_counts, lengths):
    parts = split_into_parts(slice_counts)
    assert [part.slices.stop - part.slices.start for part in parts] == lengths
    covered = [(part.buffer, number) for part in parts for number in range(part.slices.start, part.slices.stop)]
    assert covered == [(index, number) for index, count in enumerate(slice_counts) for number in range(count)]
