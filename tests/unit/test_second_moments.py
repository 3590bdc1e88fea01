"""Shared second moments: their format, their mean, and what the simulator's replicas keep in common."""

import copy
from functools import partial

import pytest
import torch
from adaptive_reference import batch, build_model, loss
from jobs.scripts.forced_plans import always_delay
from torch import optim

from hvd_gossip.mixing import packed_means
from hvd_gossip.mixing.kernels import packed_squares
from hvd_gossip.mixing.kernels.packed_squares import MIN_SQUARE, pack_squares, subtract_from_squares, sum_squares
from hvd_gossip.sim import Simulator


def heavy_tailed(*shape):
    generator = torch.Generator().manual_seed(0)
    return torch.randn(shape, generator=generator) * torch.randn(shape, generator=generator).mul(2).exp()


def unpacked(packed):
    return subtract_from_squares(torch.zeros(packed.numel() // 18 * 64), packed)


def test_a_block_keeps_its_sum_and_rounds_no_value_far_down():
    squares = heavy_tailed(100, 64).square()
    found = unpacked(pack_squares(squares.sqrt())).view(100, 64)
    torch.testing.assert_close(found.sum(1), squares.sum(1), rtol=2**-8, atol=0)
    assert (found > squares / 8).all()


@pytest.mark.parametrize("ratio", [1, 2, 32, 2**15])
def test_one_bit_follows_the_spread_of_each_block(ratio):
    squares = torch.tensor([1.0] * 48 + [ratio] * 16)
    found = subtract_from_squares(torch.zeros(64), pack_squares(squares.sqrt(), 1), bits=1)
    torch.testing.assert_close(found, squares, rtol=2**-5, atol=0)


@pytest.mark.parametrize("value", [0.0, torch.nan, torch.inf, 1e30])
def test_a_block_that_is_zero_or_overflows_counts_as_zero(value):
    values = torch.zeros(128)
    values[3] = value
    values[64:] = 2
    assert unpacked(pack_squares(values)).tolist() == pytest.approx([MIN_SQUARE] * 64 + [4] * 64, rel=1e-6, abs=0)


@pytest.mark.parametrize("bits", [1, 2])
def test_the_compiled_functions_give_the_bits_of_pytorchs(bits, monkeypatch):
    if packed_squares.library() is None:
        pytest.skip("the package was installed without a compiler")
    values = heavy_tailed(4, 4096)
    values[0, :200] = 0
    values[1, 5] = torch.inf
    values[2, :64] = 1e-21

    def results():
        packed = pack_squares(values, bits)
        differences = subtract_from_squares(values.clone(), packed, 0.1, bits)
        return packed, sum_squares(packed, [0.25] * 4, bits), differences.nan_to_num()

    compiled = results()
    monkeypatch.setattr(packed_squares, "library", lambda: None)
    assert list(map(torch.equal, compiled, results())) == [True] * 3


@pytest.mark.parametrize("replicas", [2, 32, 33, 100])
def test_the_mean_of_any_number_of_replicas_keeps_the_sum(replicas):
    values = heavy_tailed(replicas, 256)
    packed = pack_squares(values)
    (mean,) = packed_means.mean_of_packed_rows(packed_means.PackedSquares([packed]))
    assert unpacked(mean).sum().item() == pytest.approx(values.square().mean(0).sum().item(), rel=0.01)


def states(sim, name):
    return [torch.cat([state[name].flatten() for state in each.state.values()]) for each in sim.optimizers.all]


@pytest.mark.parametrize("algorithm", ["auto", "dpsgd:gain=true"])
@pytest.mark.parametrize(
    ("kind", "name"),
    [
        (optim.AdamW, "exp_avg_sq"),
        (partial(optim.Adam, amsgrad=True, weight_decay=0.1), "max_exp_avg_sq"),
        (optim.RMSprop, "square_avg"),
        (optim.Adagrad, "sum"),
    ],
)
def test_all_replicas_have_the_same_second_moments(kind, name, algorithm):
    sim = Simulator(build_model(), 4, kind, loss, algorithm=algorithm, uneven=True)
    for step in range(10):
        sim.step(batch(step, 4))
    first, *others = states(sim, name)
    for other in others:
        torch.testing.assert_close(other, first, rtol=1e-9, atol=0)


def test_the_correction_keeps_the_sum_of_the_momenta():
    sim = Simulator(build_model(), 4, partial(optim.Adam, lr=0.03), loss, uneven=True)
    expected = 0
    for step in range(20):
        sim.step(batch(step, 4))
        expected = 0.9 * expected + 0.1 * torch.cat([view.sum(0).flatten() for view in sim.gradients.views])
    torch.testing.assert_close(sum(states(sim, "exp_avg")), expected)


def test_a_run_resumes_exactly_while_its_squares_are_delayed(monkeypatch):
    always_delay(monkeypatch.setattr)
    whole, resumed = (
        Simulator(build_model(), 4, optim.AdamW, loss, algorithm="adaptive_groups:delay=true") for _ in "ab"
    )
    for step in range(12):
        if step == 6:
            state = copy.deepcopy(whole.state_dict())
            assert state["feedback"]["squares"]
            resumed.load_state_dict(state)
        for sim in (whole, resumed) if step >= 6 else (whole,):
            sim.step(batch(step, 4))
    assert torch.equal(resumed.buffers[0], whole.buffers[0])


def test_maximizing_the_negated_loss_is_the_same_training():
    def trained(sign, **options):
        factory = partial(optim.AdamW, lr=0.03, **options)
        sim = Simulator(build_model(), 8, factory, lambda *arguments: sign * loss(*arguments))
        for step in range(30):
            sim.step(batch(step, 8))
        return sim.buffers[0]

    assert torch.equal(trained(-1, maximize=True), trained(1))
