"""Scripts that provoke races between the streams of a real GPU, and between autograd's threads."""

import threading
import time
from contextlib import nullcontext

import pytest
import torch
import torch.distributed as dist
from mean_scripts import pretend_nodes
from real_gpus import LATE_GOSSIP, ON_GPUS
from stream_scripts import ASYNC_OPERATIONS, Model, batch, first_tensor, held_threads, values, wrap
from torch import nn
from torch.utils.checkpoint import checkpoint

from hvd_gossip import torch as hvd
from hvd_gossip.ddp import Int4State, int4_hook
from hvd_gossip.mean_gradients.buckets import Buckets

pytestmark = ON_GPUS

# Side streams of the script


@pytest.mark.parametrize("name", ["allreduce", "allgather", "broadcast", "neighbor_allreduce", "neighbor_allgather"])
def test_an_async_result_lasts_until_its_stream_has_read_it(real_gpu, name):
    start = ASYNC_OPERATIONS[name]
    with real_gpu.on(real_gpu.new_stream()):
        ones = torch.ones(1 << 20, device=real_gpu.device)
        twos = ones * 2
        handle = start(ones)
        while not hvd.poll(handle):
            time.sleep(0.001)
        result = first_tensor(hvd.synchronize(handle))
        with held_threads() as release:
            handle = start(twos)
        real_gpu.delay(200)
        used = result + 0
        # The next result could now get the same memory.
        del result
        release()
        hvd.synchronize(handle)
        assert used.eq(1).all()


def test_a_forward_pass_finds_the_average_after_a_side_stream_has_used_it(real_gpu):
    model = Model(real_gpu.device, count=2)
    options = real_gpu.with_transport({"graph": "ring", "algorithm": "dpsgd", "overlap": model})
    optimizer = wrap(model, torch.optim.SGD(model.parameters(), 2000.0), **options)
    ema = torch.zeros_like(model.weights[0])
    seen = []
    model.register_forward_hook(lambda *_: seen.append(model.weights[0].detach().clone()))
    side = real_gpu.new_stream()
    are_averaged = []
    with real_gpu.late_second_streams(100):
        for step in range(5):
            optimizer.zero_grad()
            loss = model(batch(step, real_gpu.device))
            real_gpu.drain()
            are_averaged.append(torch.equal(seen.pop(), model.weights[0]))
            loss.backward()
            real_gpu.order(side, None)
            optimizer.step()
            real_gpu.order(None, side)
            with real_gpu.on(side), torch.no_grad():
                ema.lerp_(model.weights[0], 0.1)
    assert all(are_averaged)


@pytest.mark.parametrize("algorithm", ["auto", "allreduce"])
def test_a_bucket_waits_for_a_gradient_from_a_side_stream(real_gpu, monkeypatch, algorithm):
    weights = nn.ParameterList(torch.zeros(1024, device=real_gpu.device) for _ in range(2))
    options = real_gpu.with_transport({"algorithm": algorithm})
    optimizer = wrap(weights, torch.optim.SGD(weights.parameters(), 0.0), **options)
    side = real_gpu.new_stream()
    gather = Buckets.gather

    def gather_and_pause(buckets, bucket):
        # The side stream catches up before a fingerprint could show that the copy is stale.
        memory = gather(buckets, bucket)
        if side is not None:
            side.synchronize()
        return memory

    monkeypatch.setattr(Buckets, "gather", gather_and_pause)
    means = []
    for step in range(5):
        optimizer.zero_grad()
        factor = 10.0 * step + hvd.rank()
        loss = (weights[1] * factor).sum()
        real_gpu.order(None, side)
        with real_gpu.on(side):
            other = (weights[0] * factor).sum()
            other.register_hook(lambda _: real_gpu.delay(30))
        real_gpu.order(side, None)
        (loss + other).backward()
        optimizer.step()
        real_gpu.drain()
        del loss, other
        means.append(weights[0].grad.unique().tolist())
    assert means == [[10.0 * step + (hvd.size() - 1) / 2] for step in range(5)]


# Autograd's threads


