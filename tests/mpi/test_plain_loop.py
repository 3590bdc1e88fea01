"""Only a plain loop takes late steps. Every other script gets the mean's steps, and its edits win over a late mean."""

import math
from functools import partial

import gossip_scripts
import pytest
import torch
from jobs.scripts.forced_plans import always_delay
from mean_scripts import assert_equal_on_all_ranks
from small_regression import flat
from torch import nn

from hvd_gossip import torch as hvd
from hvd_gossip.algorithms.gossip import PAUSE_GROWTH, SHORT_PAUSE

pytestmark = [
    pytest.mark.usefixtures("initialized", "always"),
    pytest.mark.ranks(2, 3, 4, 6, 7, reason="a single rank takes plain steps"),
]
LATE = "gossip:delay=true"
Script = partial(gossip_scripts.Script, algorithm=LATE)


@pytest.fixture
def always(monkeypatch):
    always_delay(monkeypatch.setattr)


def clip(script, limit=0.05):
    nn.utils.clip_grad_norm_(script.model.parameters(), limit)


def decay_after_clipping(script, step):
    clip(script)
    for parameter in script.model.parameters():
        parameter.grad += 0.1 * parameter.detach()


def clip_by_hand(script, step):
    for parameter in script.model.parameters():
        parameter.grad.clamp_(-0.01, 0.01)


def clip_each_tensor(script, step):
    for parameter in script.model.parameters():
        nn.utils.clip_grad_norm_(parameter, 0.05)


def clip_by_own_norm(script, step):
    parameters = list(script.model.parameters())
    nn.utils.clip_grads_with_norm_(parameters, 0.05, nn.utils.get_total_norm([p.grad for p in parameters], 1))


def assign(script, step):
    script.optimizer.zero_grad()
    parameters = list(script.model.parameters())
    for parameter, gradient in zip(parameters, torch.autograd.grad(script.loss(step), parameters), strict=True):
        parameter.grad = gradient
    clip(script)


@torch.no_grad()
def shrink_weights(script, step):
    script.model[0].weight.mul_(0.99)


def shrink_momentum(script, step):
    for state in script.optimizer.state.values():
        state["momentum_buffer"].mul_(0.5)


IRREGULAR = {
    "decay after clipping": (decay_after_clipping, "edits the gradients"),
    "clipping by hand": (clip_by_hand, "edits the gradients"),
    "clipping each tensor": (clip_each_tensor, "does not clip all"),
    "clipping by its own norm": (clip_by_own_norm, "does not clip all"),
    "clipping twice": (lambda script, step: [clip(script, 0.2), clip(script)], "does not clip all"),
    "a changing limit": (lambda script, step: clip(script, 0.05 + 0.001 * step), "does not clip all"),
    "an undeclared pass": (lambda script, step: script.loss(step + 100).backward(), "backward passes"),
    "a discarded gradient": (lambda script, step: script.backward(step + 100), "backward passes"),
    "assigned gradients": (assign, "backward passes"),
    "a write to the weights": (shrink_weights, "writes to the weights"),
    "a write to the state": (shrink_momentum, "writes to optimizer.state"),
}


def train(script, steps, action=None):
    """Return which steps were late."""
    are_late = []
    for step in steps:
        script.backward(step)
        if action:
            action(script, step)
        script.optimizer.step()
        are_late.append(script.gossip.feedback.is_delayed)
    return are_late


@pytest.mark.sampled(4)
@pytest.mark.parametrize("name", IRREGULAR)
def test_a_script_that_is_not_plain_takes_the_steps_of_the_mean_and_is_told_why_once(name, caplog):
    action, cause = IRREGULAR[name]
    script, mean = Script("sgd"), Script("sgd", algorithm="mean")
    assert not any(train(script, range(25), action))
    train(mean, range(25), action)
    assert torch.equal(flat(script.model), flat(mean.model))
    lines = [line for line in caplog.messages if "plain loop" in line]
    assert hvd.rank() or (len(lines) == 1 and cause in lines[0])


