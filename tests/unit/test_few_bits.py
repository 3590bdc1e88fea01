"""Few-bit averages in the simulator: their equations, their grid, their bytes, and the choice of the bits."""

import copy
from functools import partial

import pytest
import torch
from adaptive_reference import batch, loss
from jobs.scripts.forced_plans import always_delay, never_delay
from torch import nn

from hvd_gossip.algorithms import algorithm
from hvd_gossip.algorithms.feedback.controller import BLOCKING_ROUNDS, Controller
from hvd_gossip.algorithms.feedback.delays import UNLIMITED_RUN, Delays
from hvd_gossip.algorithms.feedback.ladders import AUTOMATIC_BITS, BitLadder
from hvd_gossip.graphs.families.group_cycle import GroupCycle
from hvd_gossip.mixing.packed_means import stages
from hvd_gossip.sim import Simulator

SGD = partial(torch.optim.SGD, lr=0.05, momentum=0.9)


def build_model(width=101, dtype=torch.float64):
    torch.manual_seed(3)
    return nn.Sequential(nn.Linear(5, width), nn.Tanh(), nn.Linear(width, 2)).to(dtype)


def trained(n, steps, optimizer=SGD, width=101, decays=False, **options):
    sim = Simulator(build_model(width), n, optimizer, loss, **options)
    scheduler = torch.optim.lr_scheduler.LambdaLR(sim.optimizer, lambda step: 1 - decays * step / max(1, steps))
    for step in range(steps):
        sim.step(batch(step, n))
        scheduler.step()
    return sim


def final_loss(sim):
    inputs, targets = batch(10_000, 500)
    return loss(sim.stack.averaged(), inputs, targets).item()


@pytest.fixture(params=[False, True], ids=["blocking", "delayed"])
def is_delayed(request, monkeypatch):
    if request.param:
        always_delay(monkeypatch.setattr)
    else:
        never_delay(monkeypatch.setattr)
    return request.param


