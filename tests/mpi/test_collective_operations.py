"""Collective operations by name: in any order, of some ranks, without ranks that have joined, and with errors."""

from __future__ import annotations

import json
import time
from types import SimpleNamespace

import pytest
import torch

from hvd_gossip import torch as hvd
from hvd_gossip.comm.collectives import coordinator, operation

pytestmark = pytest.mark.prefers_four_ranks


def total(here) -> int:
    """The sum of all ranks' numbers."""
    return here.size * (here.size - 1) // 2


@pytest.mark.parametrize("dtype", [torch.uint8, torch.int16, torch.bfloat16, torch.float16, torch.float32], ids=str)
def test_each_rank_may_submit_in_an_order_of_its_own(here, dtype):
    order = torch.randperm(40, generator=torch.Generator().manual_seed(here.rank)).tolist()
    handles = {i: hvd.allreduce_async(torch.full((i,), 1, dtype=dtype), name=str(i), op=hvd.Sum) for i in order}
    order = torch.randperm(40, generator=torch.Generator().manual_seed(here.rank + 100)).tolist()
    for i in order:
        assert torch.equal(hvd.synchronize(handles[i]), torch.full((i,), here.size, dtype=dtype))
        assert hvd.poll(handles[i])


def test_operations_in_the_background_are_overtaken(here):
    """A rank may wait for an operation while others submit it only after later ones."""
    x = torch.tensor([float(here.rank)])
    first = hvd.allreduce_async(x, name="first", op=hvd.Sum) if here.rank == 0 else None
    for name in ("second", "third"):
        assert hvd.allreduce(x, name=name, op=hvd.Sum).item() == total(here)
    first = first or hvd.allreduce_async(x, name="first", op=hvd.Sum)
    assert hvd.synchronize(first).item() == total(here)
    assert x.item() == here.rank


def test_forms_in_place_write_into_their_tensors(here):
    x = torch.full((3, 2), float(here.rank)).t()
    assert hvd.allreduce_(x, op=hvd.Sum) is x
    assert x.eq(total(here)).all()
    weight = torch.nn.Parameter(torch.full((2,), float(here.rank)))
    assert hvd.synchronize(hvd.broadcast_async_(weight, root_rank=here.size - 1)) is weight
    assert weight.eq(here.size - 1).all()
    pair = [torch.tensor(here.rank), torch.ones(2)]
    hvd.grouped_allreduce_(pair, op=hvd.Sum)
    assert (pair[0].item(), pair[1].tolist()) == (total(here), [here.size] * 2)
    with pytest.raises(ValueError, match="expanded tensor"):
        hvd.allreduce_(torch.ones(1).expand(3))


def test_half_precision_is_scaled_in_float32_and_rounded_before_and_after_the_sum(here):
    x = torch.linspace(-100, 100, 201, dtype=torch.float16)
    scaled = (x.float() * 0.3).half()
    assert torch.equal(hvd.allreduce(x, op=hvd.Sum, prescale_factor=0.3), (scaled.float() * here.size).half())
    expected = (x.float() * here.size * 0.3).half()
    assert torch.equal(hvd.allreduce(x, op=hvd.Sum, postscale_factor=0.3), expected)


