"""What NCCL is given on the mock GPU: devices, communicators and addresses. The mock itself checks the alignment."""

import copy
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from mean_scripts import Script, pretend_nodes
from pretended_cuda import check_groups, pretended_cuda

from hvd_gossip import torch as hvd
from hvd_gossip.comm.mixers import allreduce
from hvd_gossip.comm.mixers.neighbor import NeighborMixer
from hvd_gossip.comm.transport import horovod, transfer_watch
from hvd_gossip.comm.transport.choice import TransportChoice
from hvd_gossip.graphs import FunctionSchedule, StaticSchedule, complete, ring, star
from hvd_gossip.graphs.families.grouped import GroupedSchedule
from hvd_gossip.graphs.topologies.cayley import Circulant
from hvd_gossip.graphs.topologies.derived import Partition
from hvd_gossip.mixing.matrix import MatrixMixer

from .test_cliques import mix_once
from .test_neighbor import stacked

pytestmark = pytest.mark.prefers_four_ranks

needs_blocks = pytest.mark.ranks(4, 8, reason="a lattice of two blocks needs four ranks")


@pytest.fixture
def cuda(here, monkeypatch):
    with pretended_cuda(monkeypatch) as cuda:
        torch.cuda.set_device(1 + here.rank)
        hvd.init()
        yield cuda
        check_groups(here, cuda)
        hvd.shutdown()
    assert not any(group.is_open or group.subgroups for group in cuda.groups)


def mixer_on_gpu(here, schedule, compression=None, groups=None):
    choice = TransportChoice(here, "nccl")
    choice.follow([torch.zeros(1, device="cuda")])
    return NeighborMixer(here, schedule, compression, choice=choice, groups=groups)


@pytest.mark.ranks(2, 4, reason="one rank has to go on")
@pytest.mark.parametrize("devices", [["cuda"], ["cpu"], ["cpu", "cuda"]], ids="+".join)
def test_a_rank_joins_horovod_on_the_device_of_the_means(here, cuda, monkeypatch, devices):
    library = pytest.importorskip("horovod.torch", reason="Horovod is not installed")
    given = []
    start = library.allreduce_async_
    join = library.join

    def start_mean(tensor, **options):
        given.append(tensor.get_device())
        return start(tensor, **options)

    def join_on(device=-1):
        given.append(device)
        return join()

    monkeypatch.setattr(library, "allreduce_async_", start_mean)
    monkeypatch.setattr(library, "join", join_on)
    monkeypatch.setattr(horovod, "installation_problem", lambda on_gpu=False: None)
    monkeypatch.setattr(allreduce, "horovod_sums_on_gpus", lambda: True)
    scripts = [Script(device=device, algorithm="allreduce") for device in devices]
    # Rank 0 joins before its first step.
    for step in range(2 if here.rank else 0):
        for script in scripts:
            script.train([step])
    hvd.join()
    horovod.stop()
    assert set(given) == {1 + here.rank if "cuda" in devices else -1}


def thinning(n):
    """Return graphs with a single block, with ever smaller ones, and without any."""
    halves = [Circulant("half", n, (1, 2, n - 2, n - 1))] if n == 8 else []
    return [complete(n), *halves, ring(n), star(n)]


