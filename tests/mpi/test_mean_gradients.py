"""The exchange of the default: its formats, its stages, its state and its overlap with the backward pass."""

import concurrent.futures
import copy

import pytest
import torch
from linear_scripts import through_a_file
from mean_scripts import Script, assert_equal_on_all_ranks, batch, loss_of, network, pretend_nodes, sgd
from pretended_cuda import check_groups, pretended_cuda
from torch import nn

from hvd_gossip import torch as hvd
from hvd_gossip.algorithms.registry import GOSSIP_ON_GRAPH
from hvd_gossip.mean_gradients import buckets, exchange, reducer
from hvd_gossip.mixing import packed_means
from hvd_gossip.sim import Simulator

pytestmark = [pytest.mark.usefixtures("initialized"), pytest.mark.some_on_four_ranks]
several_ranks = pytest.mark.ranks(2, 4, reason="one rank sends nothing")
NODES = {"own": [0, 1, 2, 3], "pairs": [0, 0, 2, 2], "uneven": [0, 1, 1, 1], "mixed": [0, 1, 0, 1]}


@pytest.fixture(autouse=True)
def _small_buckets(monkeypatch):
    monkeypatch.setattr(buckets, "MIN_BUCKET_LENGTH", 64)
    monkeypatch.setenv("HVD_GOSSIP_CHUNK_BYTES", "40")
    monkeypatch.setattr(exchange, "SLICE_BYTES", 70)


def reducer_of(script):
    return script.optimizer.gossip.engine.agreement.reducer


def gradient(step, rank, length=1000):
    values = torch.randn(length, generator=torch.Generator().manual_seed(100 * step + rank))
    values[::5] = 0
    return values


def mean_errors(steps=4, dtype=torch.float32, **options):
    """Return the relative error of each step's mean gradient, and the optimizer."""
    parameter = nn.Parameter(torch.zeros(1000, dtype=dtype))
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD([parameter], lr=0), **options)
    errors = []
    for step in range(steps):
        gradients = torch.stack([gradient(step, rank) for rank in range(hvd.size())]).to(dtype)
        gradients *= 1 + 2j if dtype.is_complex else 1
        parameter.grad = gradients[hvd.rank()].clone()
        optimizer.step()
        assert_equal_on_all_ranks(parameter.grad)
        assert parameter.grad.dtype == dtype
        assert not parameter.grad[::5].any()
        mean = gradients.to(torch.promote_types(dtype, torch.float64)).mean(0)
        errors.append(float((parameter.grad - mean).norm() / mean.norm()))
    return errors, optimizer


@pytest.mark.sampled(3)
@several_ranks
@pytest.mark.parametrize("transport", ["mpi", "gloo"])
@pytest.mark.parametrize(
    ("compression", "low", "high"),
    [
        ("auto", 0, 1e-6),
        ("none", 0, 1e-6),
        ("fp16", 1e-5, 1e-3),
        (hvd.Compression.bf16, 1e-3, 1e-2),
        ("int4", 0.05, 0.4),
    ],
)
def test_each_format_has_its_precision(compression, low, high, transport):
    errors, optimizer = mean_errors(compression=compression, transport=transport)
    assert low <= errors[-1] < high
    assert optimizer.gossip.bits == (4 if compression == "int4" else None)


@pytest.mark.sampled(2)
@several_ranks
@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16, torch.float64, torch.complex64], ids=str)
@pytest.mark.parametrize("compression", ["auto", hvd.Compression.int4], ids=["exact", "int4"])
def test_all_dtypes_are_averaged(dtype, compression):
    errors, _ = mean_errors(dtype=dtype, compression=compression)
    assert max(errors) < (torch.finfo(dtype).eps if compression == "auto" else 0.4)