@pytest.mark.parametrize("nodes", [[0] * 5, [0, 1, 1, 0, 1, 2], [0] * 67, [rank // 2 for rank in range(69)]])
def test_the_mean_of_the_replicas_is_kept_up_to_the_leftovers(nodes, is_delayed):
    n = len(nodes)
    plain = partial(torch.optim.SGD, lr=0.05)
    sim = Simulator(
        nn.Linear(64, 2, bias=False).double(),
        n,
        plain,
        graph=GroupCycle(nodes),
        algorithm="adaptive_groups:bits=2,delay=true",
    )
    generator = torch.Generator().manual_seed(0)
    expected = sim.buffers[0].mean(0)
    for _ in range(20):
        sim.step((torch.randn(n, 3, 64, generator=generator).double(), torch.randint(2, (n, 3), generator=generator)))
        expected -= 0.05 * sim.gradients.values[0].mean(0)
    anchor = sim.feedback.averages
    assert bool(anchor.delayed) == is_delayed
    anchor.finish(sim.buffers, sim.feedback.controller.plan, sim.mixer)
    leftover = sum(anchor.leftovers.values())
    assert leftover.abs().max() > 1e-4
    torch.testing.assert_close(sim.buffers[0].mean(0) + leftover, expected, rtol=0, atol=1e-6)


@pytest.mark.parametrize("size", [2, 32, 33, 97, 1008, 10_000])
@pytest.mark.parametrize("ranks_per_node", [1, 8])
def test_a_rank_has_few_peers_at_any_size(size, ranks_per_node):
    plan = stages(size, tuple(rank // ranks_per_node for rank in range(size)))
    inputs = size
    for groups, _ in plan:
        assert sorted(member for group in groups for member in group) == list(range(inputs))
        inputs = len(groups)
    assert inputs == 1
    assert sum(max(map(len, groups)) - 1 for groups, _ in plan) <= (62 if size <= 1024 else 93)


@pytest.mark.sampled(2, shift=1)
@pytest.mark.parametrize("optimizer", [partial(SGD, lr=0.005), partial(torch.optim.AdamW, lr=0.003)])
def test_few_bits_train_the_model_of_allreduce_with_a_fraction_of_its_bytes(optimizer):
    exact = trained(8, 150, optimizer, width=1000, decays=True, algorithm="allreduce")
    rounded = trained(8, 150, optimizer, width=1000, decays=True, algorithm="adaptive_groups:bits=auto,delay=true")
    assert final_loss(rounded) == pytest.approx(final_loss(exact), rel=0.015)
    # These replicas are in float64, and their first average is exact.
    packed_bytes = rounded.traffic.bytes - rounded.feedback.traffic.bytes - exact.traffic.bytes / 150
    assert packed_bytes < (0.3 if optimizer.func is torch.optim.AdamW else 0.18) * exact.traffic.bytes / 2


@pytest.mark.parametrize(
    ("optimizer", "dtype", "expected"),
    [
        (torch.optim.AdamW, torch.float32, {(False, 4), (True, 4)}),
        (torch.optim.AdamW, torch.bfloat16, {(False, 4), (True, 4)}),
        (partial(SGD, lr=0.001), torch.float32, {(False, 2), (True, 2), (True, 1)}),
    ],
)
def test_a_run_that_resumes_before_each_step_is_the_same(optimizer, dtype, expected):
    spec = "adaptive_groups:bits=auto,delay=true,tolerance=0.1"
    whole, resumed = (Simulator(build_model(dtype=dtype), 5, optimizer, loss, algorithm=spec) for _ in "ab")
    modes = set()
    for step in range(70):
        resumed.load_state_dict(copy.deepcopy(resumed.state_dict()))
        for sim in (whole, resumed):
            sim.step(batch(step, 5, dtype))
        modes.add((whole.feedback.is_delayed, whole.feedback.bits))
    assert torch.equal(resumed.buffers[0], whole.buffers[0])
    assert modes >= expected


def test_adam_sends_at_least_four_bits_and_delays_none_of_its_first_averages():
    spec = "adaptive_groups:bits=auto,delay=true,tolerance=1e9"
    sim = Simulator(build_model(), 4, torch.optim.AdamW, loss, algorithm=spec)
    while not sim.feedback.is_delayed and sim.step_count < 50:
        sim.step(batch(sim.step_count, 4))
        assert sim.feedback.bits == 4
    assert BLOCKING_ROUNDS < sim.step_count < BLOCKING_ROUNDS + 6


def test_a_script_that_always_jumps_gets_exact_averages(is_delayed):
    sim = trained(4, 5, algorithm="adaptive_groups:bits=2,delay=true")
    for step in range(5, 40):
        sim.buffers[0].neg_()
        sim.step(batch(step, 4))
        assert step < 10 or (sim.buffers[0] == sim.buffers[0][0]).all()


def test_between_nodes_the_default_is_the_algorithm_with_the_option():
    sim = Simulator(build_model(), 4, SGD, loss)
    sim.span_nodes()
    for step in range(30):
        sim.step(batch(step, 4))
    assert torch.equal(sim.buffers[0], trained(4, 30, algorithm="adaptive_groups:bits=auto,delay=true").buffers[0])


def test_the_bits_follow_the_excess_loss():
    controller = Controller(BitLadder([16], 1, Delays(False)), tolerance=0.01)
    controller.count_step()
    for excess_with_two_bits, expected in [(0.001, 2), (0.03, 3), (10.0, AUTOMATIC_BITS[-1]), (0.1, 4), (0.001, 2)]:
        for _ in range(20):
            controller.observe(controller.rung, excess_with_two_bits * 4.0 ** (2 - controller.plan.bits), 5.0, 1)
        assert controller.plan.bits == expected


@pytest.mark.parametrize(("bits", "expected"), [(None, [2, 1, 1, 2]), (2, [2, 2, 2, 2])])
def test_one_bit_needs_an_unlimited_run_far_below_the_limit(bits, expected):
    controller = Controller(BitLadder([16], 1, Delays(True), bits), tolerance=0.01)
    controller.count_step()
    controller.delays.max_run = UNLIMITED_RUN
    found = []
    for excess in (0.005, 0.002, 0.005, 0.02):
        for _ in range(4):
            controller.observe(controller.rung, excess, 5.0, 1, run=20)
        found.append(controller.plan.bits)
    assert found == expected
    assert controller.plan.is_delayed


@pytest.mark.parametrize("delay", [False, True])
def test_blocking_steps_delay_their_squares_after_the_first_ones(delay, monkeypatch):
    never_delay(monkeypatch.setattr)
    sim = Simulator(build_model(), 4, torch.optim.AdamW, loss, algorithm=f"adaptive_groups:bits=4,delay={delay}")
    for step in range(BLOCKING_ROUNDS + 5):
        sim.step(batch(step, 4))
        assert bool(sim.feedback.second_moments.delayed) == (delay and step >= BLOCKING_ROUNDS)
    if delay:
        sim.feedback.second_moments.take_delayed(list(sim.optimizers.blocks()), sim.mixer, ())
    for state in sim.optimizer.state.values():
        moments = state["exp_avg_sq"]
        torch.testing.assert_close(moments, moments.mean(0).expand_as(moments), rtol=0.3, atol=0)


def test_diloco_with_four_bits_trains_as_with_all_of_them():
    spec = "diloco:period=4,outer_momentum=0.5"
    # At a higher learning rate, this training is chaotic.
    sgd = partial(SGD, lr=0.01)
    exact = trained(4, 80, sgd, algorithm=spec)
    rounded = trained(4, 80, sgd, algorithm=spec + ",compression=int4")
    # An outer learning rate that is 3 % higher changes the loss by as much.
    assert final_loss(rounded) == pytest.approx(final_loss(exact), rel=0.03)
    # The first of the 20 averages begins with an exact mean.
    assert rounded.traffic.bytes == pytest.approx(exact.traffic.bytes * (4.375 / 64 + 1 / 20), rel=0.05)


@pytest.mark.parametrize("options", ["compression=int4", "compression=bf16", "compression=int4,delay=1"])
def test_compressed_diloco_unites_replicas_that_start_apart(options):
    sim = Simulator(build_model(), 3, SGD, loss, algorithm=f"diloco:period=4,{options}")
    sim.stack.parameters["2.bias"][1] += 0.5
    for step in range(4 + sim.algorithm.delay):
        sim.step(batch(step, 3))
    assert (sim.buffers[0] == sim.buffers[0][0]).all()


@pytest.mark.parametrize("bits", ["0", "9", "2.5", "true", "few"])
def test_other_numbers_of_bits_are_refused(bits):
    with pytest.raises(ValueError, match="bits must be auto or an integer from 1 to 8"):
        algorithm(f"adaptive_groups:bits={bits}")


def test_options_of_auto_are_refused_with_the_name_that_takes_them():
    with pytest.raises(ValueError, match="auto takes no options. Gossip does, as in 'gossip:tolerance=0.03'"):
        algorithm("auto:bits=4")


@pytest.mark.parametrize("spans_nodes", [False, True])
def test_gossip_with_options_still_chooses_its_averages_by_the_nodes(spans_nodes):
    sim = Simulator(build_model(), 4, SGD, loss, algorithm="gossip:tolerance=1e-6")
    if spans_nodes:
        sim.span_nodes()
    for step in range(30):
        sim.step(batch(step, 4))
    named = "adaptive_groups:" + "bits=auto,delay=true," * spans_nodes
    assert torch.equal(sim.buffers[0], trained(4, 30, algorithm=f"{named}tolerance=1e-6").buffers[0])
    assert not torch.equal(sim.buffers[0], trained(4, 30, algorithm=f"{named}tolerance=10").buffers[0])


@pytest.mark.parametrize("argument", [{"graph": "ring"}, {"group_size": 2}], ids=str)
def test_a_graph_cannot_drop_the_options_of_gossip(argument):
    with pytest.raises(ValueError, match=f"{next(iter(argument))}.*'gossip' without options"):
        Simulator(build_model(), 4, SGD, loss, algorithm="gossip:tolerance=0.03", **argument)


def test_a_state_of_dpsgd_does_not_replace_gossip_or_its_options():
    state = trained(4, 2, algorithm="dpsgd").state_dict()
    sim = Simulator(build_model(), 4, SGD, loss, algorithm="gossip:tolerance=0.03")
    sim.load_state_dict(state)
    assert sim.method.spec == "adaptive_groups:tolerance=0.03"


def test_bits_and_a_compression_exclude_each_other():
    with pytest.raises(ValueError, match="cannot be combined with the option bits"):
        trained(2, 0, algorithm="adaptive_groups:bits=4", compression=torch.bfloat16)