@pytest.mark.parametrize("rank", [0, -1])
@pytest.mark.parametrize("by", ["norm", "value"])
def test_an_outlier_that_only_its_own_rank_clips_is_clipped_on_all_ranks(rank, by):
    def clip_outlier(script, step):
        parameters = list(script.model.parameters())
        if nn.utils.get_total_norm([parameter.grad for parameter in parameters]) > 100:
            (nn.utils.clip_grad_norm_ if by == "norm" else nn.utils.clip_grad_value_)(parameters, 0.05)

    script = Script("sgd")
    assert train(script, range(4), clip_outlier)[-1]
    before = flat(script.model)
    script.optimizer.zero_grad()
    (script.loss(4) * (1e6 if hvd.rank() == rank % hvd.size() else 1)).backward()
    clip_outlier(script, 4)
    script.optimizer.step()
    with hvd.averaged(script.model):
        assert (flat(script.model) - before).norm() < 1
    train(script, range(5, 8), clip_outlier)
    assert_equal_on_all_ranks(flat(script.model))
    assert (flat(script.model) - before).norm() < 1


def test_freezing_a_layer_is_not_reported_as_an_edit(caplog):
    script = Script("sgd")
    assert train(script, range(4))[-1]
    script.model[0].requires_grad_(False)
    assert not any(train(script, range(4, 8)))
    lines = [line for line in caplog.messages if "plain loop" in line]
    assert hvd.rank() or (len(lines) == 1 and "changes the trained parameters" in lines[0])


def test_late_steps_end_with_gradients_from_inference_mode():
    script = Script("sgd")
    assert train(script, range(4))[-1]
    for _ in range(3):
        script.optimizer.zero_grad()
        for parameter in script.model.parameters():
            with torch.inference_mode():
                gradient = torch.full_like(parameter, 0.01 * hvd.rank())
            parameter.grad = gradient
        script.optimizer.synchronize()
        script.optimizer.step()
    assert not script.gossip.feedback.is_delayed
    assert_equal_on_all_ranks(flat(script.model))


@pytest.mark.sampled(10, shift=1)
@pytest.mark.parametrize("name", IRREGULAR)
def test_a_plain_loop_that_ceases_to_be_one_blocks_at_once_and_for_longer_each_time(name):
    script = Script("sgd")
    assert train(script, range(4))[-1]
    for pause in (SHORT_PAUSE * PAUSE_GROWTH, SHORT_PAUSE * PAUSE_GROWTH**2):
        assert not any(train(script, [4], IRREGULAR[name][0]))
        assert_equal_on_all_ranks(flat(script.model))
        are_late = train(script, range(pause + 3))
        assert not any(are_late[:pause]) and are_late[-1]


def test_an_edit_through_data_on_one_rank_ends_the_late_steps_of_all():
    def clamp(script, step):
        for parameter in script.model.parameters() if hvd.rank() == 0 else ():
            parameter.grad.data.clamp_(-1e-3, 1e-3)

    script = Script("sgd")
    train(script, range(4))
    assert train(script, [4], clamp) + train(script, range(3)) == [True, False, False, False]
    script.check_agreement()


@pytest.mark.parametrize("editors", ["all", "the last rank"])
@pytest.mark.parametrize("evaluates", [False, True])
def test_pruned_weights_and_moments_stay_zero_although_a_mean_is_pending(editors, evaluates):
    script = Script()
    weight = script.model[0].weight
    assert train(script, range(6))[-1]
    state = script.optimizer.state[weight]
    if editors == "all" or hvd.rank() == hvd.size() - 1:
        for tensor in (weight.detach(), state["exp_avg"], state["exp_avg_sq"]):
            tensor[0] = 0
    if evaluates:
        script.common()
    # A hook is no edit of `.grad`, so the other ranks have no reason to block.
    weight.register_hook(lambda gradient: gradient.index_fill(0, torch.tensor([0]), 0))
    train(script, range(6, 10))
    assert not weight[0].any()
    script.check_agreement()