@pytest.mark.ranks(4, reason="two nodes of two ranks")
@pytest.mark.parametrize("name", NODES)
def test_the_default_rounds_between_nodes_and_each_rank_keeps_one_slice(name, monkeypatch):
    pretend_nodes(monkeypatch, NODES[name])
    errors, optimizer = mean_errors()
    assert errors[0] < 0.01 < errors[-1] < 0.4
    state = optimizer.state_dict()["hvd_gossip"]["mean_gradients"]
    length = sum(len(bucket["sizes"]) for bucket in state["buckets"] if bucket["sizes"] is not None)
    expected = {"own": [1024] * 4, "uneven": [1024, 1024, 0, 0]}.get(name, [512] * 4)
    assert hvd.allgather_object(length) == expected
    assert mean_errors(compression="none")[0][-1] < 1e-6


@pytest.mark.ranks(4, reason="two nodes of two ranks")
def test_the_sum_within_a_node_is_exact(monkeypatch):
    pretend_nodes(monkeypatch, NODES["pairs"])
    parameter = nn.Parameter(torch.zeros(1000))
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD([parameter], lr=1))
    for step in range(3):
        parameter.grad = gradient(step, hvd.rank() // 2) * (-1) ** hvd.rank()
        optimizer.step()
    assert not parameter.any()


@pytest.mark.parametrize("max_group", [32, 2], ids=["one group", "grid"])
def test_ranks_get_the_bits_of_the_simulator(max_group, monkeypatch):
    monkeypatch.setattr(packed_means, "MAX_GROUP", max_group)
    sim = Simulator(nn.Linear(1000, 1, bias=False), hvd.size(), sgd, algorithm="allreduce", compression="int4")
    parameter = nn.Parameter(torch.zeros(1000))
    optimizer = hvd.DistributedOptimizer(sgd([parameter]), algorithm="allreduce", compression="int4")
    for step in range(5):
        rows = torch.stack([gradient(step, rank) for rank in range(hvd.size())])
        parameter.grad = rows[hvd.rank()].clone()
        optimizer.step()
        sim.mixer.mix([rows])
        assert torch.equal(parameter.grad, rows[0])


@several_ranks
def test_an_eighth_of_the_bytes_travel():
    sent = []
    for compression in ("none", "int4"):
        parameter = nn.Parameter(torch.zeros(12_800))
        optimizer = hvd.DistributedOptimizer(sgd([parameter]), compression=compression)
        for step in range(2):
            before = optimizer.gossip.traffic
            parameter.grad = gradient(step, hvd.rank(), len(parameter))
            optimizer.step()
        sent.append(optimizer.gossip.traffic.since(before).bytes)
    assert 0.13 < sent[1] / sent[0] < 0.14


@pytest.mark.parametrize("compression", ["auto", "int4"])
def test_sparse_and_missing_gradients(compression):
    torch.manual_seed(0)
    table = nn.Embedding(50, 8, sparse=True)
    used_by_one, unused = nn.Parameter(torch.ones(3)), nn.Parameter(torch.ones(3))
    start = table.weight.detach().clone()
    optimizer = torch.optim.SGD([table.weight, used_by_one, unused], lr=1)
    optimizer = hvd.DistributedOptimizer(optimizer, compression=compression)
    for _ in range(3):
        optimizer.zero_grad()
        loss = table(torch.tensor([hvd.rank()])).sum()
        (loss + used_by_one.sum() if hvd.rank() == 0 else loss).backward()
        optimizer.step()
    assert table.weight.grad.is_sparse
    assert unused.grad is None
    assert torch.equal(table.weight[hvd.size() :], start[hvd.size() :])
    moves = torch.cat([(start - table.weight)[: hvd.size()].flatten(), 1 - used_by_one])
    torch.testing.assert_close(moves, torch.full_like(moves, 3 / hvd.size()), rtol=0.03, atol=0)


@several_ranks
@pytest.mark.parametrize("has_unused", [False, True])
def test_buckets_travel_during_the_backward_pass(has_unused, monkeypatch):
    monkeypatch.setattr(reducer, "BUCKET_PART", 0.01)

    def kind(parameters):
        # The bucket of the last parameter would leave first.
        return sgd([*parameters, nn.Parameter(torch.zeros(300))] if has_unused else parameters)

    script = Script(kind=kind, compression="int4")
    script.train(range(2))
    sent = []

    def before_first_layer(_):
        concurrent.futures.wait(reducer_of(script).rounds._tasks)
        sent.append(script.optimizer.gossip.traffic.since(before).bytes)

    def watch(module, inputs, output):
        output.register_hook(before_first_layer)

    script.model[0].register_forward_hook(watch)
    script.optimizer.zero_grad()
    before = script.optimizer.gossip.traffic
    script.loss(2).backward()
    script.optimizer.step()
    assert sent[0] > 0.3 * script.optimizer.gossip.traffic.since(before).bytes


@several_ranks
@pytest.mark.parametrize(("compression", "width", "count"), [("none", 100, 4), ("int4", 100, 1), ("int4", 300, 4)])
def test_no_bucket_is_too_short_to_pay_for_itself(compression, width, count, monkeypatch):
    monkeypatch.undo()
    pretend_nodes(monkeypatch, range(hvd.size()))
    model = nn.Sequential(*(nn.Linear(width, width, bias=False) for _ in range(4)))
    optimizer = hvd.DistributedOptimizer(sgd(model.parameters()), compression=compression)
    for _ in range(3):
        optimizer.zero_grad()
        model(torch.ones(width)).sum().backward()
        optimizer.step()
    found = optimizer.gossip.engine.agreement.reducer
    assert len(found.buckets.all) == count
    # A single bucket is complete only when no computation is left for a second thread to overlap with.
    assert (found.rounds._thread._last is not None) == (count > 1)


@several_ranks
def test_a_state_resumes_exactly_with_the_buckets_that_it_was_stored_with(monkeypatch):
    old = Script(compression="int4")
    old.train(range(3))
    model, optimizer = through_a_file((old.model.state_dict(), old.optimizer.state_dict()))
    monkeypatch.setattr(buckets, "MIN_BUCKET_LENGTH", 1 << 13)
    new = Script(compression="int4")
    assert len(reducer_of(new).buckets.all) == 1 < len(reducer_of(old).buckets.all)
    new.model.load_state_dict(model)
    new.optimizer.load_state_dict(optimizer)
    assert torch.equal(new.train(range(3, 6)), old.train(range(3, 6)))


@several_ranks
def test_overlap_changes_no_bit(monkeypatch):
    overlapped = Script(compression="int4").train(range(6))
    monkeypatch.setattr("hvd_gossip.comm.runtime.progress_thread.is_allowed", lambda: False)
    assert torch.equal(Script(compression="int4").train(range(6)), overlapped)


@pytest.mark.sampled(6)
@several_ranks
@pytest.mark.parametrize("edited_layer", [None, 0, 4])
@pytest.mark.parametrize("loses_sizes", [False, True])
def test_a_large_first_layer_travels_without_a_copy_and_with_the_same_bits(edited_layer, loses_sizes, monkeypatch):
    def before_step(script, step):
        if step == 3 and edited_layer is not None:
            script.model[edited_layer].weight.grad.data.mul_(3)

    def train():
        script = Script(compression="int4")
        script.train(range(3))
        if loses_sizes:
            # The next round then writes means over its input, and an edit lets it run twice.
            reducer_of(script)._tag = None
        return script.train(range(3, 6), before_step)

    def note_view(self, bucket):
        views.append(view_of(self, bucket))
        return views[-1]

    views = []
    view_of = buckets.Buckets.view_of
    monkeypatch.setattr(buckets, "MAX_BUCKET_LENGTH", 64)
    monkeypatch.setattr(buckets.Buckets, "view_of", lambda self, bucket: None)
    expected = train()
    monkeypatch.setattr(buckets.Buckets, "view_of", note_view)
    assert torch.equal(train(), expected)
    assert any(view is not None for view in views)


@pytest.mark.sampled(8)
@pytest.mark.parametrize("name", ["own", "pairs"])
@pytest.mark.parametrize("source", ["own", "rank 0", "broadcast", "only rank 0"])
def test_resuming(name, source, monkeypatch):
    pretend_nodes(monkeypatch, NODES[name][: hvd.size()])
    first = Script()
    middle = first.train(range(4))
    saved = through_a_file((first.model.state_dict(), first.optimizer.state_dict()))
    if source != "own":
        saved = hvd.broadcast_object(saved)
    resumed = Script()
    if source in ("own", "rank 0") or hvd.rank() == 0:
        resumed.model.load_state_dict(saved[0])
        resumed.optimizer.load_state_dict(saved[1])
        resumed.optimizer.load_state_dict(copy.deepcopy(resumed.optimizer.state_dict()))
    if source == "broadcast":
        hvd.broadcast_parameters(resumed.model.state_dict(), 0)
        hvd.broadcast_optimizer_state(resumed.optimizer, 0)
    if source == "only rank 0":
        hvd.broadcast_parameters(resumed.model.state_dict(), 0)
    expected, result = first.train(range(4, 12)), resumed.train(range(4, 12))
    assert_equal_on_all_ranks(result)
    assert resumed.optimizer.gossip.step_count == 12
    assert (result - expected).norm() <= (0 if source == "own" else 0.1) * (expected - middle).norm()


def owed_to_the_mean(state):
    """Return what the errors of all ranks will still add to the mean of a single bucket."""
    (bucket,) = state["hvd_gossip"]["mean_gradients"]["buckets"]
    owed = torch.zeros(len(bucket["sizes"]))
    for key, errors in bucket["errors"].items():
        begin = 64 * int(key.split()[-1])
        owed[begin : begin + len(errors)] += errors.float() / (hvd.size() if key.startswith("values") else 1)
    return sum(hvd.allgather_object(owed))


@several_ranks
@pytest.mark.parametrize("transport", ["mpi", "gloo"])
def test_a_state_with_other_pieces_and_owners_loses_no_error(transport, monkeypatch):
    saved = through_a_file(mean_errors(compression="int4")[1].state_dict())
    monkeypatch.setattr(exchange, "SLICE_BYTES", 105)
    parameter = nn.Parameter(torch.zeros(1000))
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD([parameter], lr=0), compression="int4", transport=transport)
    optimizer.load_state_dict(saved)
    parameter.grad = gradient(4, hvd.rank())
    exact = sum(hvd.allgather_object(parameter.grad)) / hvd.size()
    optimizer.step()
    paid = owed_to_the_mean(saved) - owed_to_the_mean(optimizer.state_dict())
    # Errors are about 0.1, and are kept in bfloat16.
    torch.testing.assert_close(parameter.grad - exact, paid[:1000], rtol=0, atol=0.002)


