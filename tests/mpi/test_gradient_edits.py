"""After the last declared pass, a script may edit the mean in any way, provided that all ranks do the same."""

import threading
from contextlib import nullcontext

import pytest
import torch
from mean_scripts import Script, assert_equal_on_all_ranks, assert_trained_alike, pretend_nodes
from pretended_cuda import check_groups, pretended_cuda
from torch import nn
from torch.nn.utils import clip_grad_norm_

from hvd_gossip import torch as hvd
from hvd_gossip.comm.runtime import world
from hvd_gossip.comm.transport.horovod import HorovodMean
from hvd_gossip.mean_gradients import agreement, buckets, edits
from hvd_gossip.mean_gradients.rounds import Rounds

pytestmark = [
    pytest.mark.ranks(2, 4, reason="the ranks have to differ"),
    pytest.mark.filterwarnings("error::UserWarning"),
]
REMEDIES = r"edited the mean gradient differently.*optimizer.no_sync\(\).*optimizer.synchronize\(\)"
LATE = 5
"""A step that is neither the first one nor a spot check."""


@pytest.fixture(params=["one node", "nodes", "int4", "gpu", "gpu without overlap"])
def options(request, here, monkeypatch):
    monkeypatch.setattr(buckets, "MIN_BUCKET_LENGTH", 64)
    if request.param == "nodes":
        pretend_nodes(monkeypatch, range(here.size))
    if "without overlap" in request.param:
        monkeypatch.setattr(Rounds, "can_overlap", False)
    if "gpu" not in request.param:
        hvd.init()
        yield {"compression": "int4" if request.param == "int4" else "none"}
        return
    with pretended_cuda(monkeypatch) as cuda:
        hvd.init()
        torch.cuda.set_device(here.rank)
        yield {"compression": "none", "device": "cuda"}
        check_groups(here, cuda)
        hvd.shutdown()


def from_step(first, edit):
    def before_step(script, step):
        if step >= first:
            edit(script.model[2].weight)

    return before_step


def assert_refused(script, step, before_step, match=REMEDIES):
    before = script.values()
    with pytest.raises(ValueError, match=match):
        script.train([step], before_step)
    assert torch.equal(script.values(), before)


SAME = {
    "divided": lambda p: p.grad.div_(3),
    "divided through data": lambda p: p.grad.data.div_(3),
    "replaced by a multiple": lambda p: setattr(p, "grad", p.grad * 0.7 / -3),
    "pruned": lambda p: p.grad.mul_(p.detach().abs() > 0.1).div_(3),
    "one row zeroed": lambda p: p.grad[0].zero_(),
    "zeroed": lambda p: p.grad.zero_(),
    "removed": lambda p: setattr(p, "grad", None),
    "L1 penalty": lambda p: p.grad.add_(1e-3 * p.detach().sign()),
    "scaled with a penalty": lambda p: p.grad.div_(3).add_(p.detach(), alpha=0.1),
    "pruned with a penalty": lambda p: p.grad.add_(p.detach(), alpha=0.1).mul_(p.detach().abs() > 0.1),
    "factor for each row": lambda p: p.grad.mul_(torch.linspace(0.1, 1, len(p), device=p.device)[:, None]),
    "other layout": lambda p: setattr(p, "grad", p.grad.t().contiguous().t()),
    "normalized": lambda p: p.grad.div_(p.grad.norm()),
    "centered": lambda p: p.grad.sub_(p.grad.mean(1, keepdim=True)),
    "replaced": lambda p: setattr(p, "grad", p.grad.tanh()),
    "clamped": lambda p: p.grad.clamp_(-0.001, 0.001),
    "clamped through data": lambda p: p.grad.data.clamp_(-0.001, 0.001),
}


@pytest.mark.sampled(29)
@pytest.mark.parametrize("name", SAME)
def test_the_same_edit_on_all_ranks_gives_the_result_of_one_process(options, name):
    def edit(script, step):
        if step not in (1, 2, 3, 4):
            SAME[name](script.model[2].weight)

    script, alone = Script(**options), Script(is_alone=True)
    script.train(range(8), edit)
    alone.train(range(8), edit)
    assert_trained_alike(script, alone, options["compression"])


UNEVEN = {
    "factor on one rank": lambda p: hvd.rank() == 1 and p.grad.mul_(0.9),
    "penalty on one rank": lambda p: hvd.rank() == 1 and p.grad.add_(p.detach(), alpha=0.1),
    "zeroed on one rank": lambda p: hvd.rank() == 1 and p.grad.zero_(),
    "removed on one rank": lambda p: hvd.rank() == 1 and setattr(p, "grad", None),
}


@pytest.mark.sampled(9)
@pytest.mark.parametrize("name", UNEVEN)
def test_an_edit_on_one_rank_is_refused_at_once(options, name):
    edit = from_step(0, UNEVEN[name])
    assert_refused(Script(**options), 0, edit)
    script = Script(**options)
    script.train(range(LATE))
    assert_refused(script, LATE, edit)


@pytest.mark.sampled(10, shift=2)
@pytest.mark.parametrize("through_data", [False, True])
def test_edits_that_only_values_tell_apart_are_refused_when_the_replicas_are_compared(options, through_data):
    def edit(parameter):
        (parameter.grad.data if through_data else parameter.grad).mul_(1 + hvd.rank())

    script = Script(**options)
    script.train(range(4))
    assert_refused(script, 4, from_step(0, edit))


