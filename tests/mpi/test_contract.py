"""The last declared pass ends with the mean, earlier ones are local, and what is still local is averaged later."""

import copy
import logging
import random
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, nullcontext

import pytest
import torch
from mean_scripts import Script, assert_equal_on_all_ranks, assert_trained_alike, pretend_nodes, sgd
from torch import nn
from torch.nn.utils import clip_grad_norm_, clip_grad_value_, clip_grads_with_norm_, get_total_norm

from hvd_gossip import torch as hvd
from hvd_gossip.mean_gradients import buckets
from hvd_gossip.torch.engine.mean import engine

pytestmark = pytest.mark.usefixtures("initialized")
several_ranks = pytest.mark.ranks(2, 4, reason="the ranks have to differ")
STEPS = range(6)


@pytest.fixture(autouse=True)
def _overlap(initialized, monkeypatch):
    monkeypatch.setattr(buckets, "MIN_BUCKET_LENGTH", 64)
    pretend_nodes(monkeypatch, range(hvd.size()))


def exact(**options):
    return Script(compression="none", **options)


def gradients(script):
    return [p.grad for p in script.model.parameters() if p.grad is not None]


def no_sync(script):
    return script.optimizer.no_sync() if isinstance(script.optimizer, hvd.GossipOptimizer) else nullcontext()


def is_last():
    return hvd.rank() == hvd.size() - 1


def clip(script):
    clip_grad_norm_(script.model.parameters(), 0.5)


@pytest.mark.parametrize("declared", [1, 3])
def test_only_the_last_declared_pass_sends_and_ends_with_the_mean(declared):
    script, own, alone = exact(backward_passes_per_step=declared), Script(is_alone=True), Script(is_alone=True)
    own.ranks = script.ranks
    for number in range(declared):
        assert script.optimizer.gossip.traffic.bytes == 0
        torch.testing.assert_close(gradients(script), gradients(own))
        for each in (script, own, alone):
            each.loss(number).backward()
    torch.testing.assert_close(gradients(script), gradients(alone))


@pytest.mark.sampled(2)
@pytest.mark.parametrize("algorithm", ["auto", "allreduce", "gossip", "dpsgd"])
def test_no_sync_accumulates_as_declared_passes_do(algorithm):
    options = {"algorithm": algorithm, "allreduce_backend": "mpi"}
    script, declared = Script(**options), Script(**options, backward_passes_per_step=3)
    for each in (script, declared):
        for step in STEPS:
            each.optimizer.zero_grad()
            for number in range(3):
                with each.optimizer.no_sync() if each is script and number < 2 else nullcontext():
                    (each.loss(10 * step + number) / 3).backward()
            each.optimizer.step()
    assert torch.equal(script.values(), declared.values())
    assert script.optimizer.gossip.traffic.bytes == declared.optimizer.gossip.traffic.bytes


@pytest.mark.parametrize("options", [{}, {"algorithm": "gossip"}, {"graph": "complete"}], ids=str)
def test_clipping_inside_no_sync_is_local_even_after_steps_that_clip_the_mean(options):
    script, own = Script(**options), Script(is_alone=True)
    script.train(range(2), lambda script, step: clip(script))
    own.model.load_state_dict(script.model.state_dict())
    own.ranks = script.ranks
    script.optimizer.zero_grad()
    for each in (script, own):
        with no_sync(each):
            each.loss(2).backward()
            clip(each)
    torch.testing.assert_close(gradients(script), gradients(own))
    script.optimizer.step()


# Random scripts


def one_pass(script, step):
    script.loss(step).backward()


def undeclared_passes(script, step):
    for number in range(3):
        (script.loss(10 * step + number) / 3).backward()


def accumulated_passes(script, step):
    with no_sync(script):
        (script.loss(100 + step) / 2).backward()
    (script.loss(step) / 2).backward()


def local_pass(script, step):
    with no_sync(script):
        script.loss(step).backward()
    if isinstance(script.optimizer, hvd.GossipOptimizer):
        script.optimizer.synchronize()


def assigned(script, step):
    parameters = list(script.model.parameters())
    for parameter, gradient in zip(parameters, torch.autograd.grad(script.loss(step), parameters), strict=True):
        parameter.grad = gradient
    clip_grad_norm_(parameters, 1e9)


def after_a_discarded_pass(script, step):
    script.loss(99).backward()
    script.model.zero_grad(set_to_none=step % 2 == 0)
    one_pass(script, step)


def assigned_after_a_discarded_pass(script, step):
    script.loss(99).backward()
    script.optimizer.zero_grad()
    assigned(script, step)


def after_a_failed_pass(script, step):
    def fail(gradient):
        raise MemoryError

    early = next(script.model.parameters()).sum()
    early.register_hook(fail)
    with pytest.raises(MemoryError):
        (early + script.loss(99)).backward()
    script.optimizer.zero_grad()
    one_pass(script, step)


