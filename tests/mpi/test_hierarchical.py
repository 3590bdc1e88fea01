"""Super-learners against the dense product with W (x) 11^T/g."""

from __future__ import annotations

import numpy as np
import pytest
import torch

from hvd_gossip.comm.mixers.neighbor import NeighborMixer
from hvd_gossip.comm.runtime.group_size import check_group_size, ranks_of_node
from hvd_gossip.comm.transport import groups as group_transport
from hvd_gossip.graphs import Topology, schedule
from hvd_gossip.mixing.base import Average, assign, mean_scalar
from hvd_gossip.mixing.flat_buffers import FlatParameters
from hvd_gossip.mixing.matrix import GroupedMixer

from .test_neighbor import CHUNK, DTYPES, SIZES, stacked

pytestmark = pytest.mark.prefers_four_ranks


def divisions(n: int) -> list[list[int]]:
    """Return all ways to divide up to 4 ranks into groups of ranks that follow each other; for more, every ninth."""
    return all_divisions(n)[:: 1 if n <= 4 else 9]


def all_divisions(n: int) -> list[list[int]]:
    return [[first, *rest] for first in range(1, n + 1) for rest in all_divisions(n - first)] if n else [[]]


def even_divisions(n: int) -> list[list[int]]:
    return [sizes for sizes in all_divisions(n) if len(set(sizes)) == 1]


def dense(topology: Topology, sizes: list[int]) -> np.ndarray:
    """W[a, b]/g_b for ranks of groups a and b; W (x) 11^T/g for groups of one size."""
    groups = np.repeat(np.arange(len(sizes)), sizes)
    return topology.matrix().toarray()[groups][:, groups] / np.array(sizes)[groups]


@pytest.mark.sampled(3)
@pytest.mark.parametrize("dtype", DTYPES, ids=str)
@pytest.mark.parametrize("graph", ["ring", "complete", "random_ring"])
def test_equals_the_dense_product(here, monkeypatch, graph, dtype):
    monkeypatch.setattr(group_transport, "PIECE_BYTES", CHUNK)
    tolerance = {torch.float64: 1e-14, torch.complex128: 1e-14, torch.bfloat16: 2**-7, torch.float16: 2**-10}
    for sizes in divisions(here.size):
        made = schedule(graph, len(sizes))
        mixer = NeighborMixer(here, made, groups=sizes)
        for round, size in enumerate(SIZES):
            values = stacked(here.size, size, dtype)
            buffer = values[here.rank].clone()
            mixer.set_round(round, 0)
            mixer.mix([buffer])
            wide = torch.complex128 if values.is_complex() else torch.float64
            row = dense(made(round, 0), sizes)[here.rank]
            expected = torch.from_numpy(row).to(wide) @ values.to(wide)
            scale = max(1.0, float(values.abs().max())) if size else 1.0
            error = (buffer.to(wide) - expected).abs().max() if size else 0
            assert error <= tolerance.get(dtype, 1e-6) * scale * (1 + 1e-3)
        mixer.free()


@pytest.mark.parametrize("compression", [None, torch.bfloat16], ids=str)
@pytest.mark.parametrize("graph", ["ring", "one_peer_exponential", "complete"])
def test_ranks_and_the_simulator_agree(here, graph, compression):
    """Values to rounding, what ranks send on average exactly, over several rounds; a mean of all besides."""
    for sizes in divisions(here.size):
        made, values = schedule(graph, len(sizes)), stacked(here.size, 12 * here.size, torch.float64)
        mixer, whole = NeighborMixer(here, made, compression, groups=sizes), GroupedMixer(made, sizes, compression)
        buffer = values[here.rank].clone()
        for round in range(4):
            for one, vector in ((mixer, buffer), (whole, values)):
                one.set_round(round, 0)
                one.mix([vector])
            torch.testing.assert_close(buffer, values[here.rank], rtol=1e-12, atol=1e-12)
        assert here.comm.allreduce(mixer.traffic.bytes) // here.size == whole.traffic.bytes
        if len(set(sizes)) == 1:
            assert (mixer.traffic.messages, mixer.traffic.neighbors) == (
                whole.traffic.messages,
                whole.traffic.neighbors,
            )
        mixer.allreduce_mean([buffer])
        whole.allreduce_mean([values])
        torch.testing.assert_close(buffer, values[here.rank], rtol=1e-12, atol=1e-12)
        assert mean_scalar(whole, values[:, 0]) == pytest.approx(mean_scalar(mixer, buffer[0]), rel=1e-12)
        mixer.free()


