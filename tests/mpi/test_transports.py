"""NCCL and Gloo carry the same averages as MPI; NCCL is pretended by Gloo under its rules, and so are GPUs."""

import threading
import time
from contextlib import nullcontext

import pytest
import torch
from algorithm_entries import ENTRIES
from pretended_gpu import Stream, Streams, StrictGroup, check_batches, strict_groups
from torch import nn

from hvd_gossip import torch as hvd
from hvd_gossip.algorithms import algorithm
from hvd_gossip.comm.mixers.neighbor import NeighborMixer
from hvd_gossip.comm.transport import batches, choice, staging, torch_group
from hvd_gossip.comm.transport.choice import TransportChoice
from hvd_gossip.comm.transport.chunks import Edges
from hvd_gossip.graphs import schedule
from hvd_gossip.mixing.base import Average, assign
from hvd_gossip.mixing.flat_buffers import FlatParameters
from hvd_gossip.utils import accelerator

from .test_join_training import trained as joined

pytestmark = pytest.mark.some_on_four_ranks

GLOBAL = ("global", "pga", "local_sgd", "dasgd", "delay_by_one", "diloco", "adaptive_period")
"""Parts of the names of methods with means over all ranks, whose terms each library adds in an order of its own."""


@pytest.fixture(autouse=True)
def small_chunks(monkeypatch):
    monkeypatch.setattr(batches, "CHUNK_BYTES", 200)
    monkeypatch.setenv("HVD_GOSSIP_SHARED_MEMORY", "0")


@pytest.fixture
def gpu(here, monkeypatch):
    streams = Streams(monkeypatch)
    with strict_groups(here, monkeypatch, streams) as streams.groups:
        yield streams


@pytest.fixture(params=["gloo", "nccl"])
def transport(request, here, monkeypatch):
    with strict_groups(here, monkeypatch, Streams(monkeypatch) if request.param == "nccl" else None) as groups:
        yield request.param
        assert here.size == 1 or groups


