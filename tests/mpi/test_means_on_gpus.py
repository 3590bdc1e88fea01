"""The mean gradient on a pretended GPU: its costs, its waits, edits of gradients, and NCCL's rules."""

import contextlib
import copy
import os
from functools import partial
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist
from gpu_costs import COUNTING_RANK, counted_costs
from jobs.scripts.forced_plans import always_delay
from mean_scripts import Script, pretend_nodes, sgd
from pretended_cuda import check_groups, pretended_cuda
from torch import nn
from torch.nn.utils import clip_grad_norm_, clip_grad_value_

from hvd_gossip import torch as hvd
from hvd_gossip.comm.mixers import allreduce
from hvd_gossip.comm.transport import script_group, torch_group
from hvd_gossip.comm.transport.batches import BatchBackend
from hvd_gossip.comm.transport.maxima import GroupMaxima
from hvd_gossip.comm.transport.subgroups import Subgroups
from hvd_gossip.comm.transport.torch_group import LAUNCH_ORDER
from hvd_gossip.ddp import Int4State, int4_hook, state as hook_state
from hvd_gossip.graphs.analysis import methods
from hvd_gossip.mean_gradients import baseline, buckets, reducer
from hvd_gossip.mean_gradients.rounds import Rounds
from hvd_gossip.mean_gradients.simulated import FourBitMixer
from hvd_gossip.mixing import packed_means
from hvd_gossip.torch.engine.mean import engine

pytestmark = [pytest.mark.ranks(2, 4, reason="one rank sends nothing"), pytest.mark.some_on_four_ranks]
BUCKETS = 12
BUCKET_LENGTH = 4 * 16 * 64
"""Four ranks own equal slices of whole aligned units."""
PARAMETERS = BUCKETS * BUCKET_LENGTH


@pytest.fixture
def cuda(here, monkeypatch):
    monkeypatch.setattr(buckets, "MIN_BUCKET_LENGTH", 64)
    # The variable is set first, so that the end of the test removes it.
    monkeypatch.setenv(LAUNCH_ORDER, "")
    monkeypatch.delenv(LAUNCH_ORDER)
    with pretended_cuda(monkeypatch) as cuda:
        hvd.init()
        torch.cuda.set_device(here.rank)
        yield cuda
        check_groups(here, cuda)
        hvd.shutdown()


def waits_of_package(cuda):
    return {line: count for line, count in cuda.waits.items() if not line.startswith("script")}


def connect(here):
    """Return a communicator of the script's own."""
    device = torch.device("cuda", here.rank)
    return torch_group.rendezvous(here, lambda store: torch_group.create("nccl", store, here, device))


# Costs


def most_copies(ranks):
    """With two ranks, the state alone takes 1.25 copies of the model. The bucket that is under way comes on top."""
    return 1.25 if ranks > 2 else 1.25 + 1.5 / BUCKETS