def test_a_parameter_may_get_another_shape_while_a_mean_is_pending():
    script = Script()
    assert train(script, range(6))[-1]
    first, last = script.model[0], script.model[-1]
    for layer, name, kept in ((first, "weight", 0), (first, "bias", 0), (last, "weight", 1)):
        parameter = getattr(layer, name)
        parameter.data = parameter.data.narrow(kept, 0, 2).clone()
        parameter.grad = None
        del script.optimizer.state[parameter]
    assert not any(train(script, range(6, 9)))
    assert first.weight.shape[0] == 2
    script.check_agreement()


@pytest.mark.parametrize("plain_steps", [0, 6])
def test_an_older_optimizer_clips_the_mean_beside_a_newer_one(plain_steps):
    def train_with_older(algorithm):
        script = Script(partial(torch.optim.SGD, lr=0.1), algorithm=algorithm)
        older = script.optimizer
        script.optimizer = hvd.DistributedOptimizer(torch.optim.SGD(script.model.parameters(), 0), algorithm=algorithm)
        script.train(range(plain_steps))
        script.optimizer = older
        script.clip = 0.01
        values = [script.train([step]) for step in range(8)]
        assert_equal_on_all_ranks(values[0])
        return torch.stack(values).diff(dim=0).norm(dim=1)

    torch.testing.assert_close(train_with_older(LATE), train_with_older("mean"), rtol=1e-3, atol=0)


@pytest.mark.parametrize("order", [2, math.inf, None])
def test_an_outlier_moves_no_replica_by_more_than_a_few_clipped_steps(order):
    script = Script(partial(torch.optim.SGD, lr=0.01))
    for step in range(8):
        before = script.common()
        script.optimizer.zero_grad()
        (script.loss(step) * (1e6 if step == 7 and hvd.rank() == 1 else 1e-2)).backward()
        if order:
            nn.utils.clip_grad_norm_(script.model.parameters(), 1.0, order)
        else:
            nn.utils.clip_grad_value_(script.model.parameters(), 1.0)
        script.optimizer.step()
    assert script.gossip.feedback.is_delayed
    assert (flat(script.model) - before).norm(order or math.inf) < 0.0301


def test_a_short_last_group_is_plain_and_clips_the_mean():
    script = Script(backward_passes_per_step=2, clip=0.05)
    for step in range(8):
        script.optimizer.zero_grad()
        for part in (1.0,) if step == 5 else (0.5, 0.5):
            (part * script.loss(step)).backward()
        clip(script)
        script.optimizer.step()
    torch.testing.assert_close(flat(script.model), Script(clip=0.05).train(range(8)))


@pytest.mark.parametrize("set_to_none", [False, True])
def test_a_rank_may_discard_a_gradient_that_is_not_finite_in_a_late_step(set_to_none):
    script = Script(clip=0.05)
    script.train(range(5))
    script.optimizer.zero_grad()
    (script.loss(5) * (1 if hvd.rank() else math.nan)).backward()
    if not nn.utils.clip_grad_norm_(script.model.parameters(), 0.05).isfinite():
        script.optimizer.zero_grad(set_to_none=set_to_none)
    script.optimizer.step()
    assert script.train(range(6, 9)).isfinite().all()
    script.check_agreement()


@pytest.mark.filterwarnings("ignore:rank 1 has skipped")
def test_a_rank_that_skips_a_late_step_makes_up_for_it_when_the_ranks_meet():
    weights = nn.ParameterList([torch.zeros(3, dtype=torch.float64)])
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD(weights, 1.0), algorithm=LATE)
    for step in range(10):
        optimizer.zero_grad()
        weights[0].sum().backward()
        if (hvd.rank(), step) != (1, 4):
            optimizer.step()
    with hvd.averaged(weights):
        assert weights[0].tolist() == pytest.approx([1 / hvd.size() - 10] * 3)
    assert optimizer.gossip.step_count == 10
