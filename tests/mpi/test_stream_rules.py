"""Side streams, autograd's threads and CUDA graphs on the pretended GPUs. `test_streams.py` needs a real one."""

import threading
import time
from contextlib import nullcontext

import pytest
import torch
from mean_scripts import pretend_nodes
from pretended_cuda import pretended_cuda, streams_of
from pretended_gpu import Stream, Streams, strict_groups
from stream_scripts import ASYNC_OPERATIONS, Model, batch, first_tensor, held_threads, values, wrap
from torch import nn

from hvd_gossip import torch as hvd
from hvd_gossip.comm.mixers import allreduce
from hvd_gossip.comm.transport import staging, transfer_watch
from hvd_gossip.mean_gradients.buckets import Buckets
from hvd_gossip.utils import accelerator

pytestmark = pytest.mark.ranks(2, 4, reason="one rank sends nothing")

BASELINE = {"algorithm": "allreduce", "allreduce_backend": "mpi"}
TRACKING = {"algorithm": "gradient_tracking", "graph": "ring", "transport": "mpi"}
REPLAYED = {
    "mean": {"transport": "mpi"},
    "4 bits": {"transport": "mpi", "compression": "int4"},
    "allreduce": BASELINE,
    "gradient_tracking": TRACKING,
    "push_diging": TRACKING | {"algorithm": "push_diging"},
    "gossip": {"algorithm": "gossip", "transport": "mpi"},
    "ring": {"graph": "ring", "transport": "mpi"},
}


@pytest.fixture
def cuda(here, monkeypatch):
    monkeypatch.setattr(staging, "cuda_aware", lambda: False)
    monkeypatch.setattr(allreduce, "horovod_sums_on_gpus", lambda: False)
    with pretended_cuda(monkeypatch) as cuda:
        hvd.init()
        yield cuda
        hvd.shutdown()


@pytest.fixture
def gpu(here, monkeypatch):
    monkeypatch.setenv("HVD_GOSSIP_SHARED_MEMORY", "0")
    streams = Streams(monkeypatch)
    with strict_groups(here, monkeypatch, streams):
        hvd.init()
        yield streams


# CUDA graphs


def capture(cuda, loss_of, parameters):
    """Capture a backward pass, and return its replay, which writes the captured gradients and runs no hook."""
    with cuda.capturing():
        loss_of().backward()
    used = [parameter for parameter in parameters if parameter.grad is not None]
    captured = [parameter.grad for parameter in used]

    def replay():
        for target, gradient in zip(captured, torch.autograd.grad(loss_of(), used), strict=True):
            target.copy_(gradient)

    return replay


def train_with_replays(cuda, options, captures, has_unused):
    model = Model("cuda", count=2, length=256)
    count = 1 if has_unused and hvd.rank() else 2
    x = batch(0, "cuda")
    optimizer = wrap(model, torch.optim.SGD(model.parameters(), 20.0), **options)
    replay = capture(cuda, lambda: model(x, count), list(model.parameters())) if captures else None
    for step in range(4):
        x.copy_(batch(step, "cuda"))
        if replay:
            replay()
        else:
            optimizer.zero_grad()
            model(x, count).backward()
        optimizer.step()
    result = values(model)
    hvd.shutdown()
    hvd.init()
    return result


@pytest.mark.sampled(8)
@pytest.mark.parametrize("method", REPLAYED)
@pytest.mark.parametrize("has_unused", [False, True], ids=["all used", "one rank uses more"])
def test_replays_give_the_result_of_eager_steps(cuda, method, has_unused):
    found = train_with_replays(cuda, REPLAYED[method], True, has_unused=has_unused)
    assert torch.equal(found, train_with_replays(cuda, REPLAYED[method], False, has_unused=has_unused))


@pytest.mark.parametrize("method", ["allreduce", "gradient_tracking"])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
def test_a_step_writes_the_gradients_in_place(cuda, method, dtype):
    model = Model("cuda", count=2, length=256).to(dtype)
    optimizer = wrap(model, torch.optim.SGD(model.parameters(), 0.0), **REPLAYED[method])
    for weight in model.weights:
        weight.grad = torch.ones_like(weight)
    gradients = [weight.grad for weight in model.weights]
    optimizer.step()
    assert all(weight.grad is gradient for weight, gradient in zip(model.weights, gradients, strict=True))


@pytest.mark.parametrize("method", ["mean", "allreduce"])
def test_a_captured_sparse_gradient_is_given_back(here, cuda, method):
    layer = nn.Embedding(8, 2, sparse=True, _weight=torch.zeros(8, 2)).to("cuda")
    optimizer = wrap(layer, torch.optim.SGD(layer.parameters(), 1.0), **REPLAYED[method])
    rows = torch.tensor([here.rank], device="cuda")
    with cuda.capturing():
        layer(rows).sum().backward()
    captured = layer.weight.grad._values()
    for step in (1, 2, 3):
        captured.fill_(step * here.size)
        optimizer.step()
    assert layer.weight[: here.size].eq(-6).all()


def test_the_mock_finds_a_wait_of_another_thread_during_a_capture(cuda):
    thread = threading.Thread(target=lambda: torch.cuda.current_stream().synchronize())
    with pytest.raises(AssertionError, match="spoiled by a wait"), cuda.capturing():
        thread.start()
        thread.join()


