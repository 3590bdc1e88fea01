"""Norms and clipping are local until the declared passes are complete, and reading a norm changes no bit."""

import math
from functools import partial

import pytest
import torch
from mean_scripts import Script, assert_trained_alike, batch, loss_of
from torch.nn.utils import clip_grad_norm_, clip_grad_value_, clip_grads_with_norm_, get_total_norm

from hvd_gossip import torch as hvd
from hvd_gossip.mean_gradients import buckets

pytestmark = pytest.mark.usefixtures("initialized")
several_ranks = pytest.mark.ranks(2, 4, reason="the ranks have to differ")
STEPS = range(4)
PASSES = 3


@pytest.fixture(autouse=True)
def _small_buckets(monkeypatch):
    monkeypatch.setattr(buckets, "MIN_BUCKET_LENGTH", 64)


def gradients(script):
    return [parameter.grad for parameter in script.model.parameters()]


def total_norm(script):
    return get_total_norm(gradients(script))


def clip(script, limit=0.5):
    return clip_grad_norm_(script.model.parameters(), limit)


def clip_with_norm(script):
    clip_grads_with_norm_(script.model.parameters(), 0.5, total_norm(script))


def nothing(script):
    pass


def accumulate(script, after_pass=nothing, before_step=nothing, passes=PASSES, steps=STEPS):
    for step in steps:
        script.optimizer.zero_grad()
        for number in range(passes):
            (script.loss(10 * step + number) / 8).backward()
            after_pass(script)
        before_step(script)
        script.optimizer.step()
    return script.values()


READS = {
    "get_total_norm": total_norm,
    "infinite limit": lambda script: clip(script, math.inf),
    "rank 0": lambda script: hvd.rank() == 0 and total_norm(script),
    "by layer": lambda script: [get_total_norm(gradient) for gradient in gradients(script)],
}
ENDS = {"step": nothing, "clip": clip, "synchronize": lambda script: (script.optimizer.synchronize(), clip(script))}


@pytest.mark.sampled(10, shift=2)
@pytest.mark.parametrize("read", READS)
@pytest.mark.parametrize("end", ENDS)
@pytest.mark.parametrize("declared", [1, 2, PASSES])
@pytest.mark.parametrize("op", ["Average", "Sum"])
@pytest.mark.parametrize("compression", ["auto", "int4"])
def test_reading_a_norm_changes_no_bit(read, end, declared, op, compression):
    options = {"backward_passes_per_step": declared, "op": getattr(hvd, op), "compression": compression}
    expected = accumulate(Script(**options), nothing, ENDS[end])
    assert torch.equal(accumulate(Script(**options), READS[read], ENDS[end]), expected)


@pytest.mark.sampled(6)
@several_ranks
@pytest.mark.parametrize("event", ["join", "discard", "discard by model", "freezing", "scaler", "autograd.grad"])
def test_reading_a_norm_changes_no_bit_in_an_irregular_step(event):
    def train(read):
        script = Script(compression="int4", op=hvd.Sum)
        scaler = torch.amp.GradScaler("cpu", enabled=event == "scaler")
        for step in STEPS[: 2 if event == "join" and hvd.rank() == 0 else None]:
            script.optimizer.zero_grad()
            script.model[0].requires_grad_(event != "freezing" or step != 2)
            for number in range(2):
                scaler.scale(script.loss(10 * step + number) / 8).backward()
                read(script)
            if event.startswith("discard") and step == 2:
                (script.optimizer if event == "discard" else script.model).zero_grad()
            if event == "autograd.grad":
                torch.autograd.grad(script.loss(99), list(script.model.parameters()))
            scaler.step(script.optimizer)
            scaler.update()
        hvd.join()
        return script.values()

    assert torch.equal(train(READS["infinite limit"]), train(nothing))


def test_passes_still_count_when_a_read_finds_other_parameters():
    def train(read):
        script = Script(backward_passes_per_step=2)
        accumulate(script, steps=[0])
        script.model[0].requires_grad_(False)
        return accumulate(script, read, clip, steps=[1])

    assert torch.equal(train(READS["infinite limit"]), train(nothing))