def test_the_threads_of_two_devices_send_their_buckets_in_order(real_gpu, monkeypatch):
    on_gpu = nn.Parameter(torch.zeros(1 << 14, device=real_gpu.device))
    on_cpu = nn.Parameter(torch.zeros(1 << 14))
    has_begun = threading.Event()
    gather = Buckets.gather

    def gather_slowly(buckets, bucket):
        if bucket.members == [1]:
            has_begun.set()
            # On rank 0 only, the GPU's hook could overtake this one.
            time.sleep(0.1 * (hvd.rank() == 0))
        return gather(buckets, bucket)

    def arrive_late(_):
        # The first step does not overlap, so this wait times out there.
        has_begun.wait(0.3)
        time.sleep(0.05 * (hvd.rank() > 0))

    if not real_gpu.is_present:
        pretend_nodes(monkeypatch, range(hvd.size()))
    monkeypatch.setattr(Buckets, "gather", gather_slowly)
    on_gpu.register_hook(arrive_late)
    # Without a GPU, two passes stand for the threads of one. Gossip has the same hooks, but no pass waits.
    algorithm = "mean" if real_gpu.is_present else "gossip:delay=false"
    weights = nn.ParameterList([on_gpu, on_cpu])
    optimizer = wrap(
        weights, torch.optim.SGD(weights.parameters(), 0.0), transport="mpi", compression=None, algorithm=algorithm
    )
    means = []
    for _ in range(4):
        has_begun.clear()
        optimizer.zero_grad()
        first = (on_gpu * 1.0).sum()
        second = (on_cpu * 100.0).sum()
        if real_gpu.is_present:
            (first + second.to(real_gpu.device)).backward()
        else:
            thread = threading.Thread(target=first.backward)
            thread.start()
            second.backward()
            thread.join()
        optimizer.step()
        means.append([weight.grad.unique().tolist() for weight in weights])
    assert means == [[[1], [100]]] * 4


def train_and_check_mean(gpu, model, loss_of, tolerance):
    optimizer = wrap(model, torch.optim.SGD(model.parameters(), 0.1), transport=gpu.transport)
    for step in range(4):
        optimizer.zero_grad()
        own = torch.autograd.grad(loss_of(step, is_trained=False), list(model.parameters()))
        loss_of(step, is_trained=True).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1e5)
        optimizer.step()
    means = [hvd.allreduce(gradient) for gradient in own]
    torch.testing.assert_close([parameter.grad for parameter in model.parameters()], means, rtol=0, atol=tolerance)
    return optimizer


def test_reentrant_checkpoints_give_the_mean(real_gpu):
    torch.manual_seed(0)
    layers = nn.Sequential(*[nn.Linear(128, 128) for _ in range(4)]).to(real_gpu.device)

    def loss_of(step, is_trained):
        x = (batch(step, real_gpu.device) + torch.arange(128, device=real_gpu.device)).sin().requires_grad_()
        for layer in layers:
            x = checkpoint(layer, x, use_reentrant=True) if is_trained else layer(x)
        return x.square().sum()

    optimizer = train_and_check_mean(real_gpu, layers, loss_of, 1e-4)
    # If fused clipping counted versions in another way, each step would take another pass, wait and vote.
    assert not optimizer.gossip.engine.agreement._compares_always


def test_cudnn_gradients_that_share_a_storage_give_the_mean(real_gpu):
    torch.manual_seed(0)
    lstm = nn.LSTM(32, 32, 2).to(real_gpu.device)

    def loss_of(step, is_trained):
        return lstm(batch(step, real_gpu.device).expand(5, 2, 32).contiguous())[0].sum()

    train_and_check_mean(real_gpu, lstm, loss_of, 1e-3)


def test_sync_batch_norm_communicates_in_autograds_thread(real_gpu):
    norm = hvd.SyncBatchNorm(4).to(real_gpu.device)
    x = (torch.arange(24.0, device=real_gpu.device).view(6, 4) * (hvd.rank() + 1)).sin().requires_grad_()
    norm(x).pow(3).sum().backward()
    whole = hvd.allgather(x.detach()).requires_grad_()
    nn.BatchNorm1d(4).to(real_gpu.device)(whole).pow(3).sum().backward()
    assert torch.allclose(x.grad, whole.grad.split(6)[hvd.rank()], atol=1e-3)


# GradScaler

SCALED = {
    "mean": {},
    "gossip": {"algorithm": LATE_GOSSIP},
    "ring": {"graph": "ring"},
    "allreduce": {"algorithm": "allreduce"},
}


