"""Views of the buckets replace the gradients, and no script can notice that in any value."""

import contextlib

import pytest
import torch
from mean_scripts import sgd
from pretended_cuda import pretended_cuda
from torch import nn

from hvd_gossip import torch as hvd
from hvd_gossip.mean_gradients import buckets, reducer

pytestmark = pytest.mark.ranks(2, 4, reason="one rank sends nothing")
LENGTHS = [192, 48, 720, 64]


@pytest.fixture(params=["cpu", "cuda"])
def device(request, here, monkeypatch):
    monkeypatch.setattr(reducer, "BUCKET_PART", 1.0)
    monkeypatch.setattr(buckets, "MIN_VIEW_LENGTH", 0)
    with pretended_cuda(monkeypatch) if request.param == "cuda" else contextlib.nullcontext():
        hvd.init()
        if request.param == "cuda":
            torch.cuda.set_device(here.rank)
        yield request.param
        hvd.shutdown()


class Script:
    def __init__(self, device, **options):
        self.parameters = [nn.Parameter(torch.zeros(length, device=device)) for length in LENGTHS]
        self.optimizer = hvd.DistributedOptimizer(sgd(self.parameters), **options)

    def backward(self, step):
        """Run a pass whose exact mean is `mean_at(step)`."""
        sum((parameter * (step + hvd.rank())).sum() for parameter in self.parameters).backward()

    def step(self, step, set_to_none=True):
        self.optimizer.zero_grad(set_to_none)
        self.backward(step)
        self.optimizer.step()

    @property
    def has_views(self):
        return len({parameter.grad.untyped_storage().data_ptr() for parameter in self.parameters}) == 1


def mean_at(step):
    return step + (hvd.size() - 1) / 2


@pytest.mark.sampled(6)
@pytest.mark.parametrize("options", [{}, {"compression": "int4"}, {"compression": "int4", "op": hvd.Sum}], ids=str)
@pytest.mark.parametrize("part", [1.0, 0.5], ids=["one bucket", "a block is shared"])
def test_views_change_no_bit(device, options, part, monkeypatch):
    monkeypatch.setattr(reducer, "BUCKET_PART", part)
    monkeypatch.setattr(buckets, "MIN_BUCKET_LENGTH", 64)
    monkeypatch.setattr(buckets, "MIN_VIEWED_PART", 0)
    results = []
    for min_length in (0, 10**9):
        monkeypatch.setattr(buckets, "MIN_VIEW_LENGTH", min_length)
        script = Script(device, **options)
        for step in range(4):
            script.optimizer.zero_grad()
            noise = torch.randn(sum(LENGTHS), generator=torch.Generator().manual_seed(10 * step + hvd.rank()))
            pairs = zip(script.parameters, noise.to(device).split(LENGTHS), strict=True)
            sum((parameter * values).sum() for parameter, values in pairs).backward()
            script.optimizer.step()
        first, second = (parameter.grad.untyped_storage().data_ptr() for parameter in script.parameters[:2])
        assert (first == second) == (min_length == 0)
        results.append(torch.cat(script.parameters).cpu())
    assert torch.equal(*results)


@pytest.mark.sampled(4)
@pytest.mark.parametrize("keep", [lambda gradient: gradient, lambda gradient: gradient[:5]], ids=["tensor", "view"])
def test_a_kept_gradient_is_not_overwritten_and_only_the_first_keeps_a_bucket(device, keep):
    script = Script(device)
    kept = []
    for step in range(6):
        script.step(step)
        assert script.has_views == (step <= 2)
        if step >= 2:
            kept.append(keep(script.parameters[1].grad))
    assert [gradient.unique().tolist() for gradient in kept] == [[mean_at(step)] for step in range(2, 6)]


def test_gradients_that_are_zeroed_keep_their_memory(device):
    script = Script(device)
    addresses = set()
    for step in range(4):
        script.step(step, set_to_none=False)
        addresses.add(tuple(parameter.grad.data_ptr() for parameter in script.parameters))
        assert script.parameters[2].grad.unique().tolist() == [mean_at(step)]
    assert len(addresses) == 1


@pytest.mark.parametrize("hold", [lambda gradient: gradient, torch.Tensor.detach], ids=["tensor", "view"])
def test_an_own_gradient_that_the_script_holds_gets_the_mean(device, hold):
    script = Script(device)
    with script.optimizer.no_sync():
        script.backward(0)
    held = hold(script.parameters[0].grad)
    script.backward(1)
    assert held.unique().tolist() == [mean_at(0) + mean_at(1)]
    assert held.data_ptr() == script.parameters[0].grad.data_ptr()


def test_gradients_without_a_pass_keep_their_addresses(device):
    script = Script(device)
    for parameter in script.parameters:
        parameter.grad = torch.full_like(parameter, hvd.rank())
    addresses = [parameter.grad.data_ptr() for parameter in script.parameters]
    script.optimizer.step()
    assert [parameter.grad.data_ptr() for parameter in script.parameters] == addresses
    assert script.parameters[0].grad.unique().tolist() == [mean_at(0)]


def test_a_further_pass_adds_to_the_views(device):
    script = Script(device)
    script.step(0)
    script.optimizer.zero_grad()
    script.backward(1)
    assert script.has_views
    script.backward(2)
    script.optimizer.step()
    assert torch.cat([parameter.grad for parameter in script.parameters]).unique().tolist() == [mean_at(1) + mean_at(2)]


def test_each_view_is_an_ordinary_tensor(device):
    script = Script(device)
    script.step(0)
    first, second = (parameter.grad for parameter in script.parameters[:2])
    version = second._version
    first.detach_().zero_()
    assert second._version == version
    assert second.unique().tolist() == [mean_at(0)]