def test_gossip_may_discard_gradients_after_reading_their_norm():
    script, plain = (Script(kind=torch.optim.Rprop, algorithm="gossip") for _ in range(2))
    script.train([0])
    script.loss(99).backward()
    total_norm(script)
    assert torch.equal(script.train([1]), plain.train([0, 1]))


def test_a_sum_that_was_clipped_is_not_summed_again(recwarn):
    expected = accumulate(Script(op=hvd.Sum))
    torch.testing.assert_close(accumulate(Script(op=hvd.Sum), lambda script: clip(script, 1e9)), expected)


@pytest.mark.parametrize(
    "function", [total_norm, clip, lambda script: clip_grad_value_(script.model.parameters(), 0.1)], ids=range(3)
)
def test_nothing_is_sent_until_the_last_declared_pass(function):
    script, own = Script(backward_passes_per_step=PASSES), Script(is_alone=True)
    own.ranks = script.ranks
    for number in range(PASSES - 1):
        for each in (script, own):
            each.loss(number).backward()
        if hvd.rank() == 0:
            assert function(script) == function(own)
        hvd.barrier()
    assert script.optimizer.gossip.traffic.bytes == 0
    for each in (script, own):
        each.loss(PASSES).backward()
    torch.testing.assert_close(total_norm(script), get_total_norm(hvd.grouped_allreduce(gradients(own))))


def test_passes_count_even_if_they_reach_different_parameters():
    parameters = [torch.nn.Parameter(torch.zeros(1)) for _ in range(2)]
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD(parameters), backward_passes_per_step=2)
    for parameter in parameters:
        (hvd.rank() * parameter).backward()
    assert clip_grad_norm_(parameters, 9).item() == pytest.approx((hvd.size() - 1) / 2**0.5)
    optimizer.step()


def clip_per_sample(script, function, reset):
    for step in STEPS:
        samples = torch.cat([batch(step, rank)[:PASSES] for rank in script.ranks])
        totals = [torch.zeros_like(parameter) for parameter in script.model.parameters()]
        for sample in samples:
            (script.optimizer if reset == "optimizer" else script.model).zero_grad(set_to_none=reset != "in place")
            loss_of(script.model, sample[None]).backward()
            function(script)
            torch._foreach_add_(totals, gradients(script), alpha=1 / len(samples))
        torch._foreach_copy_(gradients(script), totals)
        script.optimizer.step()


@pytest.mark.sampled(6)
@pytest.mark.parametrize("function", [clip, clip_with_norm])
@pytest.mark.parametrize("reset", ["optimizer", "model", "in place"])
def test_clipping_per_sample_is_right_or_refused(function, reset):
    alone = Script(is_alone=True)
    clip_per_sample(alone, function, reset)
    script = Script()
    with script.optimizer.no_sync():
        clip_per_sample(script, function, reset)
    assert_trained_alike(script, alone, None)
    for declared in (1, PASSES, PASSES + 1):
        script = Script(backward_passes_per_step=declared)
        # Gradients that the model sets to zero in place do not begin a new group of passes.
        if hvd.size() == 1 or declared > (PASSES if reset == "in place" else 1):
            clip_per_sample(script, function, reset)
            assert_trained_alike(script, alone, None)
        else:
            with pytest.raises(ValueError, match=r"To clip each sample.*no_sync\(\)"):
                clip_per_sample(script, function, reset)
            assert torch.equal(script.values(), Script(is_alone=True).values())


@several_ranks
@pytest.mark.parametrize("function", [clip, clip_with_norm])
def test_a_short_first_group_is_refused_once_a_full_one_has_followed(function):
    script = Script(backward_passes_per_step=PASSES)
    accumulate(script, before_step=function, passes=2, steps=[0])
    with pytest.raises(ValueError, match="fewer backward passes"):
        accumulate(script, before_step=function, steps=[1])