def train_with_overflows(gpu, options, fused):
    model = Model(gpu.device, count=2)
    optimizer = wrap(model, torch.optim.AdamW(model.parameters(), 1e-2, fused=fused), **options)
    scaler = torch.amp.GradScaler(gpu.device.type, init_scale=1024.0)
    for step in range(10):
        if step == 2 and options.get("algorithm") == LATE_GOSSIP:
            optimizer.gossip.feedback.skip_slow_start()
        optimizer.zero_grad()
        loss = model(batch(step, gpu.device))
        gpu.delay(3)
        overflows = hvd.rank() == 0 and step in (4, 7)
        scaler.scale(loss * (float("inf") if overflows else 1.0)).backward()
        if step % 2:
            scaler.unscale_(optimizer)
        scaler.step(optimizer)
        scaler.update()
    result = values(model), (scaler.get_scale(), float(optimizer.state[model.weights[0]]["step"]))
    gpu.restart()
    return result


@pytest.mark.parametrize("method", SCALED)
def test_a_fused_optimizer_skips_the_overflow_of_one_rank(real_gpu, method):
    found, scale_and_steps = train_with_overflows(real_gpu, real_gpu.with_transport(SCALED[method]), fused=True)
    expected, wanted = train_with_overflows(real_gpu, real_gpu.with_transport(SCALED[method], "mpi"), fused=False)
    assert (found - expected).abs().mean() < 1e-4
    assert scale_and_steps == wanted


# Late streams

DELAYED = {
    "int4": {"compression": "int4"},
    "gossip": {"algorithm": LATE_GOSSIP, "compression": "int4"},
    "ring": {"graph": "ring"},
    "overlap": {"graph": "ring", "overlap": True},
    "awc": {"graph": "ring", "algorithm": "dpsgd:order=awc", "overlap": True},
    "delay_by_one": {"algorithm": "delay_by_one", "overlap": True},
    "allreduce": {"algorithm": "allreduce"},
}


def poison(device):
    """Overwrite what the allocator takes for free on this stream."""
    return [torch.full((n,), float("nan"), device=device) for n in (128, 2800, 5008, 10_016, 20_032, 40_064) * 6]


def train_with_delays(gpu, build, has_delays):
    """Train on a stream of the script's own. That stream and those of the package take turns at being late."""

    def pause(milliseconds):
        if has_delays:
            gpu.delay(milliseconds)
            poison(gpu.device)
        else:
            gpu.drain()

    with gpu.on(gpu.new_stream()) if has_delays else nullcontext():
        model = Model(gpu.device)
        forward, optimizer, before_step = build(model, torch.optim.AdamW(model.parameters(), 1e-2, fused=True))
        for step in range(14):
            is_own_late = step % 4 < 2
            own_delay = 4 if is_own_late else 0
            with gpu.late_second_streams(8) if has_delays and not is_own_late else nullcontext():
                before_step(step)
                optimizer.zero_grad()
                pause(own_delay)
                loss = forward(batch(step, gpu.device))
                pause(own_delay)
                loss.backward()
                pause(own_delay)
                if step % 3 == 2:
                    nn.utils.clip_grad_norm_(model.parameters(), 0.01)
                optimizer.step()
                if step == 7:
                    optimizer.state_dict()
        return values(model)


@pytest.mark.parametrize("method", DELAYED)
def test_no_delay_of_a_stream_changes_a_bit(real_gpu, method):
    options = real_gpu.with_transport(DELAYED[method])

    def build(model, inner):
        optimizer = wrap(model, inner, **options | ({"overlap": model} if "overlap" in options else {}))

        def before_step(step):
            if step == 3 and method == "gossip":
                optimizer.gossip.feedback.skip_slow_start()

        return model, optimizer, before_step

    expected = train_with_delays(real_gpu, build, has_delays=False)
    real_gpu.restart()
    assert torch.equal(train_with_delays(real_gpu, build, has_delays=True), expected)


def test_no_delay_of_a_stream_changes_a_bit_of_the_hook(real_gpu, folder, monkeypatch):
    def build(model, optimizer):
        wrapped = nn.parallel.DistributedDataParallel(model, bucket_cap_mb=0.1)
        wrapped.register_comm_hook(Int4State(compression="int4"), int4_hook)
        return wrapped, optimizer, lambda step: None

    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    backend = "nccl" if real_gpu.transport == "nccl" else "gloo"
    dist.init_process_group(backend, f"file://{folder}/store", rank=hvd.rank(), world_size=hvd.size())
    try:
        expected = train_with_delays(real_gpu, build, has_delays=False)
        found = train_with_delays(real_gpu, build, has_delays=True)
        hvd.barrier()
    finally:
        dist.destroy_process_group()
    assert torch.equal(found, expected)
