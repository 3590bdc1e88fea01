"""CUDA graphs on a real GPU. A failed capture can spoil the process, so these tests come after those of streams."""

from contextlib import nullcontext

import pytest
import torch
from real_gpus import LATE_GOSSIP, ON_GPUS
from stream_scripts import Model, batch, held_threads, values, wrap

from hvd_gossip import torch as hvd

pytestmark = ON_GPUS

REPLAYED = {
    "mean": {},
    "ring": {"graph": "ring"},
    "allreduce": {"algorithm": "allreduce"},
    "gradient_tracking": {"graph": "ring", "algorithm": "gradient_tracking"},
    "gossip": {"algorithm": "gossip"},
}


@pytest.fixture(autouse=True)
def _side_stream(real_gpu):
    """PyTorch requires that the steps before a capture do not run on the default stream."""
    with real_gpu.on(real_gpu.new_stream()):
        yield


def train(gpu, options, captures):
    model = Model(gpu.device, count=2)
    optimizer = wrap(model, torch.optim.SGD(model.parameters(), 2000.0), **options)
    x = batch(0, gpu.device)

    def compute_eagerly():
        optimizer.zero_grad()
        model(x).backward()

    compute = compute_eagerly
    for step in range(7):
        if step == 2 and captures:
            optimizer.zero_grad()
            compute = gpu.capture(model, x)
        x.copy_(batch(step, gpu.device))
        compute()
        optimizer.step()
    result = values(model)
    gpu.restart()
    return result


@pytest.mark.parametrize("method", REPLAYED)
def test_replays_give_the_result_of_eager_steps(real_gpu, method):
    found = train(real_gpu, real_gpu.with_transport(REPLAYED[method]), captures=True)
    expected = train(real_gpu, real_gpu.with_transport(REPLAYED[method], "mpi"), captures=False)
    torch.testing.assert_close(found, expected, rtol=0, atol=1e-5)


def check_replay(model, x, replay):
    replay()
    expected = torch.autograd.grad(model(x), list(model.parameters()))
    torch.testing.assert_close([parameter.grad for parameter in model.parameters()], list(expected))


def test_an_async_operation_does_not_spoil_a_capture(real_gpu):
    model = Model(real_gpu.device, count=2)
    x = batch(0, real_gpu.device)
    torch.autograd.grad(model(x), list(model.parameters()))
    with held_threads() as release:
        handle = hvd.allreduce_async(torch.full((1 << 20,), 2.0 * hvd.rank(), device=real_gpu.device))
    replay = real_gpu.capture(model, x, meanwhile=release)
    assert hvd.synchronize(handle).eq(hvd.size() - 1).all()
    check_replay(model, x, replay)


@pytest.mark.parametrize("method", ["ring", "gossip"])
def test_a_background_average_does_not_spoil_a_capture(real_gpu, method):
    """On a ring, a thread averages Adam's squared gradients over MPI. For gossip, it takes the late mean."""
    options = {"graph": "ring"} if method == "ring" else {"algorithm": LATE_GOSSIP, "compression": "int4"}
    model = Model(real_gpu.device, count=2)
    optimizer = wrap(model, torch.optim.AdamW(model.parameters(), 1e-3), **real_gpu.with_transport(options))
    x = batch(0, real_gpu.device)
    for step in range(5):
        if step == 2 and method == "gossip":
            optimizer.gossip.feedback.skip_slow_start()
        optimizer.zero_grad()
        model(x).backward()
        with held_threads() if step == 4 else nullcontext() as release:
            optimizer.step()
    optimizer.zero_grad()
    replay = real_gpu.capture(model, x, meanwhile=release)
    check_replay(model, x, replay)
    optimizer.step()
    assert values(model).isfinite().all()