@several_ranks
def test_sizes_of_different_steps_are_not_used_together():
    script = Script(compression="int4")
    script.train(range(2))
    old = copy.deepcopy(script.optimizer.state_dict()["hvd_gossip"]["mean_gradients"])
    script.train(range(2, 5))
    if hvd.rank() == 1:
        state = script.optimizer.state_dict()
        state["hvd_gossip"]["mean_gradients"] = old
        script.optimizer.load_state_dict(state)
    script.train([5])
    assert_equal_on_all_ranks(script.model[0].weight.grad)


@pytest.mark.sampled(4)
@several_ranks
@pytest.mark.parametrize("transport", ["nccl", "mpi"])
@pytest.mark.parametrize("compression", ["auto", "int4"])
def test_a_gpu_gets_the_result_of_a_cpu(here, transport, compression, monkeypatch):
    expected = Script(compression=compression).train(range(4))
    with pretended_cuda(monkeypatch) as cuda:
        torch.cuda.set_device(hvd.rank())
        script = Script(device="cuda", compression=compression, transport=transport)
        result = script.train(range(4))
    torch.testing.assert_close(result, expected, rtol=0, atol=0 if compression == "int4" else 1e-6)
    if transport == "nccl":
        check_groups(here, cuda)


@pytest.mark.parametrize(
    ("options", "method"),
    [
        ({}, "mean_gradients"),
        ({"compression": hvd.Compression.fp16}, "mean_gradients"),
        ({"algorithm": "allreduce", "compression": "int4"}, "mean_gradients"),
        ({"algorithm": "gossip"}, "gossip"),
        ({"algorithm": "gossip", "graph": "ring"}, GOSSIP_ON_GRAPH),
        ({"graph": "ring"}, GOSSIP_ON_GRAPH),
        ({"group_size": 1}, GOSSIP_ON_GRAPH),
        ({"overlap": True}, "gossip"),
        ({"normalizes_gradients": False}, "gossip"),
    ],
    ids=str,
)
def test_arguments_choose_the_method(options, method):
    model = network()
    options = options | {"overlap": model if "overlap" in options else None}
    normalizes = options.pop("normalizes_gradients", None)
    optimizer = hvd.DistributedOptimizer(sgd(model.parameters()), **options)
    if normalizes is not None:
        optimizer.normalizes_gradients = normalizes
    loss_of(model, batch(0, hvd.rank())).backward()
    optimizer.step()
    assert optimizer.state_dict()["hvd_gossip"]["method"] == method


