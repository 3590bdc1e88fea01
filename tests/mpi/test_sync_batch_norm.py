"""SyncBatchNorm is torch's BatchNorm on the batches of all ranks together."""

from __future__ import annotations

import pytest
import torch
from torch import nn

from hvd_gossip import torch as hvd

SHAPES = {"vectors": (), "series": (5,), "images": (3, 4)}


def batches(here, sizes, rest, dtype=torch.float64):
    """The batches of all ranks, each with another mean."""
    generator = torch.Generator().manual_seed(0)
    return [torch.randn(size, 3, *rest, generator=generator, dtype=dtype) + rank for rank, size in enumerate(sizes)]


def reference(parts, layer, weights):
    """Torch's layer on the concatenated batch: outputs, and gradients of the inputs."""
    inputs = torch.cat(parts).requires_grad_()
    outputs = layer(inputs)
    (outputs * weights).sum().backward()
    sizes = [len(part) for part in parts]
    return outputs.detach().split(sizes), inputs.grad.split(sizes)


@pytest.mark.parametrize("momentum", [0.1, None])
@pytest.mark.parametrize("equal", [True, False])
@pytest.mark.parametrize("rest", SHAPES.values(), ids=SHAPES)
def test_statistics_and_gradients_are_those_of_the_concatenated_batch(here, rest, equal, momentum):
    sizes = [4 if equal else 2 + 3 * rank for rank in range(here.size)]
    ours, theirs = (
        kind(3, momentum=momentum).double()
        for kind in (hvd.SyncBatchNorm, {0: nn.BatchNorm1d, 1: nn.BatchNorm1d, 2: nn.BatchNorm2d}[len(rest)])
    )
    for layer in (ours, theirs):
        nn.init.constant_(layer.weight, 1.5)
    for _ in range(2):
        parts = batches(here, sizes, rest)
        weights = torch.randn(sum(sizes), 3, *rest, generator=torch.Generator().manual_seed(1), dtype=torch.float64)
        outputs, gradients = reference(parts, theirs, weights)
        own = parts[here.rank].clone().requires_grad_()
        result = ours(own)
        (result * weights.split(sizes)[here.rank]).sum().backward()
        torch.testing.assert_close(result.detach(), outputs[here.rank])
        torch.testing.assert_close(own.grad, gradients[here.rank])
    for name in ("running_mean", "running_var", "num_batches_tracked"):
        torch.testing.assert_close(getattr(ours, name), getattr(theirs, name))
    for a, b in zip(ours.parameters(), theirs.parameters(), strict=True):
        torch.testing.assert_close(hvd.allreduce(a.grad, op=hvd.Sum), b.grad)


def test_a_rank_without_samples_takes_part(here):
    sizes = [0 if rank and rank == here.size - 1 else 3 for rank in range(here.size)]
    parts = batches(here, sizes, ())
    outputs, _ = reference(parts, nn.BatchNorm1d(3).double(), 1)
    own = parts[here.rank].clone().requires_grad_()
    result = hvd.SyncBatchNorm(3).double()(own)
    result.sum().backward()
    torch.testing.assert_close(result.detach(), outputs[here.rank])
    assert own.grad.shape == own.shape


def test_a_large_mean_costs_the_gradients_no_digits(here):
    """The values are symmetric about their mean, so that the gradient of the weight is zero."""
    values = 1000 + torch.arange(4.0 * here.size)
    layer = hvd.SyncBatchNorm(1)
    layer(values.view(here.size, 4, 1)[here.rank]).sum().backward()
    if here.size > 1:
        torch.testing.assert_close(hvd.allreduce(layer.weight.grad, op=hvd.Sum), torch.zeros(1), rtol=0, atol=2e-6)


@pytest.mark.parametrize("options", [{"affine": False}, {"track_running_stats": False}])
def test_options_are_those_of_torch(here, options):
    parts = batches(here, [4] * here.size, ())
    outputs, _ = reference(parts, nn.BatchNorm1d(3, **options).double(), 1)
    layer = hvd.SyncBatchNorm(3, **options).double()
    torch.testing.assert_close(layer(parts[here.rank]).detach(), outputs[here.rank])


@pytest.mark.parametrize("is_converted", [False, True])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16])
def test_short_floats_keep_their_dtype(here, dtype, is_converted):
    parts = batches(here, [8] * here.size, (2,), dtype)
    outputs, _ = reference([part.float() for part in parts], nn.BatchNorm1d(3), 1)
    own = parts[here.rank].clone().requires_grad_()
    layer = hvd.SyncBatchNorm(3, dtype=dtype if is_converted else None)
    result = layer(own)
    result.sum().backward()
    assert layer.bias.grad.tolist() == [16] * 3
    assert layer.eval()(own).dtype == dtype
    assert (result.dtype, own.grad.dtype) == (dtype, dtype)
    torch.testing.assert_close(result.detach().float(), outputs[here.rank], atol=0.02, rtol=0.02)


def test_evaluation_needs_no_other_rank(here):
    layer = hvd.SyncBatchNorm(3).eval()
    for _ in range(here.rank):
        assert torch.equal(layer(torch.ones(1, 3)), nn.BatchNorm1d(3).eval()(torch.ones(1, 3)))


def test_recalibration_takes_ranks_with_different_numbers_of_batches(here):
    layer = nn.Sequential(hvd.SyncBatchNorm(3))
    parts = [torch.full((4, 3), float(rank)) + torch.arange(4.0).view(4, 1) for rank in range(here.size)]
    hvd.merge(layer, parts[: here.rank + 1])
    assert len({tuple(value) for value in here.comm.allgather(layer[0].running_mean.tolist())}) == 1


def test_ranks_that_differ_are_told(here):
    if here.size == 1:
        pytest.skip("one rank agrees with itself")
    width = 3 + (here.rank == 1)
    with pytest.raises(
        ValueError, match="ranks called different operations: rank 0 called SyncBatchNorm of 3 channels"
    ):
        hvd.SyncBatchNorm(width)(torch.ones(2, width))


@pytest.mark.filterwarnings("ignore:The .grad attribute")  # torch looks at what a compiled function returns
def test_a_compiled_model_gives_the_same(here):
    plain, compiled = (nn.Sequential(nn.Linear(3, 3), hvd.SyncBatchNorm(3)) for _ in "ab")
    compiled.load_state_dict(plain.state_dict())
    inputs = torch.randn(4, 3, generator=torch.Generator().manual_seed(here.rank))
    torch.testing.assert_close(torch.compile(compiled, backend="eager")(inputs), plain(inputs))