def combined_from_two_means(script, step):
    script.loss(100 + step).backward()
    first = gradients(script)
    script.optimizer.zero_grad()
    script.loss(step).backward()
    for parameter, gradient in zip(script.model.parameters(), first, strict=True):
        parameter.grad = torch.maximum(parameter.grad, gradient)


def clip_by_hand(script):
    norm = sum(gradient.square().sum() for gradient in gradients(script)) ** 0.5
    for gradient in gradients(script):
        gradient.mul_((0.5 / norm).clamp(max=1))


def clip_with_norm(script):
    clip_grads_with_norm_(script.model.parameters(), 0.5, get_total_norm(gradients(script)))


def center(script):
    for gradient in gradients(script)[::2]:
        gradient.sub_(gradient.mean(1, keepdim=True))


def replace_by_tanh(script):
    for parameter in script.model.parameters():
        if parameter.grad is not None:
            parameter.grad = parameter.grad.tanh()


def drop_spike(script):
    if get_total_norm(gradients(script)) > 8:
        script.optimizer.zero_grad()


PASSES = [one_pass, undeclared_passes, accumulated_passes, local_pass, assigned, after_a_discarded_pass]
PASSES += [assigned_after_a_discarded_pass, after_a_failed_pass, combined_from_two_means]
EDITS = [clip, clip_by_hand, center, replace_by_tanh, drop_spike]
EDITS += [lambda script: [gradient.data.clamp_(-0.05, 0.05) for gradient in gradients(script)]]
EDITS += [lambda script: gradients(script) and clip_grad_value_(script.model.parameters(), 0.1)]
EDITS += [lambda script: [p.grad.add_(p.detach(), alpha=0.1) for p in script.model.parameters() if p.grad is not None]]


@pytest.mark.sampled(5)
@pytest.mark.parametrize("seed", range(12))
@pytest.mark.parametrize("joins", [False, True])
def test_a_random_script_gets_the_result_of_plain_pytorch(seed, joins):
    script, alone = exact(), Script(is_alone=True)
    joiner = hvd.size() - 1 if joins and hvd.size() > 1 else None
    # A rank that is left alone cannot tell gradients that it has made from the mean from its own.
    from_mean = (combined_from_two_means, replace_by_tanh) if joins and hvd.size() == 2 else ()
    passes, edits = ([action for action in actions if action not in from_mean] for actions in (PASSES, EDITS))
    for each in (script, alone):
        draw = random.Random(seed)
        loss = each.loss
        for step in range(14):
            if step == 6 and each is script and hvd.rank() == joiner:
                break
            if step == 6:
                each.loss = lambda number, loss=loss: loss(number, lambda rank: rank != joiner)
            each.optimizer.zero_grad()
            draw.choice(passes)(each, step)
            for edit in draw.sample(edits, draw.randint(0, 2)):
                edit(each)
            if draw.random() < 0.85:
                each.optimizer.step()
        if each is script:
            hvd.join()
    assert_trained_alike(script, alone, None)


@several_ranks
def test_a_rank_that_is_left_alone_goes_on_with_gradients_that_it_makes_from_the_mean():
    script, alone = exact(), Script(is_alone=True)
    for each in (script, alone):
        for step in STEPS if 0 in each.ranks else STEPS[:3]:
            each.optimizer.zero_grad()
            each.loss(step, lambda rank, step=step: rank == 0 or step < 3).backward()
            replace_by_tanh(each)
            each.optimizer.step()
        hvd.join()
    assert_trained_alike(script, alone, None)


@pytest.mark.sampled(3)
@pytest.mark.parametrize("passes", PASSES)
def test_a_sum_is_taken_once_however_the_gradients_come_about(passes):
    script, alone = exact(op=hvd.Sum), Script(is_alone=True)
    script.optimizer.param_groups[0]["lr"] /= hvd.size()
    for each in (script, alone):
        for step in STEPS:
            each.optimizer.zero_grad()
            passes(each, step)
            each.optimizer.step()
    assert_trained_alike(script, alone, None)


@several_ranks
def test_a_sum_with_a_term_of_each_rank_is_not_summed_again():
    def add_own_term(script, step):
        for parameter in script.model.parameters():
            parameter.grad = parameter.grad + hvd.rank()

    with pytest.raises(ValueError, match="edited the mean gradient differently"):
        exact(op=hvd.Sum).train([0], add_own_term)


@several_ranks
def test_undeclared_passes_are_pointed_out_once(monkeypatch):
    lines = []
    monkeypatch.setattr(logging.getLogger(engine.logger.name), "warning", lines.append)
    script = exact()
    for step in STEPS:
        script.optimizer.zero_grad()
        after_a_discarded_pass(script, step)
        script.optimizer.step()
    assert not lines
    script.train(STEPS, undeclared_passes)
    assert ["backward_passes_per_step" in line and "no_sync" in line for line in lines] == [True] * (hvd.rank() == 0)