@several_ranks
@pytest.mark.parametrize(("name", "compression"), [("Muon", "int4"), ("Muon", "bf16"), ("Plain", "int4")])
def test_the_first_line_says_that_muon_amplifies_rounding(name, compression, monkeypatch):
    lines = []
    monkeypatch.setattr("hvd_gossip.torch.engine.methods.logger.info", lines.append)
    Script(kind=type(name, (torch.optim.SGD,), {}), compression=compression).train(range(2))
    is_told = (name, compression, hvd.rank()) == ("Muon", "int4", 0)
    assert sum('compression="bf16"' in line for line in lines) == is_told


@several_ranks
@pytest.mark.parametrize("compression", ["auto", "none"])
def test_the_first_line_says_why_one_node_takes_no_4_bits(compression, monkeypatch):
    lines = []
    monkeypatch.setattr("hvd_gossip.torch.engine.methods.logger.info", lines.append)
    Script(compression=compression).train(range(2))
    is_told = (compression, hvd.rank()) == ("auto", 0)
    assert sum("exactly, since all ranks are on one node" in line for line in lines) == is_told


@pytest.mark.sampled(4)
@several_ranks
@pytest.mark.parametrize("kind", [torch.optim.LBFGS, type("Subclass", (torch.optim.LBFGS,), {})])
@pytest.mark.parametrize("compression", ["auto", "int4"])
def test_lbfgs_gets_exact_means_even_from_a_state_of_4_bits(kind, compression, monkeypatch):
    def train(script):
        def closure():
            script.optimizer.zero_grad()
            loss = script.loss(0)
            loss.backward()
            return loss

        script.optimizer.param_groups[0]["max_iter"] = 4
        script.optimizer.step(closure)
        return script.values()

    pretend_nodes(monkeypatch, range(hvd.size()))
    expected = train(Script(kind=kind, compression="none"))
    rounded = Script(compression=compression)
    rounded.train(range(3))
    lines = []
    monkeypatch.setattr("hvd_gossip.torch.engine.methods.logger.info", lines.append)
    assert torch.equal(train(Script(kind=kind, compression=compression)), expected)
    assert sum("exactly, since L-BFGS" in line for line in lines) == (hvd.rank() == 0)

    resumed = Script(kind=kind, compression=compression)
    state = resumed.optimizer.state_dict()
    state["hvd_gossip"] = rounded.optimizer.state_dict()["hvd_gossip"]
    resumed.optimizer.load_state_dict(state)
    assert torch.equal(train(resumed), expected)
    assert resumed.optimizer.gossip.bits is None


def test_a_state_of_gossip_goes_on_gossiping():
    first, resumed = Script(algorithm="gossip"), Script()
    first.train(range(3))
    resumed.model.load_state_dict(first.model.state_dict())
    resumed.optimizer.load_state_dict(through_a_file(first.optimizer.state_dict()))
    assert torch.equal(resumed.train(range(3, 6)), first.train(range(3, 6)))


@pytest.mark.parametrize("options", [{"graph": "ring"}, {"algorithm": "adpsgd"}], ids=str)
def test_int4_is_refused_for_graphs_and_for_single_tensors(options):
    with pytest.raises(ValueError, match="int4 `compression` is a format of gradients"):
        Script(compression="int4", **options)
    with pytest.raises(ValueError, match="only in DistributedOptimizer"):
        hvd.allreduce(torch.ones(2), compression=hvd.Compression.int4)