def test_steps_between_these_checks_read_no_gradient(initialized, monkeypatch):
    script = Script()
    script.train(range(LATE))
    monkeypatch.delattr(agreement, "take_fingerprints")
    monkeypatch.delattr(edits, "take_fingerprints")
    assert_equal_on_all_ranks(script.train(range(LATE, 8), from_step(0, SAME["normalized"])))


@pytest.mark.parametrize("way", ["no_sync", "declared"])
def test_a_rank_edits_its_own_gradient_before_the_passes_are_complete(initialized, way):
    normalize = from_step(0, SAME["normalized"])
    script, own = Script(backward_passes_per_step=1 + (way == "declared")), Script(is_alone=True)
    own.ranks = script.ranks
    with script.optimizer.no_sync() if way == "no_sync" else nullcontext():
        script.train([0], normalize)
    own.train([0], normalize)
    torch.testing.assert_close(script.values(), hvd.allreduce(own.values()))


@pytest.mark.sampled(5)
def test_a_rank_that_has_joined_accepts_a_factor(options):
    def has_data(step, rank):
        return rank > 0 or step < 2

    script, alone = Script(**options), Script(is_alone=True)
    script.train([step for step in range(4) if has_data(step, hvd.rank())], from_step(0, SAME["divided"]))
    hvd.join()
    for step in range(4):
        alone.optimizer.zero_grad()
        alone.loss(step, lambda rank, step=step: has_data(step, rank)).backward()
        SAME["divided"](alone.model[2].weight)
        alone.optimizer.step()
    assert_trained_alike(script, alone, options["compression"])


@pytest.mark.ranks(4, reason="several ranks have to go on")
def test_a_rank_that_has_joined_shares_the_error(initialized):
    fail_beside_a_joined_rank()
    assert "hvd_gossip join" not in [thread.name for thread in threading.enumerate()]
    hvd.shutdown()


@pytest.mark.ranks(4, reason="several ranks have to go on")
def test_horovod_averages_again_once_a_failed_join_is_repeated(initialized):
    pytest.importorskip("horovod.torch", reason="Horovod is not installed")
    mean = HorovodMean(world.current())
    values = torch.full((3,), float(hvd.rank()))
    fail_beside_a_joined_rank()
    if hvd.rank() == 0:
        with pytest.raises(RuntimeError, match="Call it again on all ranks"):
            mean.mean_(values, 0)
    hvd.shutdown()
    hvd.init()
    mean = HorovodMean(world.current())
    hvd.join()
    mean.mean_(values, 0)
    assert values.tolist() == [1.5] * 3
    hvd.shutdown()


def fail_beside_a_joined_rank():
    script = Script()
    before = script.train(range(4))
    with pytest.raises(ValueError, match=REMEDIES):
        script.train([4], from_step(0, UNEVEN["factor on one rank"])) if hvd.rank() else hvd.join()
    assert torch.equal(script.values(), before)


@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16, torch.float64, torch.complex64])
def test_rounding_underflow_and_overflow_are_no_edits(initialized, dtype):
    weights = nn.Parameter(torch.zeros(2, 4, 2, 2, dtype=dtype).to(memory_format=torch.channels_last))
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD([weights], lr=1))
    gradient = torch.logspace(-7, 3, 32).roll(7 * hvd.rank()).view_as(weights).to(dtype)
    optimizer.gossip.warns_of_nan = False
    for scale in (1, 1e308):
        optimizer.zero_grad()
        weights.backward(gradient * scale)
        weights.grad.div_(1000).mul_(0.3)
        expected = hvd.allreduce(weights.grad)
        optimizer.step()
        if scale == 1:
            torch.testing.assert_close(-weights.detach(), expected)


def test_sparse_gradients_may_be_scaled_and_made_dense(initialized):
    table = nn.Embedding(8, 2, sparse=True)
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD(table.parameters(), lr=1))
    for edit in (lambda gradient: gradient / 2, lambda gradient: gradient.to_dense() / 2):
        optimizer.zero_grad()
        table(torch.tensor(hvd.rank())).sum().backward()
        table.weight.grad = edit(table.weight.grad)
        optimizer.step()
        assert table.weight.grad.to_dense().sum() == pytest.approx(1)


@pytest.mark.sampled(10, shift=6)
@pytest.mark.parametrize("name", ["clamped", "clamped through data"])
def test_hooks_of_the_backward_pass_act_on_each_ranks_own_gradient(options, name):
    script, own = Script(**options), Script(**options, backward_passes_per_step=2)
    script.model[2].weight.register_post_accumulate_grad_hook(lambda p: SAME[name](p) is None or None)
    assert torch.equal(script.train(range(4)), own.train(range(4), from_step(0, SAME[name])))


@pytest.mark.parametrize("averager", ["script", "optimizer"])
def test_gradients_may_have_been_averaged_already(initialized, averager):
    def average(script, step):
        if averager == "optimizer":
            earlier.step()
        else:
            hvd.allreduce_(script.model[2].weight.grad)

    script, alone = Script(is_alone=True), Script(is_alone=True)
    script.ranks = [hvd.rank()]
    earlier = hvd.DistributedOptimizer(torch.optim.SGD(script.model[2].parameters(), lr=0))
    script.optimizer = hvd.DistributedOptimizer(script.optimizer)
    script.train(range(3), average)
    alone.train(range(3))
    assert_trained_alike(script, alone, None)


def test_means_that_differ_are_refused_unless_by_rounding(initialized):
    def clip(script, step):
        clip_grad_norm_(script.model.parameters(), 0.5)
        script.model[2].weight.grad.mul_(1 + hvd.rank() * (1e-6 if step < 2 else 0.1))

    script = Script()
    script.train(range(2), clip)
    assert_refused(script, 2, clip)