@pytest.mark.sampled(4)
@needs_blocks
@pytest.mark.usefixtures("small_lattices")
@pytest.mark.parametrize("overlaps", [False, True])
@pytest.mark.parametrize("per_node", [1, 2])
def test_only_the_current_blocks_have_a_communicator_and_none_within_a_node(
    here, cuda, monkeypatch, per_node, overlaps
):
    pretend_nodes(monkeypatch, [rank - rank % per_node for rank in range(here.size)])
    graphs = thinning(here.size)
    schedule = FunctionSchedule("thinning", here.size, lambda round, epoch: graphs[round // 2 % len(graphs)])
    script = Script(is_alone=True, device="cuda")
    script.ranks = [here.rank]
    overlap = script.model if overlaps else None
    script.optimizer = hvd.DistributedOptimizer(script.optimizer, graph=schedule, algorithm="dpsgd", overlap=overlap)
    [group] = cuda.groups
    sizes = []
    for step in range(2 * len(graphs)):
        script.train([step])
        sizes.append(list(map(len, group.subgroups)))
    expected = [[], *[[4]] * (here.size == 8), [2] if per_node == 1 else [], []]
    assert sizes[::2] == sizes[1::2] == expected
    assert all(len({rank // per_node for rank in members}) > 1 for members, _ in group.operations)
    on_cpu = Script(graph=schedule, algorithm="dpsgd")
    torch.testing.assert_close(script.values(), on_cpu.train(range(2 * len(graphs))))


@pytest.mark.sampled(2)
@needs_blocks
@pytest.mark.usefixtures("small_lattices")
@pytest.mark.parametrize("per_node", [1, 2])
def test_a_whole_run_of_ada_keeps_one_block_open_and_resumes(here, cuda, monkeypatch, per_node):
    pretend_nodes(monkeypatch, [rank - rank % per_node for rank in range(here.size)])
    options = {"device": "cuda", "graph": f"ada:k0={here.size - 1},by=round,over=5", "algorithm": "dpsgd"}
    script = Script(**options)
    [group] = cuda.groups
    for step in range(7):
        script.train([step])
        assert len(group.subgroups) <= 1
        if step == 2:
            saved = copy.deepcopy([script.model.state_dict(), script.optimizer.state_dict()])
    blocks = {len(members) for members, _ in group.operations}
    assert blocks == {size for size in (2, 4) if per_node < size < here.size}
    assert {name for _, name in group.operations} <= {"alltoall"}
    resumed = Script(**options)
    resumed.model.load_state_dict(saved[0])
    resumed.optimizer.load_state_dict(saved[1])
    assert torch.equal(resumed.train(range(3, 7)), script.values())


@needs_blocks
@pytest.mark.usefixtures("small_lattices")
def test_blocks_that_come_back_do_not_connect_in_each_round(here, cuda, monkeypatch):
    pretend_nodes(monkeypatch, range(here.size))
    graphs = [ring(here.size), star(here.size)]
    mixer = mixer_on_gpu(here, FunctionSchedule("alternating", here.size, lambda round, epoch: graphs[round % 2]))
    counts = []
    for round in range(6):
        mix_once(mixer, torch.ones(100, device="cuda"), round)
        counts.append(len(cuda.groups[0].subgroups))
    assert counts == [1, 0, 1, 1, 1, 1]


@needs_blocks
@pytest.mark.usefixtures("small_lattices")
def test_a_block_that_does_not_close_is_an_error_on_all_ranks(here, cuda, monkeypatch):
    pretend_nodes(monkeypatch, range(here.size))
    graphs = [ring(here.size), star(here.size)]
    mixer = mixer_on_gpu(here, FunctionSchedule("thinning", here.size, lambda round, epoch: graphs[round % 2]))
    x = mix_once(mixer, torch.ones(100, device="cuda"), 0)
    [block] = mixer.choice.group.subgroups._groups.values()
    close = block.shutdown

    def fail():
        close()
        raise RuntimeError("unhandled system error")

    if here.rank == 1:
        block.shutdown = fail
    with pytest.raises(RuntimeError, match="unhandled system error"):
        mix_once(mixer, x, 1)


@pytest.mark.sampled(5)
@pytest.mark.ranks(4, 7, 8, reason="blocks and groups need four ranks")
@pytest.mark.usefixtures("small_lattices")
@pytest.mark.parametrize("compression", [None, torch.bfloat16], ids=str)
@pytest.mark.parametrize("kind", ["edges", "lattice", "one block", "cliques", "groups", "groups on a lattice"])
def test_vectors_of_any_length_travel_aligned(here, cuda, monkeypatch, kind, compression):
    n = here.size
    pretend_nodes(monkeypatch, range(n))
    count = {"groups": 2, "groups on a lattice": 4}.get(kind)
    sizes = count and [len(ranks) for ranks in torch.arange(n).tensor_split(count)]
    graphs = {
        "edges": star(n),
        "one block": complete(n),
        "cliques": Partition("most and one", torch.arange(n).clamp(max=1).numpy()),
    }
    schedule = StaticSchedule(graphs.get(kind) or ring(count or n))
    mixer = mixer_on_gpu(here, schedule, compression, sizes)
    simulator = MatrixMixer(GroupedSchedule(schedule, sizes) if sizes else schedule, compression)
    for length in (1, 13, 1003):
        values = stacked(n, length, torch.float32)
        result = mix_once(mixer, values[here.rank].cuda()).cpu()
        expected = mix_once(simulator, values)[here.rank]
        torch.testing.assert_close(result, expected, rtol=0, atol=0.04 if compression else 1e-6)
    assert cuda.launches


@pytest.mark.ranks(2, reason="a notice has two ends")
def test_a_rank_launches_although_its_peer_does_not_confirm_the_notice(here, monkeypatch):
    monkeypatch.setattr(transfer_watch, "SEND_SECONDS", 0.0)
    monkeypatch.setattr(transfer_watch, "_stranded", [])
    comm = here.duplicate()
    peer = 1 - here.rank
    never = comm.Recv_init(bytearray(1), peer, 1)
    notices = transfer_watch.Notices(SimpleNamespace(Recv_init=comm.Recv_init, Send_init=lambda *_: never))
    wait = notices.send((peer,), (7, 0))
    comm.Send(np.array([7, 0], np.uint64), peer, 0)
    wait()
    [channel] = transfer_watch._stranded
    never.Cancel()
    never.Wait()
    channel.free()
