"""The exact mean: by MPI in chunks, and by Horovod."""

from __future__ import annotations

import importlib.util

import pytest
import torch
from mpi4py import MPI

from hvd_gossip.comm.mixers.allreduce import AllreduceMixer
from hvd_gossip.comm.mixers.neighbor import NeighborMixer
from hvd_gossip.comm.transport import allreduce
from hvd_gossip.comm.transport.broadcast import broadcast_
from hvd_gossip.comm.transport.horovod import HorovodMean
from hvd_gossip.comm.transport.ring import Ring
from hvd_gossip.graphs import schedule
from hvd_gossip.mixing.base import Average, assign
from hvd_gossip.mixing.flat_buffers import FlatParameters

pytestmark = pytest.mark.some_on_four_ranks

needs_horovod = pytest.mark.skipif(importlib.util.find_spec("horovod") is None, reason="Horovod is not installed")
FLOATS = [torch.float32, torch.float64, torch.bfloat16, torch.float16]
BACKENDS = ["mpi", pytest.param("horovod", marks=needs_horovod)]


def values(n: int, dtype: torch.dtype, *shape: int) -> torch.Tensor:
    """What all ranks hold, [n, *shape], the same on every rank; multiples of 1/8 that any dtype holds."""
    return torch.randint(-64, 64, (n, *shape), generator=torch.Generator().manual_seed(3)).to(dtype) / 8


@pytest.mark.parametrize("dtype", FLOATS, ids=str)
@pytest.mark.parametrize("backend", BACKENDS)
@pytest.mark.also_one_rank
def test_mean_is_summed_in_float32_or_better_and_rounded_once(here, backend, dtype):
    everything = values(here.size, dtype, 1001)
    buffer = everything[here.rank].clone()
    mixer = AllreduceMixer(here, backend)
    mixer.set_round(0, 0)
    mixer.mix([buffer])
    # Sums of these numbers are exact in float32, so that their order does not matter.
    wide = torch.float64 if dtype == torch.float64 else torch.float32
    assert torch.equal(buffer, (everything.to(wide).sum(0) / here.size).to(dtype))


@pytest.mark.parametrize("backend", BACKENDS)
def test_complex_and_empty_buffers(here, backend):
    everything = torch.complex(values(here.size, torch.float32, 9), values(here.size, torch.float32, 9) + 1)
    buffer, nothing = everything[here.rank].clone(), torch.zeros(0)
    mixer = AllreduceMixer(here, backend)
    mixer.mix([buffer, nothing])
    torch.testing.assert_close(buffer, everything.mean(0))


@needs_horovod
def test_half_precision_on_the_wire_is_near(here):
    everything = torch.randn(here.size, 500, generator=torch.Generator().manual_seed(1))
    buffer = everything[here.rank].clone()
    HorovodMean(here, torch.float16).mean_(buffer, 0)
    assert buffer.dtype == torch.float32
    torch.testing.assert_close(buffer, everything.mean(0), atol=4e-3, rtol=0)