def test_means_of_integers_are_rounded_towards_zero(here):
    x = torch.tensor([-3, 3, 2**60]) - (here.rank == 0) * torch.tensor([1, -1, 0])
    expected = [-((3 * here.size + 1) // here.size), (3 * here.size + 1) // here.size, 2**60]
    assert hvd.allreduce(x).tolist() == expected


@pytest.mark.parametrize("first", [0, -1])
def test_a_rank_without_data_goes_on_until_the_last_one_joins(here, first):
    """Ranks have 2, 3, 4 … batches, in both orders; those that have joined count as zeros in the mean."""
    batches = 2 + (here.rank if first == 0 else here.size - 1 - here.rank)
    for batch in range(batches):
        mean = hvd.allreduce(torch.ones(2), name="metric")
        left = min(here.size, here.size + 1 - batch) if batch else here.size
        assert mean.tolist() == pytest.approx([left / here.size] * 2)
    assert hvd.join() == (here.size - 1 if first == 0 else 0)
    # Operations without a name belong together again.
    assert hvd.allreduce(torch.tensor(1), op=hvd.Sum).item() == here.size


def test_the_last_rank_to_join_is_found_however_soon_it_comes(here, monkeypatch):
    clock = SimpleNamespace(monotonic=lambda: 0.0, sleep=time.sleep)
    for module in (coordinator, operation):
        monkeypatch.setattr(module, "time", clock)
    for first in range(here.size):
        if here.rank != first:
            # It ends only after the first rank has joined.
            hvd.allreduce(torch.ones(1), name="metric")
        last = hvd.join()
        assert last != first or here.size == 1
        assert hvd.allgather_object(last) == [last] * here.size


def test_operations_that_need_all_ranks_fail_once_one_has_joined(here):
    if here.rank:
        for call in (lambda: hvd.allgather(torch.ones(1)), lambda: hvd.broadcast(torch.ones(1), here.rank and 1)):
            with pytest.raises(hvd.HorovodInternalError, match=r"needs all ranks, but rank 0 called join\(\)"):
                call()
        hvd.barrier()
    hvd.join()


def test_an_operation_before_init_is_an_error_of_both_kinds():
    with pytest.raises(ValueError, match=r"call hvd_gossip.torch.init\(\) first") as caught:
        hvd.allreduce(torch.ones(1))
    assert isinstance(caught.value, hvd.HorovodInternalError)


def test_wrong_arguments_are_errors_of_both_kinds(here):
    calls = {
        "first dimension": lambda: hvd.alltoall(torch.tensor(1)),
        "root_rank must be .* but got 99": lambda: hvd.broadcast(torch.ones(1), 99),
        "rows evenly among": lambda: (
            hvd.alltoall(torch.ones(here.size * 2 + 1)) if here.size > 1 else hvd.alltoall(torch.tensor(1))
        ),
        "must contain 32-bit integers": lambda: hvd.alltoall(torch.ones(here.size), torch.ones(here.size)),
        "rows, but the tensor has only": lambda: hvd.alltoall(
            torch.ones(1), torch.full((here.size,), 2, dtype=torch.int32)
        ),
        "must be Average or Sum": lambda: hvd.reducescatter(torch.ones(4), op=hvd.Max),
        "op must be .* but got Adasum": lambda: hvd.allreduce(torch.ones(4), op=hvd.Adasum),
        "must be a non-empty list": lambda: hvd.grouped_allreduce_(torch.ones(4)),
        "prescale_factor must be a number, but got 'x'": lambda: hvd.allreduce(torch.ones(4), prescale_factor="x"),
    }
    for message, call in calls.items():
        if message == "rows evenly among" and here.size == 1:
            continue
        with pytest.raises(ValueError, match=message) as caught:
            call()
        assert isinstance(caught.value, hvd.HorovodInternalError)


def test_a_wrong_argument_of_one_rank_reaches_the_others(here):
    if here.size == 1:
        pytest.skip("one rank errs alone always")
    if here.rank:
        handle = hvd.allreduce_async(torch.ones(2), name="x")
        with pytest.raises(hvd.HorovodInternalError, match=r"Expected a tensor, but got NoneType. \(on rank 0\)"):
            hvd.synchronize(handle)
    else:
        with pytest.raises(ValueError, match="Expected a tensor"):
            hvd.allreduce_async(None, name="x")
    assert hvd.allreduce(torch.ones(1), name="x").item() == 1


def test_a_name_that_is_under_way_is_refused(here):
    if here.size == 1:
        pytest.skip("nothing is under way for long")
    handle = hvd.allreduce_async(torch.ones(1), name="x") if here.rank == 0 else None
    if handle:
        with pytest.raises(ValueError, match="Another allreduce named 'x' is still in progress"):
            hvd.allreduce_async(torch.ones(1), name="x")
    hvd.barrier()
    assert hvd.synchronize(handle or hvd.allreduce_async(torch.ones(1), name="x")).item() == 1


@pytest.mark.also_one_rank
def test_process_sets(here):
    # The fixture starts the ranks, but only this fills the global set.
    hvd.init()
    even, odd = (
        (hvd.add_process_set(range(start, here.size, 2)) for start in (0, 1))
        if here.size > 1
        else (hvd.global_process_set, hvd.add_process_set([]))
    )
    own, other = (odd, even) if here.rank % 2 else (even, odd)
    members = list(range(here.rank % 2, here.size, 2))
    assert (own.ranks, own.rank(), own.size(), own.included()) == (members, here.rank // 2, len(members), True)
    assert not other.included()
    x = torch.tensor([here.rank], dtype=torch.float32)
    assert hvd.allreduce(x, op=hvd.Sum, process_set=own).item() == sum(members)
    assert hvd.allgather(x, process_set=own).tolist() == members
    assert hvd.broadcast(x, members[-1], process_set=own).item() == members[-1]
    assert hvd.broadcast_object(here.rank, members[0], process_set=own) == members[0]
    with pytest.raises(ValueError, match=f"rank {here.rank} is not in the process set"):
        hvd.allreduce(x, process_set=other)
    with pytest.raises(ValueError, match="A process set of ranks .* already exists"):
        hvd.add_process_set(range(here.size))
    with pytest.raises(ValueError, match="must be between 0 and"):
        hvd.add_process_set([99])
    removed = [hvd.remove_process_set(process_set) for process_set in (even, odd)]
    assert removed == [here.size > 1, True]
    if here.size > 1:
        with pytest.raises(ValueError, match="is not registered"):
            hvd.allreduce(x, process_set=own)


def test_the_timeline_shows_operations_and_waits(here, folder):
    path = folder / "timeline.json"
    hvd.start_timeline(str(path), mark_cycles=True)
    hvd.allreduce(torch.ones(3), name="loss")
    hvd.neighbor_allreduce(torch.ones(3))
    hvd.stop_timeline()
    hvd.barrier()
    events = json.loads(path.read_text())
    assert {"NEGOTIATE_ALLREDUCE", "ALLREDUCE", "NEIGHBOR_ALLREDUCE", "CYCLE_START"} <= {
        event["name"] for event in events
    }
    assert any(event["args"] == {"name": "allreduce.loss"} for event in events if event["ph"] == "M")


def test_blocking_operations_with_different_names_fail_on_all_ranks(here):
    """Each rank waits for another operation: none of them would ever take place."""
    if here.size == 1:
        pytest.skip("one rank agrees with itself")
    x = torch.ones(2)
    expected = r"rank 0 called allreduce .*, name 'a', but rank 1 called broadcast from root_rank = 0 .*, name 'a'"
    with pytest.raises(hvd.HorovodInternalError, match=f"The ranks called different operations: {expected}"):
        if here.rank:
            hvd.broadcast(x, 0, name="a")
        else:
            hvd.allreduce(x, name="a")
    assert hvd.allreduce(x, name="a").tolist() == [1, 1]


def test_objects_that_pickle_does_not_take(here):
    last = here.size - 1
    for call in (lambda value: hvd.broadcast_object(value, last), hvd.allgather_object):
        with pytest.raises(ValueError, match="with functions defined at module level"):
            call((lambda: 1) if here.rank == last else 2)


def test_operations_that_others_never_submit_end_with_shutdown(here):
    handle = hvd.allreduce_async(torch.ones(1), name="alone") if here.rank == 0 and here.size > 1 else None
    hvd.barrier()
    hvd.shutdown()
    if handle:
        with pytest.raises(hvd.HorovodInternalError, match="shut down"):
            hvd.synchronize(handle)