def trained(here, dtype=torch.float32, overlap=False, in_parts=False, steps=6, **options):
    """Return the parameters after some steps, and the optimizer."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(7, 9, dtype=dtype), nn.Tanh(), nn.Linear(9, 3, dtype=dtype))
    has_momentum = not algorithm(options.get("algorithm", "dpsgd")).capabilities.has_own_momentum
    optimizer = hvd.DistributedOptimizer(
        torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.5 * has_momentum),
        overlap=model if overlap else None,
        parts=list(model) if in_parts else (),
        **options,
    )
    torch.manual_seed(1 + here.rank)
    for _ in range(steps):
        optimizer.zero_grad()
        model(torch.randn(4, 7, dtype=dtype)).abs().square().mean().backward()
        optimizer.step()
    optimizer.gossip.cancel_pending()
    return torch.cat([parameter.detach().flatten() for parameter in model.parameters()]), optimizer


def compare(here, transport, is_exact=True, **options):
    expected, theirs = trained(here, transport="mpi", **{**options, "overlap": False, "in_parts": False})
    values, ours = trained(here, transport=transport, **options)
    assert ours.gossip.transport == transport
    torch.testing.assert_close(values, expected, rtol=0, atol=0 if is_exact else 1e-6)
    assert options.get("overlap") or ours.gossip.traffic.bytes == theirs.gossip.traffic.bytes


@pytest.mark.sampled(13)
@pytest.mark.parametrize("entry", [entry for entry in ENTRIES if entry != "allreduce"])
def test_every_synchronous_algorithm_equals_mpi(here, transport, entry):
    can = algorithm(entry).capabilities
    for overlap in (False, True)[: 1 + (can.overlaps_forward or can.overlaps_backward)]:
        is_exact = not any(part in entry for part in GLOBAL)
        compare(here, transport, is_exact, algorithm=entry, graph="ring:weights=lazy", overlap=overlap)


@pytest.mark.sampled(9)
@pytest.mark.parametrize(
    "options",
    [
        {"graph": "random_ring"},
        {"graph": "one_peer_exponential", "compression": hvd.Compression.bf16, "overlap": True, "in_parts": True},
        {"graph": "star", "compression": hvd.Compression.fp16},
        {"graph": "random_matching", "dtype": torch.bfloat16},
        {"graph": "exponential", "dtype": torch.complex64, "overlap": True, "in_parts": True},
        {"graph": "node_peers:ranks_per_node=2", "overlap": True, "in_parts": True},
        {"graph": "node_peers:ranks_per_node=2", "algorithm": "gradient_tracking", "overlap": True},
        {"graph": "ring", "group_size": 2, "compression": hvd.Compression.bf16},
    ],
    ids=str,
)
def test_graphs_16_bits_and_groups_equal_mpi(here, transport, options):
    compare(here, transport, **options | ({"group_size": 1} if "group_size" in options and here.size % 2 else {}))


@pytest.mark.parametrize(("compression", "tolerance"), [(hvd.Compression.none, 1e-6), (hvd.Compression.fp16, 1e-3)])
def test_the_baseline_takes_the_mean_gradient(here, transport, compression, tolerance):
    expected, _ = trained(here, algorithm="allreduce", allreduce_backend="mpi")
    values, _ = trained(here, algorithm="allreduce", allreduce_backend=transport, compression=compression)
    torch.testing.assert_close(values, expected, rtol=0, atol=tolerance)
    assert all(torch.equal(values, other) for other in here.allgather(values))


def test_a_process_group_of_the_script_is_left_alone(here, folder, monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    torch.distributed.init_process_group("gloo", f"file://{folder}/store", rank=here.rank, world_size=here.size)
    try:
        compare(here, "gloo", graph="ring")
        torch.distributed.all_reduce(total := torch.ones(1))
        assert total == here.size
    finally:
        here.barrier()
        torch.distributed.destroy_process_group()


def exchanges(here, name, graph):
    """Return what a script reads while it writes parameters, and has them averaged in each way there is."""
    flat, chosen = FlatParameters([torch.arange(300.0) * (1 + here.rank)]), TransportChoice(here, name)
    chosen.follow(x := flat.buffers)
    mixer = NeighborMixer(here, schedule(graph, here.size), choice=chosen, overlap=True)
    mixer.bind(flat)

    def run():
        read = []
        for round, way in enumerate(["in step", "in place", "aside"] * 2):
            mixer.set_round(round, 0)
            x[0].add_(here.rank + round)
            if way == "in step":
                mixer.mix(x)
            else:
                work = mixer.start(Average(x), x if way == "in place" else None)
                if way == "in place" and work.wait_until(0, 120):
                    read.append(x[0][:120].clone())
                assign(x, work.wait())
            read.append(x[0].clone())
        return read

    return run


def are_equal(here, values, expected):
    return all(here.allgather(all(torch.equal(a, b) for a, b in zip(values, expected, strict=True))))


@pytest.mark.parametrize("late", [(True, False), (False, True), (True, True)], ids=["own", "others", "both"])
@pytest.mark.parametrize("graph", ["ring", "node_peers:ranks_per_node=2"])
@pytest.mark.parametrize("path", ["nccl", "staged", "direct"])
def test_late_streams_change_nothing(here, gpu, monkeypatch, path, graph, late):
    monkeypatch.setattr(staging, "cuda_aware", lambda: path == "direct")
    name = "nccl" if path == "nccl" else "mpi"
    expected, run = exchanges(here, name, graph)(), exchanges(here, name, graph)
    monkeypatch.setattr(accelerator, "_own", threading.local())
    with gpu.late(*late):
        values = run()
    assert are_equal(here, values, expected)


@pytest.mark.parametrize(
    ("path", "missing", "late"),
    [("nccl", "follow", (True, False)), ("staged", "follow", (True, False)), ("direct", "wait", (True, False))],
)
def test_late_streams_find_a_missing_wait(here, gpu, monkeypatch, path, missing, late):
    if here.size == 1:
        pytest.skip("a single rank exchanges nothing")
    monkeypatch.setattr(staging, "cuda_aware", lambda: path == "direct")
    name = "nccl" if path == "nccl" else "mpi"
    expected, run = exchanges(here, name, "ring")(), exchanges(here, name, "ring")
    monkeypatch.setattr(accelerator, missing, lambda _: None)
    with gpu.late(*late):
        values = run()
    assert not are_equal(here, values, expected)


def test_a_neighbor_operation_in_the_background_waits_for_the_stream_of_its_caller(here, gpu):
    hvd.init()
    x = torch.zeros(5)
    with gpu.late(True, False):
        result = hvd.synchronize(hvd.neighbor_allreduce_nonblocking(x.add_(here.rank), graph="complete"))
    torch.testing.assert_close(result, torch.full((5,), (here.size - 1) / 2))


def test_mpi_gets_the_memory_of_a_device_in_single_messages_only(here, gpu, monkeypatch):
    monkeypatch.setattr(staging, "cuda_aware", lambda: True)
    started = []
    start = Edges.start
    monkeypatch.setattr(Edges, "start", lambda edges, *rest: started.append(1) or start(edges, *rest))
    # Gossip would copy its samples of the parameters to the host.
    _, optimizer = trained(here, transport="mpi", graph="ring", algorithm="dpsgd")
    assert optimizer.gossip.transport_details == "mpi, in the memory of GPUs"
    assert (len(started), gpu.host) == (6 * (here.size > 1), {})


def told(here, text):
    return pytest.warns(RuntimeWarning, match=text) if here.rank == 0 and here.size > 1 else nullcontext()


def test_auto_is_mpi_on_cpus(here):
    assert trained(here)[1].gossip.transport == "mpi"


def test_auto_is_nccl_on_gpus(here, gpu):
    assert trained(here)[1].gossip.transport == "nccl"


def test_ranks_with_their_own_hosts_of_nccl_may_share_a_gpu(here, gpu, monkeypatch):
    monkeypatch.setattr(accelerator, "identify", lambda device: "the only one")
    monkeypatch.setenv("NCCL_HOSTID", f"host{here.rank}")
    assert trained(here)[1].gossip.transport == "nccl"


@pytest.mark.sampled(4)
@pytest.mark.parametrize("fault", ["error", "wrong values", "no answer", "share a GPU"])
def test_auto_stages_where_nccl_fails_on_one_rank_and_nccl_by_name_is_refused(here, gpu, monkeypatch, fault):
    if here.size == 1:
        pytest.skip("a single rank starts no group")
    expected, _ = trained(here, transport="mpi")
    try_out = torch_group.TorchGroup._try_out

    def try_with_fault(group):
        if fault == "wrong values" and here.rank == 1:
            group._group.send = lambda tensors, *rest, send=group._group.send: send([tensors[0] * 0 + 1], *rest)
        try_out(group)
        if fault == "error" and here.rank == 1:
            raise RuntimeError("unhandled system error")
        time.sleep(4 * (fault == "no answer" and here.rank == 1))

    monkeypatch.setattr(torch_group.TorchGroup, "_try_out", try_with_fault)
    if fault == "no answer":
        monkeypatch.setattr(torch_group, "START_SECONDS", 1.0)
    if fault == "share a GPU":
        monkeypatch.setattr(accelerator, "identify", lambda device: "the only one")
    with told(here, f"Instead of nccl, averages use mpi, staged in main memory, since .*{fault}"):
        values, optimizer = trained(here)
    assert fault in optimizer.gossip.transport_details and torch.equal(values, expected)
    with pytest.raises(ValueError, match=f"^transport nccl cannot be used: .*{fault}.*$"):
        trained(here, transport="nccl")
    gpu.groups.clear()


@pytest.mark.parametrize("options", [{"algorithm": "adpsgd"}, {"fit_to_link": True}], ids=str)
def test_what_needs_a_second_thread_takes_mpi_and_says_so(here, options):
    with told(here, "Instead of gloo, averages use mpi, since .* in a second thread"):
        _, optimizer = trained(here, transport="gloo", **options)
    assert optimizer.gossip.transport == "mpi"


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"transport": "ucx"}, "unknown transport 'ucx'"),
        ({"transport": "nccl"}, "transport nccl .*(because torch sees no CUDA|used: the parameters of rank 0)"),
        (
            {"algorithm": "allreduce", "allreduce_backend": "nccl"},
            "allreduce_backend nccl (is not available|cannot be used)",
        ),
    ],
)
def test_what_cannot_carry_parameters_of_cpus_is_refused(here, options, message):
    with pytest.raises(ValueError, match=message):
        trained(here, **options)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"allreduce_backend": "gloo"}, "Its option is transport"),
        (
            {"algorithm": "allreduce", "allreduce_backend": "mpi", "transport": "gloo"},
            "Its option is allreduce_backend",
        ),
    ],
)
def test_the_option_of_the_other_kind_of_algorithm_is_not_ignored_silently(here, options, message):
    with nullcontext() if here.rank else pytest.warns(UserWarning, match=message):
        trained(here, **options)


def test_ranks_that_choose_differently_are_refused(here):
    with pytest.raises(ValueError, match="transport differs between ranks") if here.size > 1 else nullcontext():
        trained(here, transport="gloo" if here.rank else "mpi")


@pytest.mark.prefers_four_ranks
@pytest.mark.prefers_four_ranks
def test_a_random_graph_has_a_bounded_number_of_connections(here, monkeypatch):
    if here.size < 4:
        pytest.skip("fewer ranks have no more neighbors than are allowed")
    monkeypatch.setattr(choice, "MAX_PEERS", 2)
    expected = pytest.warns(UserWarning, match="repeats the first . rounds") if here.rank == 0 else nullcontext()
    with strict_groups(here, monkeypatch) as groups, expected:
        trained(here, transport="gloo", graph="random_matching", steps=30)
    assert len({peer for batch in groups[0].batches[2:] for _, peer, _ in batch}) <= 2


@pytest.mark.parametrize(
    ("of_ranks", "refused"),
    [
        ([[[("send", 1, 8)]], [[("recv", 0, 16)]]], "unequal counts"),
        ([[[("send", 1 - rank, 8)], [("recv", 1 - rank, 8)]] for rank in (0, 1)], "another order"),
        ([[[("send", 1, 8)]], []], "another order"),
    ],
)
def test_the_checker_refuses_batches_that_nccl_would_not_end(of_ranks, refused):
    with pytest.raises(AssertionError, match=refused):
        check_batches(of_ranks)


@pytest.mark.parametrize(
    ("peer", "tag", "refused"), [(1, 7, "a tag"), (0, 0, "to oneself"), (1, 0, "outside of a batch"), (1, 0, "thread")]
)
def test_the_checker_refuses_messages_that_nccl_would(peer, tag, refused):
    group = StrictGroup(torch.distributed.ProcessGroup(0, 2), Stream())
    if refused == "thread":
        opener = threading.Thread(target=group._start_coalescing, args=["cpu"])
        opener.start()
        opener.join()
    with pytest.raises(AssertionError, match=refused):
        group.send([torch.ones(1)], peer, tag)


@pytest.mark.parametrize("operation", ["broadcast_object", "allgather_object", "broadcast_optimizer_state"])
def test_tensors_of_another_ranks_gpu_arrive_on_the_own_device(here, monkeypatch, operation):
    hvd.init()
    _, optimizer = trained(here, steps=1)
    own = optimizer.state_dict()["state"][0]["momentum_buffer"].clone()
    expected = here.bcast(own)
    with monkeypatch.context() as patched:
        # Without a GPU, what is still bound for rank 0's cannot be loaded.
        patched.setattr(torch.serialization, "location_tag", lambda storage: "cpu" if here.rank else "cuda:99")
        if here.rank == 0:
            patched.setattr(torch.serialization, "default_restore_location", lambda storage, location: storage)
        if operation == "broadcast_optimizer_state":
            hvd.broadcast_optimizer_state(optimizer)
            arrived = optimizer.state_dict()["state"][0]["momentum_buffer"]
        else:
            arrived = getattr(hvd, operation)({"state": own})
            arrived = (arrived[0] if operation == "allgather_object" else arrived)["state"]
    assert torch.equal(arrived.cpu(), expected)


def test_a_rank_that_has_joined_takes_its_steps_by_the_same_rules(here, transport):
    hvd.init()
    batches = [5, 2, 4, 0][: here.size]
    expected, _, _ = joined(here, batches, False, graph="ring", transport="mpi")
    assert torch.equal(joined(here, batches, True, graph="ring", transport=transport)[0], expected)