def costs_of_a_step(costs, wrap):
    """Return the bytes per parameter, the launches and the peak in copies of the model of the fourth step."""
    before = costs.allocated
    # Each bucket has two tensors.
    parameters = [nn.Parameter(torch.zeros(BUCKET_LENGTH // 2, device="cuda")) for _ in range(2 * BUCKETS)]
    # This optimizer needs no temporary memory that could hide ours.
    optimizer = wrap(torch.optim.AdamW(parameters, foreach=False))
    for step in range(4):
        optimizer.zero_grad()
        costs.uses_triton = step == 3 and hvd.rank() == COUNTING_RANK
        costs.reset()
        sum((parameter - 1).square().sum() for parameter in parameters).backward()
        optimizer.step()
    kernels = sum(nbytes for name, nbytes in costs.bytes.items() if name.endswith("_kernel"))
    return SimpleNamespace(
        bytes=costs.bytes.total() / PARAMETERS,
        kernel_bytes=kernels / PARAMETERS,
        launches=costs.launches.total(),
        copies=(costs.peak - before) / (4 * PARAMETERS),
        optimizer=optimizer,
    )


@pytest.mark.sampled(2)
@pytest.mark.parametrize("per_node", [1, pytest.param(2, marks=pytest.mark.ranks(4, reason="4 bits need two nodes"))])
@pytest.mark.timeout(300)
def test_the_costs_of_a_step(here, cuda, per_node, monkeypatch):
    nodes = here.size // per_node
    pretend_nodes(monkeypatch, [rank // per_node * per_node for rank in range(here.size)])
    monkeypatch.setattr(reducer, "BUCKET_PART", 0.99 / BUCKETS)
    monkeypatch.setattr(buckets, "MIN_VIEW_LENGTH", 0)
    with counted_costs(monkeypatch) as costs:
        plain = costs_of_a_step(costs, lambda optimizer: optimizer)
        ours = costs_of_a_step(costs, hvd.DistributedOptimizer)
    if here.rank != COUNTING_RANK:
        return
    # DistributedDataParallel keeps one copy in its buckets.
    assert ours.copies - (plain.copies + 1) <= most_copies(here.size)
    if per_node == 1:
        assert 27 < ours.bytes - plain.bytes - methods.CHECK_BYTES <= 32
        batches = 2 * BUCKETS
        assert ours.launches - plain.launches + batches <= 11 * BUCKETS
    # Between nodes, the sizes learn in a pass of their own.
    passes = 19.6 if per_node == 1 else 22.2
    assert ours.kernel_bytes - methods.CHECK_BYTES == pytest.approx((passes + 6.5 / nodes) / per_node, rel=0.01)
    state = ours.optimizer.state_dict()["hvd_gossip"]["mean_gradients"]["buckets"]
    kept = sum(tensor.nbytes for bucket in state for tensor in (bucket["sizes"], *bucket["errors"].values()))
    assert kept / PARAMETERS == pytest.approx((4 + 2 / nodes) / per_node)


@pytest.mark.exhaustive
def test_the_costs_of_a_step_of_the_baseline(here, cuda, monkeypatch):
    monkeypatch.setattr(allreduce, "horovod_sums_on_gpus", lambda: False)
    monkeypatch.setattr(baseline, "THREAD_PART", 0.99 / BUCKETS)
    with counted_costs(monkeypatch) as costs:
        plain = costs_of_a_step(costs, lambda optimizer: optimizer)
        ours = costs_of_a_step(costs, partial(hvd.DistributedOptimizer, algorithm="allreduce"))
    assert ours.optimizer.gossip.transport == "nccl"
    # Each of the three steps with overlap waits once, to check the gradients for edits. These parameters have no names,
    # so their order is also checked when they are wrapped, and in the first step.
    assert sum(count for line, count in cuda.waits.items() if line.startswith("compression/fingerprints")) == 3 + 2
    if here.rank == COUNTING_RANK:
        assert ours.copies - plain.copies <= 1 + 1 / BUCKETS
        # Each bucket takes a few launches, however many tensors it has.
        assert ours.launches - plain.launches <= 6 * BUCKETS


@contextlib.contextmanager
def pretended_process_group(here, monkeypatch, store=None):
    """Let torch.distributed stand for one communicator of NCCL, as far as the hook uses it."""
    group = connect(here)

    def batch_isend_irecv(operations):
        group._start_coalescing(None)
        for function, tensor, peer in operations:
            (group.send if function is dist.isend else group.recv)([tensor], peer, 0)
        return [group._end_coalescing(None)]

    def all_gather_object(values, value, _):
        values[:] = here.allgather(value)

    functions = {
        "get_rank": lambda _=None: here.rank,
        "get_world_size": lambda _: here.size,
        "get_backend_config": lambda _: "cpu:gloo,cuda:nccl",
        "get_process_group_ranks": lambda _: list(range(here.size)),
        "all_gather_object": all_gather_object,
        "P2POp": lambda function, tensor, peer, *_: (function, tensor, peer),
        "batch_isend_irecv": batch_isend_irecv,
        "group": SimpleNamespace(WORLD=group),
    }
    with monkeypatch.context() as patch:
        for name, function in functions.items():
            patch.setattr(dist, name, function)
        patch.setattr(script_group, "store_and_timeout", lambda *_: (store, None))
        patch.setattr(script_group, "Future", lambda devices: torch.futures.Future())
        yield group


@pytest.mark.exhaustive
@pytest.mark.ranks(4, reason="the interpreter is slow")
@pytest.mark.timeout(300)
def test_the_costs_of_the_hook(here, cuda, monkeypatch):
    # The last block is incomplete, so that the last slice is too.
    length = BUCKET_LENGTH - 3
    noise = torch.randn(3, BUCKETS, here.size, length, generator=torch.Generator().manual_seed(0))
    mixer = FourBitMixer(here.size)
    expected = noise.clone()
    for rows in expected:
        mixer.mix(list(rows))
    with pretended_process_group(here, monkeypatch) as group, counted_costs(monkeypatch) as costs:
        state = Int4State(compression="int4")
        parameters = [torch.zeros(()) for _ in range(BUCKETS)]
        buffers = [torch.empty(length, device="cuda") for _ in parameters]
        before = costs.allocated
        for step, gradients in enumerate(noise):
            costs.uses_triton = step == 2 and here.rank == COUNTING_RANK
            for buffer, values in zip(buffers, gradients, strict=True):
                buffer.copy_(values[here.rank])
            costs.reset()
            cuda.waits.clear()
            for buffer, parameter in zip(buffers, parameters, strict=True):
                bucket = SimpleNamespace(buffer=lambda buffer=buffer: buffer, parameters=lambda p=parameter: [p])
                bucket.is_last = lambda p=parameter: p is parameters[-1]
                assert int4_hook(state, bucket).value() is buffer
    if here.rank == COUNTING_RANK:
        assert cuda.waits == {}
        assert costs.bytes.total() / PARAMETERS <= 20 + 9 / here.size
        assert costs.launches.total() + 2 * BUCKETS <= 7 * BUCKETS
        assert (costs.peak - before) / (4 * PARAMETERS) <= most_copies(here.size)
    assert group.held_back == 0
    assert torch.equal(torch.stack(buffers).cpu(), expected[-1, :, 0])


def test_the_hook_fuses_short_buckets_over_nccl(here, cuda, monkeypatch):
    lengths = [3000, *[700] * 6, 5000, 100]
    model = nn.ParameterList(torch.zeros(length) for length in lengths)
    monkeypatch.setattr(hook_state, "find_data_parallel", lambda _: [model])
    mixer = FourBitMixer(here.size)
    generator = torch.Generator().manual_seed(0)
    with pretended_process_group(here, monkeypatch) as group:
        state = Int4State(compression="int4")
        model._comm_hooks = [(int4_hook, state)]
        for _ in range(3):
            rows = [torch.randn(here.size, length, generator=generator) for length in lengths]
            buffers = [values[here.rank].to("cuda") for values in rows]
            cuda.waits.clear()
            group.batches.clear()
            futures = [state.average(buffer, [p], p is model[-1]) for buffer, p in zip(buffers, model, strict=True)]
            mixer.mix(rows)
        assert cuda.waits == {}
        fused = [bucket["lengths"] for bucket in state.state_dict()["buckets"]]
    assert fused == [[3000], [700] * 4, [700] * 2, [5000], [100]]
    assert len(group.batches) == 2 * len(fused)
    assert all(torch.equal(future.value().cpu(), means[0]) for future, means in zip(futures, rows, strict=True))


def test_maxima_over_nccl_do_not_wait_for_the_gpu(here, cuda, monkeypatch):
    def all_reduce(tensor, op, **_):
        assert tensor.is_cuda and op == dist.ReduceOp.MAX
        future = torch.futures.Future()
        future.set_result([tensor.add_(1)])
        return SimpleNamespace(get_future=lambda: future)

    monkeypatch.setattr(dist, "all_reduce", all_reduce)
    with pretended_process_group(here, monkeypatch):
        ranks = GroupMaxima(script_group.ScriptGroup(None, torch.device("cuda", here.rank)))
        cuda.is_behind = True
        cuda.waits.clear()
        maxima = ranks.start(torch.arange(3.0).numpy())
        assert not maxima.is_done() and cuda.waits == {}
        assert maxima.wait().tolist() == [1, 2, 3]


# Collectives

LAYOUTS = {"grid": [0, 1, 2, 3], "pairs": [0, 0, 2, 2], "interleaved": [0, 1, 0, 1], "unequal": [0, 0, 2, 3]}


@pytest.mark.sampled(7)
@pytest.mark.ranks(4, reason="stages need four ranks")
@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize("options", [{}, {"algorithm": "gossip", "kind": torch.optim.Adam}], ids=["mean", "gossip"])
def test_each_stage_takes_collectives_with_the_bits_of_batches(cuda, layout, options, monkeypatch):
    pretend_nodes(monkeypatch, LAYOUTS[layout])
    monkeypatch.setattr(packed_means, "MAX_GROUP", 3)
    script = Script(device="cuda", **options)
    script.train(range(3))
    with monkeypatch.context() as patch:
        patch.setattr(BatchBackend, "start", lambda *_: pytest.fail("a stage has sent a batch of messages"))
        result = script.train(range(3, 6))
    script.optimizer.gossip.cancel_pending()
    assert cuda.groups[0].collectives
    monkeypatch.setattr(Subgroups, "get", lambda *_: None)
    script = Script(device="cuda", **options)
    assert torch.equal(result, script.train(range(6)))
    script.optimizer.gossip.cancel_pending()


@pytest.mark.ranks(4, reason="stages need four ranks")
@pytest.mark.parametrize("keeps_order", [True, False])
def test_the_hook_has_communicators_only_if_nccl_orders_them(here, cuda, keeps_order, monkeypatch, tmp_path, recwarn):
    monkeypatch.setenv(LAUNCH_ORDER, str(int(keeps_order)))
    monkeypatch.setattr(script_group, "name_node", lambda: here.rank // 2)
    store = dist.FileStore(here.allgather(str(tmp_path / "store"))[0], here.size)
    parameters = [torch.zeros(())]
    with pretended_process_group(here, monkeypatch, store) as group:
        state = Int4State()
        for _ in range(2):
            mean = state.average(torch.full((5000,), float(here.rank), device="cuda"), parameters).value()
    torch.testing.assert_close(mean.cpu(), torch.full((5000,), 1.5), rtol=0.02, atol=0)
    # Three of them make the connections.
    assert group.collectives == (3 + 8) * keeps_order
    assert any("a call for each peer" in str(w.message) for w in recwarn) == (here.rank == 0 and not keeps_order)


@pytest.mark.sampled(4)
@pytest.mark.ranks(4, reason="stages need four ranks")
@pytest.mark.parametrize("nodes", [[0, 0, 2, 2], [0, 0, 0, 3]], ids=str)
@pytest.mark.parametrize("options", [{}, {"algorithm": "gossip", "kind": torch.optim.Adam}], ids=["mean", "gossip"])
def test_the_gpus_of_a_node_are_not_connected_in_pairs(here, cuda, nodes, options, monkeypatch):
    pretend_nodes(monkeypatch, nodes)
    monkeypatch.setattr(torch_group.TorchGroup, "_try_out", lambda _: None)
    script = Script(device="cuda", **options)
    [group] = cuda.groups
    early = set(group.peers)
    result = script.train(range(6))
    script.optimizer.gossip.cancel_pending()
    assert all(nodes[peer] != nodes[here.rank] for peer in group.peers)
    assert options or group.peers == early
    # Another order of a sum moves a few values to the next level, and changes only the last bits of the others.
    reference = Script(**options)
    first = reference.values().clone()
    errors = (result - reference.train(range(6))).abs()
    assert errors.median() < 1e-6
    assert errors.norm() < 0.01 * (result - first).norm()


@pytest.mark.parametrize(("compression", "width"), [("none", 4), ("bf16", 2)])
def test_the_traffic_of_bfloat16_gradients_is_what_nccl_gets(here, cuda, compression, width):
    weights = nn.Parameter(torch.zeros(1 << 16, dtype=torch.bfloat16, device="cuda"))
    optimizer = hvd.DistributedOptimizer(sgd([weights]), compression=compression)
    (weights.sum() * here.rank).backward()
    optimizer.step()
    assert (weights.grad == (here.size - 1) / 2).all()
    assert -cuda.groups[0].batches[-1][0][2] == width * len(weights)
    # The ranks also vote at the end of the pass, and in the step.
    assert optimizer.gossip.traffic.bytes == pytest.approx(2 * (1 - 1 / here.size) * width * len(weights), abs=2 * 100)


@pytest.mark.sampled(4)
@pytest.mark.parametrize("device", ["cpu", "cuda"])
@pytest.mark.parametrize("compression", ["auto", "none"])
def test_the_payoff_is_reported_once_and_changes_nothing(here, cuda, device, compression, monkeypatch):
    pretend_nodes(monkeypatch, [0, 1, 1, 1][: here.size])
    lines = []
    monkeypatch.setattr(engine.logger, "info", lines.append)
    results = []
    for reports in (True, False):
        script = Script(device=device, compression=compression)
        script.optimizer.gossip.reports_payoff = reports
        # The last rank has joined when the trials run.
        script.train(range(22 if here.rank == here.size - 1 else 27), lambda *_: cuda.work(0.01))
        hvd.join()
        results.append((script.values().tolist(), script.optimizer.gossip.traffic.bytes))
    assert results[0] == results[1]
    other = "16 bits would take" if compression == "auto" else "4 bits would take"
    assert [other in line for line in lines] == [True] * (here.rank == 0)


@pytest.mark.sampled(2)
@pytest.mark.parametrize("scale", [1, 2])
def test_a_state_with_short_buckets_resumes_exactly(cuda, scale, monkeypatch):
    monkeypatch.setattr(reducer, "scale_for", lambda *_: scale)
    monkeypatch.setattr(buckets, "MAX_BUCKET_LENGTH", 64)
    old = Script(compression="int4")
    old.train(range(3))
    model, optimizer = copy.deepcopy((old.model.state_dict(), old.optimizer.state_dict()))
    monkeypatch.setattr(reducer, "scale_for", lambda *_: 4)
    new = Script(compression="int4")
    counts = [len(script.optimizer.gossip.engine.agreement.reducer.buckets.all) for script in (new, old)]
    assert counts[0] < counts[1]
    new.model.load_state_dict(model)
    new.optimizer.load_state_dict(optimizer)
    assert torch.equal(new.train(range(3, 6)), old.train(range(3, 6)))


# Waits and edits

HABITS = {
    "nothing": lambda script: None,
    "reading": lambda script: torch.stack([p.grad.norm() for p in script.model.parameters()]),
    "accumulation": lambda script: script.loss(99).backward(),
    "clipping by norm": lambda script: clip_grad_norm_(script.model.parameters(), 0.5),
    "clipping by value": lambda script: clip_grad_value_(script.model.parameters(), clip_value=0.5),
    "synchronize and clipping": lambda script: (script.optimizer.synchronize(), HABITS["clipping by norm"](script)),
}


@pytest.mark.sampled(12)
@pytest.mark.parametrize("compression", ["auto", "int4"])
@pytest.mark.parametrize("habit", HABITS)
def test_the_host_never_waits_for_the_gpu(cuda, habit, compression):
    def before_step(script, step):
        HABITS[habit](script)

    script = Script(device="cuda", compression=compression)
    # No late check falls into the next four steps.
    script.train(range(9), before_step)
    cuda.waits.clear()
    cuda.is_behind = True
    result = script.train(range(9, 13), before_step)
    assert waits_of_package(cuda) == {}
    cuda.is_behind = False
    expected = Script(compression=compression).train(range(13), before_step)
    torch.testing.assert_close(result, expected, rtol=0, atol=1e-6)


EDITS = {
    "in place": lambda parameter: parameter.grad.neg_(),
    "data": lambda parameter: parameter.grad.data.neg_(),
    "foreach": lambda parameter: torch._foreach_neg_([parameter.grad]),
    "foreach data": lambda parameter: torch._foreach_neg_([parameter.grad.data]),
    "replaced": lambda parameter: setattr(parameter, "grad", -parameter.grad),
    "replaced data": lambda parameter: setattr(parameter.grad, "data", -parameter.grad),
    "transposed": lambda parameter: setattr(parameter, "grad", parameter.grad.t()),
    "removed": lambda parameter: setattr(parameter, "grad", None),
}


@pytest.mark.sampled(4)
@pytest.mark.parametrize("name", EDITS)
def test_a_rare_edit_on_one_rank_is_noticed_when_the_replicas_are_compared(cuda, name):
    def edit(script, step):
        if step == 4 and hvd.rank() == 1:
            EDITS[name](script.model[2].weight)

    script = Script(device="cuda", compression="int4")
    with pytest.raises(ValueError, match="edited the mean gradient differently"):
        script.train(range(5), edit)


@pytest.mark.sampled(3)
@pytest.mark.parametrize(("name", "last_step"), [("in place", 5), ("removed", 5), ("data", 8)])
def test_an_edit_after_clipping_is_noticed_at_once_if_pytorch_counts_it(cuda, name, last_step):
    def clip_and_edit(script, step):
        clip_grad_norm_(script.model.parameters(), 0.5)
        if step >= 5 and hvd.rank() == 1:
            EDITS[name](script.model[2].weight)

    script = Script(device="cuda", compression="int4")
    script.train(range(last_step), clip_and_edit)
    with pytest.raises(ValueError, match="mean"):
        script.train([last_step], clip_and_edit)


@pytest.mark.exhaustive
def test_clipping_on_some_ranks_that_changes_nothing_costs_no_second_mean(cuda):
    def measure(script, step):
        script.optimizer.synchronize()
        if hvd.rank() == 0:
            clip_grad_norm_(script.model.parameters(), torch.inf)

    result = Script(device="cuda", compression="int4").train(range(4), measure)
    assert torch.equal(result, Script(compression="int4").train(range(4)))


def test_reading_a_norm_between_passes_changes_no_bit(cuda):
    def read_and_accumulate(script, step):
        clip_grad_norm_(script.model.parameters(), torch.inf)
        script.loss(99).backward()

    result = Script(device="cuda", compression="int4").train(range(3), read_and_accumulate)
    expected = Script(compression="int4").train(range(3), lambda script, step: script.loss(99).backward())
    assert torch.equal(result, expected)


@pytest.mark.exhaustive
def test_a_write_that_changes_nothing_keeps_the_overlap(cuda):
    def unscale_by_one(script, step):
        torch._foreach_mul_([p.grad for p in script.model.parameters()], 1.0)

    script = Script(device="cuda", compression="int4")
    script.train(range(5), unscale_by_one)
    alone = Script(device="cuda", compression="int4")
    alone.train(range(5))
    assert script.optimizer.gossip.traffic.bytes == alone.optimizer.gossip.traffic.bytes


# CUDA graphs


def capture_backward(cuda, script):
    script.optimizer.zero_grad()
    inputs = torch.ones(8, 12, device="cuda")
    with cuda.capturing():
        script.model(inputs).sum().backward()


def test_replays_of_a_captured_backward_pass_are_clipped_and_averaged(cuda):
    def clip(script, step):
        HABITS["clipping by norm"](script)

    script = Script(device="cuda", compression="int4")
    script.train(range(2), clip)
    capture_backward(cuda, script)
    parameters = list(script.model.parameters())
    gradients = [parameter.grad for parameter in parameters]
    for step in range(2, 5):
        # A replay writes the same memory, and calls no hook.
        torch._foreach_copy_(gradients, torch.autograd.grad(script.loss(step), parameters))
        clip(script, step)
        script.optimizer.step()
    assert torch.equal(script.values(), Script(compression="int4").train(range(5), clip))


@pytest.mark.parametrize("algorithm", ["auto", "gossip"])
def test_a_captured_step_is_refused(cuda, algorithm):
    script = Script(device="cuda", algorithm=algorithm)
    script.train(range(2))
    capture_backward(cuda, script)
    with cuda.capturing(), pytest.raises(RuntimeError, match="cannot be captured in a CUDA graph"):
        script.optimizer.step()
    script.optimizer.step()
    script.optimizer.gossip.cancel_pending()


def test_a_captured_hook_is_refused(here, cuda, monkeypatch):
    bucket = torch.ones(64, device="cuda"), [torch.zeros(())]
    with pretended_process_group(here, monkeypatch):
        state = Int4State(compression="int4")
        state.average(*bucket)
        with cuda.capturing(), pytest.raises(RuntimeError, match="make_graphed_callables"):
            state.average(*bucket)


# Several communicators

METHODS = {
    "default": {"compression": "int4"},
    "exact": {},
    "gossip": {"algorithm": "gossip:delay=true"},
    "overlap": {"algorithm": "dpsgd:order=awc", "overlap": True},
    "delay": {"algorithm": "diloco:period=2,delay=1"},
}


def build(method, device):
    script = Script(is_alone=True, device=device)
    script.ranks = [hvd.rank()]
    options = METHODS[method] | {"overlap": script.model if "overlap" in METHODS[method] else None}
    script.optimizer = hvd.DistributedOptimizer(sgd(script.model.parameters()), **options)
    return script


def add_sums(script, group, other):
    """Let a script take sums of its own: as FSDP does, or one that is still under way during the step."""
    stream = torch.cuda.Stream(None, priority=0)
    pending = []

    def sum_beside(*_):
        stream.wait_event(torch.cuda.current_stream().record_event())
        with torch.cuda.stream(stream):
            group.allreduce([torch.ones(4, device="cuda")]).wait()
        torch.cuda.current_stream().wait_event(stream.record_event())

    if other == "fsdp":
        for layer in script.model[::2]:
            layer.register_forward_pre_hook(sum_beside)
            layer.weight.register_hook(sum_beside)
    else:
        script.model[0].weight.register_hook(lambda _: pending.append(group.allreduce([torch.ones(4, device="cuda")])))
    return pending


@pytest.mark.sampled(5, shift=3)
@pytest.mark.parametrize("keeps_order", [True, False], ids=["ordered", "unordered"])
@pytest.mark.parametrize("other", ["fsdp", "all_reduce", "optimizer"])
@pytest.mark.parametrize("method", METHODS)
def test_other_communicators_cannot_deadlock(here, cuda, method, other, keeps_order, monkeypatch, recwarn):
    always_delay(monkeypatch.setattr)
    if not keeps_order:
        monkeypatch.setenv(LAUNCH_ORDER, "0")
    pending = []
    scripts = [build(method, "cuda") for _ in range(1 + (other == "optimizer"))]
    if other != "optimizer":
        monkeypatch.setattr(dist, "is_initialized", lambda: True)
        cuda.synchronize()
        pending = add_sums(scripts[0], connect(here), other)
    reference = build(method, "cpu")
    for step in range(5):
        if step == 3:
            cuda.waits.clear()
        for script in (*scripts, reference):
            script.train([step])
        while pending:
            pending.pop().wait()
    has_waited = any("accelerator" in line and "synchronize" in line for line in cuda.waits)
    assert has_waited != keeps_order
    told = sum(LAUNCH_ORDER in str(warning.message) for warning in recwarn)
    assert bool(told) == (not keeps_order and here.rank == 0)
    torch.testing.assert_close(scripts[0].values(), reference.values(), rtol=0, atol=1e-5)
    for script in scripts:
        script.optimizer.gossip.cancel_pending()
    monkeypatch.setattr(dist, "is_initialized", lambda: False)


@pytest.mark.sampled(7)
@pytest.mark.parametrize("compression", ["none", "int4"])
@pytest.mark.parametrize("event", ["nothing", "no batch", "join", "unused layer", "failed pass", "undeclared passes"])
def test_hooks_launch_the_buckets_beside_another_communicator(here, cuda, compression, event, monkeypatch):
    def fail(gradient):
        raise MemoryError

    def train(script):
        rounds = script.optimizer.gossip.engine.agreement.reducer.rounds
        first = script.model[0].weight
        has_begun = []
        first.register_hook(lambda _: has_begun.append(rounds.has_begun))
        for step in range(8):
            is_odd_one = here.rank == 1 and step in (3, 4)
            script.optimizer.zero_grad()
            if is_odd_one and event == "failed pass":
                early = first.sum()
                early.register_hook(fail)
                with pytest.raises(MemoryError):
                    (early + script.loss(99)).backward()
                script.optimizer.zero_grad()
            if event == "undeclared passes":
                script.loss(99).backward()
            if not (is_odd_one and event in ("no batch", "join")):
                used = script.model[:3] if is_odd_one and event == "unused layer" else script.model
                script.loss(step).backward(inputs=list(used.parameters()))
            if not (is_odd_one and event == "join"):
                script.optimizer.step()
            if event == "join" and step == 4:
                hvd.join()
        return has_begun

    script = Script(device="cuda", compression=compression)
    with monkeypatch.context() as patch:
        patch.setattr(dist, "is_initialized", lambda: True)
        patch.setattr(Rounds, "_submit", lambda *_: pytest.fail("a second thread has sent a bucket"))
        has_begun = train(script)
    assert has_begun[2] and (has_begun[-1] or event == "failed pass")
    reference = Script(compression=compression)
    train(reference)
    torch.testing.assert_close(script.values(), reference.values(), rtol=0, atol=1e-5)


def test_the_order_of_launches_is_not_requested_too_late(cuda, monkeypatch):
    assert os.environ.pop(LAUNCH_ORDER) == "1"
    with monkeypatch.context() as patch:
        patch.setattr(dist, "is_initialized", lambda: True)
        torch_group.keep_launch_order()
    assert LAUNCH_ORDER not in os.environ


def test_the_mock_refuses_two_communicators_at_once(here, cuda, monkeypatch):
    monkeypatch.setenv(LAUNCH_ORDER, "0")
    first, second = connect(here), connect(here)
    work = first.allreduce([torch.ones(4, device="cuda")])
    with pytest.raises(AssertionError, match="two communicators at once"):
        cuda.launch(second)
    work.wait()
    second.allreduce([torch.ones(4, device="cuda")]).wait()