@pytest.mark.sampled(4)
@pytest.mark.parametrize("transport", ["mpi", "nccl"])
@pytest.mark.parametrize("algorithm", ["gossip:delay=true,tolerance=1e9", "auto"])
def test_a_background_average_does_not_spoil_a_capture(cuda, algorithm, transport):
    torch.cuda.set_device(hvd.rank())
    model = Model("cuda", count=2, length=256)
    options = {"graph": "ring"} if algorithm == "auto" else {"compression": "int4"}
    optimizer = wrap(model, torch.optim.AdamW(model.parameters()), algorithm=algorithm, transport=transport, **options)
    for step in range(5):
        if step == 2 and algorithm != "auto":
            optimizer.gossip.feedback.skip_slow_start()
        optimizer.zero_grad()
        model(batch(step, "cuda")).backward()
        with held_threads() if step == 4 else nullcontext() as release:
            optimizer.step()
    with cuda.capturing():
        count = release()
    # NCCL averages the squared gradients of a ring without a thread.
    assert count or (algorithm, transport) == ("auto", "nccl")


@pytest.mark.parametrize("name", ASYNC_OPERATIONS)
def test_an_async_operation_does_not_spoil_a_capture(cuda, name):
    x = torch.ones(4 * hvd.size(), device="cuda")
    with held_threads() as release:
        handle = ASYNC_OPERATIONS[name](x)
    with cuda.capturing():
        assert release()
    assert first_tensor(hvd.synchronize(handle)).eq(1).all()


def test_watching_transfers_does_not_spoil_a_capture(cuda):
    [mark] = accelerator.marks([torch.ones(1, device="cuda")])
    with cuda.capturing():
        assert transfer_watch.is_reached(mark)


# Side streams


@pytest.mark.parametrize("name", ASYNC_OPERATIONS)
def test_the_allocator_keeps_an_async_result_for_the_stream_that_takes_it(cuda, name):
    handle = ASYNC_OPERATIONS[name](torch.ones(4 * hvd.size(), device="cuda"))
    while not hvd.poll(handle):
        time.sleep(0.001)
    stream = torch.cuda.Stream(None, priority=0)
    with torch.cuda.stream(stream):
        result = hvd.synchronize(handle)
    assert stream in streams_of(first_tensor(result))


@pytest.mark.parametrize("reader", ["step", "third"])
def test_all_streams_find_the_average_after_a_side_stream_has_used_it(gpu, reader):
    model = Model("cpu", count=2, length=256)
    inner = torch.optim.SGD(model.parameters(), 20.0)
    optimizer = wrap(model, inner, graph="ring", algorithm="dpsgd", overlap=model, transport="nccl")
    seen = torch.zeros(256)
    with gpu.late(False, True):
        for step in range(3):
            optimizer.zero_grad()
            model(batch(step, "cpu")).backward()
            optimizer.step()
            with gpu.stream(Stream(is_late=True)):
                model.weights[0].detach()
            with gpu.stream(Stream()) if reader == "third" else nullcontext():
                seen.copy_(model.weights[0].detach())
            gpu.synchronize()
            assert torch.equal(seen, model.weights[0])


def test_a_bucket_waits_for_all_streams_that_write_its_gradients(here, gpu, monkeypatch):
    weights = nn.ParameterList(torch.zeros(64) for _ in range(2))
    # These tensors say that they are on the CPU, where buckets overlap only between nodes.
    pretend_nodes(monkeypatch, range(here.size))
    optimizer = wrap(weights, torch.optim.SGD(weights.parameters(), 0.0), transport="nccl", compression=None)
    side = Stream(is_late=True)
    gather = Buckets.gather

    def gather_and_pause(buckets, bucket):
        # The side stream catches up before a fingerprint could show that the copy is stale.
        memory = gather(buckets, bucket)
        side.synchronize()
        return memory

    monkeypatch.setattr(Buckets, "gather", gather_and_pause)
    with gpu.late(False, False):
        gpu.accumulate_on(side, weights[1])
        for step in range(1, 4):
            optimizer.zero_grad()
            sum((weight * (step + here.rank)).sum() for weight in weights).backward()
            optimizer.step()
            assert weights[1].grad.tolist() == [step + (here.size - 1) / 2] * 64


# Autograd's threads


def test_hooks_in_two_threads_send_their_buckets_in_order(here, initialized, monkeypatch):
    weights = nn.ParameterList(torch.zeros(1 << 14) for _ in range(2))
    pretend_nodes(monkeypatch, range(here.size))
    # Two passes stand for the threads of one. Allreduce shares the mean's hooks, and its passes end without a meeting.
    optimizer = wrap(
        weights, torch.optim.SGD(weights.parameters(), 0.0), algorithm="allreduce", allreduce_backend="mpi"
    )
    gather = Buckets.gather
    threads = []

    def gather_while_another_hook_runs(buckets, bucket):
        if threads and here.rank == 0 and bucket.members == [1]:
            threads[0].start()
            # This wait has to time out, because the other hook must not overtake this one.
            threads[0].join(0.2)
        return gather(buckets, bucket)

    for step in range(3):
        optimizer.zero_grad()
        first = weights[0].sum()
        second = (100 * weights[1]).sum()
        if step == 2:
            threads.append(threading.Thread(target=first.backward))
            monkeypatch.setattr(Buckets, "gather", gather_while_another_hook_runs)
        second.backward()
        if threads and here.rank == 0:
            threads.pop().join()
        else:
            first.backward()
        optimizer.step()
    assert [weight.grad.unique().tolist() for weight in weights] == [[1], [100]]