def clip_values(script):
    clip_grad_value_(script.model.parameters(), 0.01)


def clip_each_tensor(script):
    for parameter in script.model.parameters():
        clip_grad_norm_(parameter, 0.02)


def clip_and_halve(script):
    clip(script, 0.02)
    torch._foreach_mul_(gradients(script), 0.5)


@pytest.mark.parametrize("function", [partial(clip, limit=0.02), clip_values, clip_each_tensor])
def test_a_short_last_group_clips_the_mean(function):
    script, alone = Script(backward_passes_per_step=PASSES), Script(is_alone=True)
    for each in (script, alone):
        for step, passes in enumerate([PASSES, 2, 1, PASSES, 2]):
            accumulate(each, READS["infinite limit"], function, passes, [step])
    assert_trained_alike(script, alone, None)


@several_ranks
@pytest.mark.parametrize("compression", ["auto", "int4"])
def test_a_rank_with_a_short_group_clips_the_mean_with_the_others(compression):
    script, twin = (Script(backward_passes_per_step=PASSES, compression=compression) for _ in range(2))
    for each, end in ((script, clip), (twin, ENDS["synchronize"])):
        accumulate(each, before_step=clip, steps=[0])
        accumulate(each, before_step=end, passes=PASSES - (hvd.rank() == 1), steps=[1, 2])
    assert torch.equal(script.values(), twin.values())


@several_ranks
@pytest.mark.parametrize("function", [clip_and_halve, clip_with_norm])
def test_a_short_last_group_with_other_edits_needs_synchronize(function):
    script, alone = Script(backward_passes_per_step=PASSES), Script(is_alone=True)
    for each, end in ((script, ENDS["synchronize"]), (alone, clip)):
        accumulate(each, READS["infinite limit"], function)
        accumulate(each, before_step=end, passes=2, steps=[5])
        accumulate(each, READS["infinite limit"], passes=2, steps=[6])
    assert_trained_alike(script, alone, None)
    with pytest.raises(ValueError, match=r"fewer backward passes.*optimizer.synchronize\(\)"):
        accumulate(script, before_step=function, passes=2, steps=[7])
    assert_trained_alike(script, alone, None)


@several_ranks
@pytest.mark.parametrize("function", [clip, clip_with_norm])
def test_ranks_with_different_numbers_of_passes_are_named_at_once(function):
    script = Script(backward_passes_per_step=PASSES)
    passes = PASSES - (hvd.rank() == 1)
    text = r"rank 1 ran 2 and clipped the local gradient; ranks? 0.* ran 3 and clipped the mean. Call .*synchronize"
    with pytest.raises(ValueError, match=text):
        accumulate(script, before_step=function, passes=passes, steps=[0])
    assert torch.equal(script.values(), Script(is_alone=True).values())
    accumulate(script, before_step=ENDS["synchronize"], passes=passes, steps=[1])


@pytest.mark.parametrize("declared", [1, PASSES])
def test_a_backward_pass_that_raises_does_not_disturb_the_count(declared):
    def fail(gradient):
        raise MemoryError

    script, alone = Script(backward_passes_per_step=declared), Script(is_alone=True)
    for step in STEPS:
        first, *_, last = script.model.parameters()
        early = first.sum()
        early.register_hook(fail)
        script.optimizer.zero_grad()
        with pytest.raises(MemoryError):
            (0 * (early + last.sum())).backward()
        assert last.grad is not None
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(script.optimizer, "zero_grad", script.model.zero_grad)
            accumulate(script, before_step=clip, passes=declared, steps=[step])
    accumulate(alone, before_step=clip, passes=declared)
    assert_trained_alike(script, alone, None)


@several_ranks
def test_clipping_the_mean_after_each_undeclared_pass_is_right():
    script, alone = Script(), Script(is_alone=True)
    accumulate(script, clip)
    accumulate(alone, clip)
    assert_trained_alike(script, alone, None)