def test_groups_of_one_are_plain_gossip_bit_for_bit(here):
    buffers = [stacked(here.size, 1001, torch.float64)[here.rank].to(torch.float32) for _ in range(2)]
    mixers = [
        NeighborMixer(here, schedule("exponential", here.size), groups=[1] * here.size),
        NeighborMixer(here, schedule("exponential", here.size)),
    ]
    for mixer, buffer in zip(mixers, buffers, strict=True):
        mixer.set_round(0, 0)
        mixer.mix([buffer])
    assert torch.equal(*buffers)
    assert mixers[0].traffic.bytes == mixers[1].traffic.bytes


@pytest.mark.parametrize("in_place", [False, True])
@pytest.mark.parametrize("graph", ["complete", "one_peer_exponential"])
@pytest.mark.also_one_rank
def test_overlap_changes_no_bit(here, monkeypatch, graph, in_place):
    monkeypatch.setattr(group_transport, "PIECE_BYTES", CHUNK)
    for sizes in divisions(here.size):
        made = schedule(graph, len(sizes))
        plain = NeighborMixer(here, made, groups=sizes)
        mixer = NeighborMixer(here, made, groups=sizes, overlap=True)
        expected = stacked(here.size, 512, torch.float32)[here.rank].clone()
        parameters = FlatParameters([expected.clone()])
        mixer.bind(parameters)
        for round in range(3):
            plain.set_round(round, 0)
            plain.mix([expected])
            mixer.set_round(round, 0)
            work = mixer.start(Average(parameters.buffers), parameters.buffers if in_place else None)
            if in_place and work.wait_until(0, 100):
                assert torch.equal(parameters.buffers[0][:100], expected[:100])
            assign(parameters.buffers, work.wait())
            assert torch.equal(parameters.buffers[0], expected)
        plain.free()
        mixer.free()


def test_bytes_that_leave_each_rank(here):
    for sizes in even_divisions(here.size):
        mixer = NeighborMixer(here, schedule("ring", len(sizes)), groups=sizes)
        mixer.set_round(0, 0)
        mixer.mix([torch.ones(1200 * sizes[0])])
        # A ring of three groups is a clique.
        models = 4 / 3 if len(sizes) == 3 else min(2, len(sizes) - 1)
        assert mixer.traffic.bytes == 4800 * (models + 2 * (sizes[0] - 1))
        mixer.free()


def test_the_mean_over_groups_stays(here):
    """For groups of one size it is the mean over all ranks."""
    for sizes in divisions(here.size):
        mixer = NeighborMixer(here, schedule("ring", len(sizes)), groups=sizes)
        buffer = stacked(here.size, 501, torch.float64)[here.rank].clone()
        share = 1 / np.repeat(sizes, sizes)[here.rank]
        before = here.comm.allreduce(share * buffer.numpy())
        for round in range(5):
            mixer.set_round(round, 0)
            mixer.mix([buffer])
        np.testing.assert_allclose(here.comm.allreduce(share * buffer.numpy()), before, atol=1e-12)
        mixer.free()


@pytest.mark.parametrize("size", [0, -1, 3, 2.0, True])
def test_groups_that_do_not_come_out_even_are_refused(here, size):
    if size is True or (isinstance(size, int) and size > 0 and here.size % size == 0):
        size = here.size + 1
    with pytest.raises(ValueError, match=rf"a divisor of the number of ranks \({here.size}\)"):
        check_group_size(here, size)


def test_a_graph_for_ranks_instead_of_groups_is_refused(here):
    if here.size % 2:
        pytest.skip(f"{here.size} ranks make no groups of two")
    with pytest.raises(
        ValueError, match=f"made for {here.size} replicas, but this job has {here.size // 2} groups of ranks"
    ):
        NeighborMixer(here, schedule("ring", here.size), groups=[2] * (here.size // 2))


def test_a_node_is_found(here):
    assert ranks_of_node(here) == here.local_size


@pytest.mark.parametrize("dtype", [torch.float64, torch.complex128], ids=str)
def test_groups_that_span_nodes_give_the_same_around_rings(here, monkeypatch, dtype):
    monkeypatch.setattr(here, "node_of", range(here.size))
    monkeypatch.setenv("HVD_GOSSIP_CHUNK_BYTES", str(CHUNK))
    monkeypatch.setattr(group_transport, "PIECE_BYTES", 20 * CHUNK)
    for sizes in even_divisions(here.size):
        made, values = schedule("ring", len(sizes)), stacked(here.size, 1001, dtype)
        mixer, x = NeighborMixer(here, made, groups=sizes), values[here.rank].clone()
        mixer.set_round(0, 0)
        mixer.mix([x])
        assert (mixer.transport_of([x])._ring is not None) == (sizes[0] > 1)
        torch.testing.assert_close(x, torch.from_numpy(dense(made(0), sizes)[here.rank]).to(dtype) @ values)
        mixer.free()
