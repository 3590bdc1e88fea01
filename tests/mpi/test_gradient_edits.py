"""After the last declared pass, the same factors or terms on all ranks are harmless, and other edits are refused."""

import threading

import pytest
import torch
from mean_scripts import Script, assert_trained_alike, pretend_nodes
from pretended_cuda import check_groups, pretended_cuda
from torch import nn
from torch.nn.utils import clip_grad_norm_, get_total_norm

from hvd_gossip import torch as hvd
from hvd_gossip.comm.runtime import world
from hvd_gossip.comm.transport.horovod import HorovodMean
from hvd_gossip.mean_gradients import buckets
from hvd_gossip.mean_gradients.rounds import Rounds

pytestmark = [
    pytest.mark.ranks(2, 4, reason="the ranks have to differ"),
    pytest.mark.filterwarnings("error::UserWarning"),
]
REMEDIES = r"To edit the mean, call optimizer.synchronize\(\) first. To edit each .* backward_passes_per_step above"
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


def assert_refused(script, step, before_step, match=f"The gradient of parameter 2 was edited.*{REMEDIES}"):
    before = script.values()
    with pytest.raises(ValueError, match=match):
        script.train([step], before_step)
    assert torch.equal(script.values(), before)


HARMLESS = {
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
}


@pytest.mark.sampled(3)
@pytest.mark.parametrize("name", HARMLESS)
def test_the_same_factors_or_terms_are_harmless(options, name):
    def edit(script, step):
        if step not in (1, 2, 3, 4):
            HARMLESS[name](script.model[2].weight)

    script, alone = Script(**options), Script(is_alone=True)
    script.train(range(8), edit)
    alone.train(range(8), edit)
    assert_trained_alike(script, alone, options["compression"])


HARMFUL = {
    "own norm": lambda p: p.grad.div_(p.grad.norm()),
    "factor on one rank": lambda p: hvd.rank() == 1 and p.grad.mul_(0.99),
    "replaced": lambda p: setattr(p, "grad", p.grad.sign()),
    "clamped": lambda p: p.grad.clamp_(-0.001, 0.001),
    "own mask": lambda p: p.grad.mul_(p.grad > 0),
    "own norm and a penalty": lambda p: p.grad.div_(p.grad.norm()).add_(p.detach(), alpha=0.1),
    "clamped with a penalty": lambda p: p.grad.clamp_(-0.001, 0.001).add_(p.detach(), alpha=0.1),
    "penalty on one rank": lambda p: hvd.rank() == 1 and p.grad.add_(p.detach(), alpha=0.1),
    "zeroed on one rank": lambda p: hvd.rank() == 1 and p.grad.zero_(),
    "removed on one rank": lambda p: hvd.rank() == 1 and setattr(p, "grad", None),
}


@pytest.mark.sampled(3)
@pytest.mark.parametrize("name", HARMFUL)
def test_any_other_edit_is_refused_before_the_model_changes(options, name):
    edit = from_step(0, HARMFUL[name])
    assert_refused(Script(**options), 0, edit)
    script = Script(**options)
    script.train(range(LATE))
    assert_refused(script, LATE, edit)


def test_a_write_through_data_is_refused(options):
    script = Script(**options)
    # Without overlap, gradients are read only in spot checks.
    step = LATE if script.optimizer.gossip.engine.agreement.reducer._gains_by_overlap and Rounds.can_overlap else 4
    script.train(range(step))
    assert_refused(script, step, from_step(0, lambda p: p.grad.data.div_(p.grad.norm())))


def test_a_clamp_is_refused_when_it_first_touches_a_single_entry(options):
    def clamp(script, step):
        gradient = script.model[2].weight.grad
        is_reached = step == LATE and hvd.rank() == 1
        limit = gradient.abs().flatten().topk(2).values[1] if is_reached else 1e9
        gradient.clamp_(-limit, limit)

    script = Script(**options)
    script.train(range(LATE), clamp)
    assert_refused(script, LATE, clamp)


@pytest.mark.parametrize("then", [clip_grad_norm_, lambda parameters, _: get_total_norm([p.grad for p in parameters])])
def test_an_edit_before_a_norm_is_refused_too(initialized, then):
    def edit(script, step):
        HARMFUL["own norm"](script.model[2].weight)
        then(script.model.parameters(), 0.5)

    assert_refused(Script(), 0, edit)


def test_both_remedies_work(initialized):
    def edit_mean(script, step):
        script.optimizer.synchronize()
        normalize(script, step)

    normalize = from_step(0, HARMFUL["own norm"])
    script, alone = Script(), Script(is_alone=True)
    script.train(range(3), edit_mean)
    alone.train(range(3), normalize)
    assert_trained_alike(script, alone, None)

    script, own = Script(backward_passes_per_step=2), Script(is_alone=True)
    own.ranks = script.ranks
    for each in (script, own):
        each.train([0], normalize)
    torch.testing.assert_close(script.values(), hvd.allreduce(own.values()))


def test_a_rank_that_has_joined_accepts_a_factor(options):
    def has_data(step, rank):
        return rank > 0 or step < 2

    script, alone = Script(**options), Script(is_alone=True)
    script.train([step for step in range(4) if has_data(step, hvd.rank())], from_step(0, HARMLESS["divided"]))
    hvd.join()
    for step in range(4):
        alone.optimizer.zero_grad()
        alone.loss(step, lambda rank, step=step: has_data(step, rank)).backward()
        HARMLESS["divided"](alone.model[2].weight)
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
        script.train([4], from_step(0, HARMFUL["clamped"])) if hvd.rank() else hvd.join()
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


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float32])
@pytest.mark.parametrize("size", [1, 2, 50])
def test_a_penalty_is_accepted_for_any_size_and_clipping_is_not(initialized, dtype, size):
    weights = nn.Parameter(torch.linspace(1, 2, size, dtype=dtype))
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD([weights], lr=0.01))
    torch.manual_seed(hvd.rank())
    for step in range(40):
        optimizer.zero_grad()
        weights.backward(torch.randn(size).to(dtype))
        weights.grad.add_(weights.detach(), alpha=10.0 ** -(step % 5))
        optimizer.step()
    optimizer.zero_grad()
    weights.backward(torch.linspace(1, 2, size, dtype=dtype) * (1 + hvd.rank()))
    weights.grad.mul_(0.5 / (2 + hvd.rank()))
    with pytest.raises(ValueError, match=REMEDIES):
        optimizer.step()


def test_sparse_gradients_may_be_scaled_and_made_dense(initialized):
    table = nn.Embedding(8, 2, sparse=True)
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD(table.parameters(), lr=1))
    for edit in (lambda gradient: gradient / 2, lambda gradient: gradient.to_dense() / 2):
        optimizer.zero_grad()
        table(torch.tensor(hvd.rank())).sum().backward()
        table.weight.grad = edit(table.weight.grad)
        optimizer.step()
        assert table.weight.grad.to_dense().sum() == pytest.approx(1)


def test_hooks_of_the_backward_pass_act_on_each_ranks_own_gradient(options):
    script, own = Script(**options), Script(**options, backward_passes_per_step=2)
    script.model[2].weight.register_post_accumulate_grad_hook(lambda p: HARMFUL["clamped"](p) is None or None)
    assert torch.equal(script.train(range(4)), own.train(range(4), from_step(0, HARMFUL["clamped"])))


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
    assert_refused(script, 2, clip, f"as if they were its own.*{REMEDIES}")