@several_ranks
def test_a_pass_in_another_thread_is_refused_while_the_mean_is_taken(monkeypatch):
    def run_pass(*_):
        with ThreadPoolExecutor(1) as pool:
            errors.append(pool.submit(script.loss(1).backward).exception())

    errors = []
    script = exact()
    monkeypatch.setattr(script.optimizer.gossip, "before_step", torch.enable_grad()(run_pass))
    script.loss(0).backward()
    assert ["several threads inside `with optimizer.no_sync():`" in str(error) for error in errors] == [True]


# Ranks that differ


@several_ranks
@pytest.mark.parametrize("discards", [False, True])
def test_a_pass_on_one_rank_alone_is_an_error_that_names_no_sync(discards):
    def train():
        if is_last():
            script.loss(99).backward()
        if discards:
            script.optimizer.zero_grad()
        script.loss(3).backward()
        script.optimizer.step()

    script = exact()
    before = script.train(range(3))
    script.optimizer.zero_grad()
    with pytest.raises(ValueError, match=r"further backward pass.*optimizer.no_sync\(\)"):
        train()
    assert torch.equal(script.values(), before)
    assert_equal_on_all_ranks(script.train(range(3, 5)))


@several_ranks
@pytest.mark.parametrize("owner", ["optimizer", "model"])
def test_discarding_the_mean_on_one_rank_is_an_error(owner):
    script = exact()
    before = script.train(range(5))
    with pytest.raises(ValueError, match="Some ranks have discarded the mean"):
        script.train([5], lambda script, step: is_last() and getattr(script, owner).zero_grad())
    assert torch.equal(script.values(), before)


@pytest.mark.sampled(4)
@several_ranks
@pytest.mark.parametrize("passes", [one_pass, undeclared_passes, after_a_discarded_pass])
@pytest.mark.parametrize("set_to_none", [True, False])
def test_a_rank_without_a_batch_only_steps(passes, set_to_none):
    script, alone = exact(), Script(is_alone=True)
    for each in (script, alone):
        loss = each.loss
        for step in STEPS:
            absent = hvd.size() - 1 if step % 2 else None
            each.loss = lambda number, loss=loss, absent=absent: loss(number, lambda rank: rank != absent)
            each.optimizer.zero_grad(set_to_none=set_to_none)
            if each is alone or hvd.rank() != absent:
                passes(each, step)
                clip_by_hand(each)
            each.optimizer.step()
    assert_trained_alike(script, alone, None)


@several_ranks
def test_a_short_group_that_is_edited_by_hand_beside_full_ones_is_an_error():
    script = exact(backward_passes_per_step=2)
    for number in range(2 - is_last()):
        script.loss(number).backward()
    torch._foreach_div_(gradients(script), 2)
    with pytest.raises(ValueError, match=r"edited the mean gradient differently.*synchronize\(\)"):
        script.optimizer.step()


@several_ranks
def test_gradients_that_are_assigned_beside_the_mean_are_averaged():
    def assign(script, step):
        bias = script.model[0].bias
        (bias.grad,) = torch.autograd.grad(script.loss(100 + step), [bias])
        clip(script)

    script, alone = exact(), Script(is_alone=True)
    for each in (script, alone):
        each.train(STEPS, assign)
    assert_trained_alike(script, alone, None)


@several_ranks
def test_the_norm_of_assigned_gradients_does_not_clip_them_apart():
    script = exact()
    for parameter in script.model.parameters():
        parameter.grad = torch.full_like(parameter, hvd.rank() + 1)
    with pytest.raises(ValueError, match=r"each rank's own gradients.*synchronize\(\)"):
        clip_with_norm(script)
    script.optimizer.synchronize()
    clip_with_norm(script)
    assert get_total_norm(gradients(script)).item() == pytest.approx(0.5)
    script.optimizer.step()


@several_ranks
def test_ranks_with_different_loss_scales_skip_one_update_and_share_a_scale():
    script, alone = exact(), Script(is_alone=True)
    scaler = torch.amp.GradScaler("cpu", init_scale=2.0 ** (8 + hvd.rank()))
    for step in STEPS:
        script.optimizer.zero_grad()
        scaler.scale(script.loss(step)).backward()
        scaler.step(script.optimizer)
        scaler.update()
    alone.train(STEPS[1:])
    assert scaler.get_scale() == 2.0**7
    assert_trained_alike(script, alone, None)


# Several optimizers