@pytest.mark.parametrize("chunk", [8, 24, 1 << 20])
@pytest.mark.parametrize("shape", [(), (0,), (5,), (4, 7)])
def test_sum_of_integers_is_exact_at_any_chunk(here, shape, chunk, monkeypatch):
    monkeypatch.setattr(allreduce, "CHUNK_BYTES", chunk)
    tensor = torch.full(shape, 2**40 + here.rank, dtype=torch.int64)
    allreduce.sum_(here, tensor)
    assert torch.equal(tensor, torch.full(shape, here.size * 2**40 + here.size * (here.size - 1) // 2))


def test_strided_tensors_keep_their_strides(here):
    tensor = torch.arange(12.0).view(3, 4).t().contiguous().t() + here.rank
    strides = tensor.stride()
    allreduce.mean_(here, tensor)
    assert tensor.stride() == strides
    torch.testing.assert_close(tensor, torch.arange(12.0).view(3, 4) + (here.size - 1) / 2)


@pytest.mark.parametrize("chunk", [1, 7, 1 << 20])
@pytest.mark.parametrize("dtype", [*FLOATS, torch.int64, torch.bool], ids=str)
def test_broadcast_is_bit_for_bit_from_any_root(here, dtype, chunk, monkeypatch):
    monkeypatch.setattr("hvd_gossip.comm.transport.broadcast.CHUNK_BYTES", chunk)
    for root in range(here.size):
        tensor = (values(here.size, torch.float32, 3, 5)[here.rank] + here.rank).to(dtype).t()
        expected = (values(here.size, torch.float32, 3, 5)[root] + root).to(dtype).t()
        assert torch.equal(broadcast_(here, tensor, root), expected)


@pytest.mark.sampled(2)
@needs_horovod
@pytest.mark.parametrize("shared_memory", [True, False])
@pytest.mark.also_one_rank
def test_gossip_and_horovod_interleave(here, shared_memory):
    """A thousand steps in which gossip goes on in the background while Horovod averages, on a new graph in each."""
    gossip = NeighborMixer(here, schedule("random_ring", here.size), shared_memory=shared_memory, overlap=True)
    flat, mean = FlatParameters([torch.nn.Parameter(torch.full((100,), float(here.rank)))]), AllreduceMixer(here)
    gossip.bind(flat)
    for step in range(1000):
        gossip.set_round(step, 0)
        work = gossip.start(Average(flat.buffers))
        buffer = torch.full((50,), float(here.rank + step))
        mean.mix([buffer])
        assert buffer.sub((here.size - 1) / 2 + step).abs().max() < 1e-3
        assign(flat.buffers, work.wait())
    assert flat.parameters[0].detach().sub((here.size - 1) / 2).abs().max() < 1e-5
    gossip.free()


@needs_horovod
def test_a_lower_thread_level_is_refused(here, monkeypatch):
    monkeypatch.setattr(MPI, "Query_thread", lambda: MPI.THREAD_SERIALIZED)
    with pytest.raises(RuntimeError, match="requires MPI_THREAD_MULTIPLE"):
        AllreduceMixer(here)


def test_without_horovod_the_baseline_says_what_to_do(here, monkeypatch):
    monkeypatch.setattr(importlib.util, "find_spec", lambda name: None)
    with pytest.raises(RuntimeError, match="allreduce_backend='mpi'"):
        AllreduceMixer(here)


@pytest.mark.parametrize("length", [1, 3, 64, 1001])
def test_the_ring_gives_every_rank_the_same_sum(here, length):
    if here.size == 1:
        pytest.skip("a ring has two members at least")
    values = torch.randn(here.size, length, dtype=torch.float64, generator=torch.Generator().manual_seed(1))
    ring, x = Ring(here.duplicate(), range(here.size)[::-1], chunk_bytes=100), values[here.rank].clone()
    slices = ring.padded(x, x.dtype)
    ring.reduce_scatter(slices)
    ring.allgather(slices)
    x = slices.view(-1)[:length]
    torch.testing.assert_close(x, values.sum(dim=0), rtol=0, atol=1e-14)
    assert all(torch.equal(x, other) for other in here.allgather(x))


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16], ids=str)
@pytest.mark.parametrize("length", [1, 64, 1001])
def test_a_mean_that_travels_in_16_bits_is_rounded_once(here, length, dtype):
    """Sums of these are exact in float32, and overflow in float16."""
    if here.size == 1:
        pytest.skip("a ring has two members at least")
    values = torch.randint(60_000, (here.size, length), generator=torch.Generator().manual_seed(1)).to(dtype)
    ring = Ring(here.duplicate(), range(here.size)[::-1], chunk_bytes=100)
    assert torch.equal(ring.mean_of_16_bits(values[here.rank]), (values.float().sum(dim=0) / here.size).to(dtype))


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.complex128], ids=str)
def test_between_nodes_many_tensors_are_averaged_as_on_one(here, monkeypatch, dtype):
    monkeypatch.setattr(here, "latency", 1e-4)
    monkeypatch.setenv("HVD_GOSSIP_CHUNK_BYTES", "20000")
    shapes, draw = [(3,), (0, 2), (300, 201), (), (7, 5)], torch.Generator().manual_seed(2)
    values = [
        torch.randn(here.size, *shape, dtype=kind, generator=draw)
        for kind in (dtype, torch.float64)
        for shape in shapes
    ]
    tensors = [value[here.rank].clone() for value in values]
    tensors[2] = tensors[2].T.contiguous().T
    allreduce.means_(here, tensors)
    for tensor, value in zip(tensors, values, strict=True):
        torch.testing.assert_close(
            tensor, value.to(torch.promote_types(value.dtype, torch.float64)).mean(dim=0).to(value.dtype)
        )