@pytest.mark.sampled(3)
@pytest.mark.parametrize("compression", ["none", "int4"])
@pytest.mark.parametrize("joins", [False, True])
def test_a_gan_whose_generator_leaves_gradients_in_the_discriminator(compression, joins):
    def train(ranks, wrap, only_own):
        torch.manual_seed(0)
        generator, discriminator = nn.Linear(16, 16), nn.Linear(16, 1)
        first, second = (wrap(sgd(model.parameters())) for model in (discriminator, generator))
        for step in STEPS:
            present = [rank for rank in ranks if not joins or rank == 0 or step < 3]
            if not present:
                break
            noise = torch.stack(
                [torch.randn(16, generator=torch.Generator().manual_seed(9 * step + r)) for r in present]
            )
            discriminator.zero_grad()
            (discriminator(generator(noise).detach()).square().sum() / len(ranks)).backward()
            first.step()
            generator.zero_grad()
            loss = (discriminator(generator(noise)) - 1).square().sum() / len(ranks)
            loss.backward(inputs=list(generator.parameters()) if only_own else None)
            second.step()
        hvd.join()
        return torch.cat([p.detach().flatten() for p in (*generator.parameters(), *discriminator.parameters())])

    values = train([hvd.rank()], lambda plain: hvd.DistributedOptimizer(plain, compression=compression), False)
    assert_equal_on_all_ranks(values)
    expected = train(range(hvd.size()), lambda plain: plain, True)
    torch.testing.assert_close(values, expected, rtol=0, atol=1e-6 if compression == "none" else 0.01)


@pytest.mark.sampled(3)
@several_ranks
@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize("case", ["no batch", "one optimizer", "join"])
def test_two_optimizers_of_one_model_serve_a_rank_that_lacks_gradients(case, order):
    def train(script, wrap):
        parts = list(script.model.parameters())
        optimizers = [wrap(sgd(part)) for part in (parts[:2], parts[2:])]
        for step in STEPS:
            script.model.zero_grad()
            lacks = step % 2 if case != "join" else step > 2
            for rank in script.ranks:
                inputs = parts if rank == 0 or not lacks else parts[:2] if case == "one optimizer" else []
                with ExitStack() as local:
                    # Outside `join`, a pass that ends with the mean has to reach the same optimizers on all ranks.
                    for optimizer in optimizers if case != "join" and len(script.ranks) == 1 else ():
                        local.enter_context(optimizer.no_sync())
                    if inputs:
                        script.loss(step, lambda other, rank=rank: other == rank).backward(inputs=inputs)
            if case == "join" and lacks and 0 not in script.ranks:
                break
            for optimizer in optimizers[::order]:
                optimizer.step()
        hvd.join()

    script, alone = Script(is_alone=True), Script(is_alone=True)
    script.ranks = [hvd.rank()]
    train(script, lambda plain: hvd.DistributedOptimizer(plain, compression="none"))
    train(alone, lambda plain: plain)
    assert_trained_alike(script, alone, None)


@pytest.mark.parametrize("op", ["Average", "Sum"])
def test_an_unused_newer_optimizer_changes_nothing(op):
    script, twin = exact(op=getattr(hvd, op)), exact(op=getattr(hvd, op))
    newer = hvd.DistributedOptimizer(sgd(script.model.parameters()), op=getattr(hvd, op), compression="none")
    for each in (script, twin):
        each.train(STEPS, lambda script, step: clip(script))
    assert newer.gossip.step_count == 0
    torch.testing.assert_close(script.values(), twin.values())


# What a script keeps


@pytest.mark.parametrize("compression", ["none", "int4"])
def test_a_gradient_that_the_script_has_kept_is_never_overwritten(compression):
    kept = []
    Script(compression=compression).train(
        STEPS, lambda script, step: kept.extend((g, g.clone()) for g in gradients(script))
    )
    assert all(torch.equal(gradient, clone) for gradient, clone in kept)


@pytest.mark.parametrize("algorithm", ["auto", "allreduce"])
def test_a_model_with_gradients_can_be_converted_by_swapping(algorithm):
    def convert(script):
        torch.__future__.set_swap_module_params_on_conversion(True)
        try:
            script.model.cpu()
        finally:
            torch.__future__.set_swap_module_params_on_conversion(False)

    script, twin = (Script(algorithm=algorithm, allreduce_backend="mpi") for _ in range(2))
    script.train(range(3))
    convert(script)
    assert torch.equal(script.train(range(3, 6)), twin.train(STEPS))


@several_ranks
def test_a_state_that_is_saved_beside_a_discarded_mean_resumes_exactly():
    def train(script, steps):
        for step in steps:
            script.train([step])
            script.loss(99).backward()

    script, resumed = Script(compression="int4"), Script(compression="int4")
    train(script, range(4))
    resumed.model.load_state_dict(script.model.state_dict())
    resumed.optimizer.load_state_dict(copy.deepcopy(script.optimizer.state_dict()))
    for each in (script, resumed):
        train(each, range(4, 8))
    assert torch.equal(script.values(), resumed.values())
