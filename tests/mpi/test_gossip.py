"""Gossip without a graph on ranks: its equations, whatever a script does between and during its steps."""

import copy
import math
from functools import partial
from itertools import cycle

import gossip_scripts
import pytest
import torch
from jobs.scripts.forced_plans import always_delay, begin_early
from mean_scripts import assert_equal_on_all_ranks, pretend_nodes
from small_regression import OPTIMIZERS, batch, build_model, flat, gossip_reference, loss
from torch import nn

from hvd_gossip import torch as hvd
from hvd_gossip.algorithms.gossip import PAUSE_GROWTH, SHORT_PAUSE
from hvd_gossip.sim import Simulator

pytestmark = [
    pytest.mark.usefixtures("initialized"),
    pytest.mark.ranks(2, 3, 4, 6, 7, reason="a single rank takes plain steps"),
    pytest.mark.some_on_four_ranks,
]
LATE = "gossip:delay=true,tolerance=0.05"
Script = partial(gossip_scripts.Script, algorithm=LATE)
NODES = {"one rank each": [0, 1, 2, 3, 4, 5, 6], "pairs": [0, 0, 2, 2, 4, 4, 6], "unequal": [0, 1, 0, 0, 1, 5, 6]}


@pytest.fixture
def always(monkeypatch):
    always_delay(monkeypatch.setattr)


@pytest.fixture
def early(monkeypatch):
    begin_early(monkeypatch.setattr)


def late_steps(script, steps):
    are_late = []
    for step in steps:
        script.train([step])
        are_late.append(script.gossip.feedback.is_delayed)
    return are_late


def check_against_reference(script, name, steps, **options):
    """Check a script whose steps were all late, apart from the first two."""
    replicas, common = gossip_reference(OPTIMIZERS[name], hvd.size(), [step > 1 for step in range(steps)], **options)
    atol = 1e-9 if script.dtype is torch.float64 else 3e-5
    torch.testing.assert_close(flat(script.model).double(), replicas[hvd.rank()], rtol=0, atol=atol)
    torch.testing.assert_close(script.common().double(), common, rtol=0, atol=atol)


@pytest.mark.sampled(2)
@pytest.mark.usefixtures("early")
@pytest.mark.parametrize("name", OPTIMIZERS)
@pytest.mark.parametrize("clip", [None, 0.3])
@pytest.mark.parametrize("transport", ["mpi", "gloo"])
def test_ranks_follow_the_equations_and_decide_as_the_simulator_does(name, clip, transport):
    script = Script(name, clip=clip, transport=transport)
    are_late = late_steps(script, range(40))
    replicas, common = gossip_reference(OPTIMIZERS[name], hvd.size(), are_late, clip or math.inf)
    torch.testing.assert_close(flat(script.model), replicas[hvd.rank()])
    torch.testing.assert_close(script.common(), common)
    script.check_agreement()
    assert 3 < sum(are_late) < 37
    sim = Simulator(build_model(), hvd.size(), OPTIMIZERS[name], loss, algorithm=LATE, clip_norm=clip)
    for step, is_late in enumerate(are_late):
        sim.step(batch(step, sim.n))
        assert sim.feedback.is_delayed == is_late


@pytest.mark.usefixtures("always")
def test_a_sum_is_the_mean_with_a_larger_learning_rate():
    summed = Script(partial(torch.optim.SGD, lr=0.02 / hvd.size(), momentum=0.5), op=hvd.Sum)
    averaged = Script(partial(torch.optim.SGD, lr=0.02, momentum=0.5))
    torch.testing.assert_close(summed.train(range(8)), averaged.train(range(8)))
    assert summed.gossip.feedback.is_delayed


@pytest.mark.usefixtures("always")
@pytest.mark.parametrize("name", OPTIMIZERS)
def test_ranks_round_as_the_simulator_does(name):
    options = {"algorithm": LATE, "compression": "int4"}
    sim = Simulator(build_model(torch.float32, 101), hvd.size(), OPTIMIZERS[name], loss, **options)
    for step in range(6):
        sim.step(batch(step, sim.n, torch.float32))
    script = Script(name, dtype=torch.float32, width=101, **options)
    path = (flat(sim.stack.averaged()) - flat(script.model)).norm()
    assert (script.train(range(6)) - flat(sim.stack.replica(hvd.rank()))).norm() < 0.02 * path


@pytest.mark.sampled(3)
@pytest.mark.parametrize("name", OPTIMIZERS)
@pytest.mark.parametrize("compression", ["auto", "int4", "bf16"])
def test_blocking_steps_are_those_of_the_mean(name, compression):
    build = partial(Script, name, dtype=torch.float32, width=101, compression=compression, clip=0.3)
    assert torch.equal(build().train(range(8)), build(algorithm="mean").train(range(8)))


@pytest.mark.usefixtures("always")
@pytest.mark.parametrize(
    ("options", "has_nodes", "is_late", "bits"),
    [
        ({"algorithm": "gossip"}, False, False, None),
        ({"algorithm": "gossip"}, True, True, 4),
        ({"algorithm": "gossip", "compression": None}, True, False, None),
        ({"algorithm": "auto", "compression": None, "overlap": True}, True, True, None),
        ({"algorithm": "gossip:delay=false"}, True, False, 4),
        ({"compression": "int4"}, False, True, 4),
    ],
    ids=str,
)
def test_steps_are_late_by_default_between_nodes(options, has_nodes, is_late, bits, monkeypatch, caplog):
    if has_nodes:
        pretend_nodes(monkeypatch, range(hvd.size()))
    script = Script(**options)
    assert any(late_steps(script, range(4))) == is_late
    assert script.gossip.bits == bits
    assert ("one step late" if is_late else "all steps block") in caplog.text or hvd.rank()


@pytest.mark.usefixtures("always")
def test_a_late_step_and_its_clipping_wait_for_no_rank_and_leave_the_gradient_alone(here):
    script = Script(clip=0.01)
    script.train(range(5))
    script.save()
    # Each rank begins its step only once the one before has ended its own.
    if here.rank:
        here.comm.recv(source=here.rank - 1, tag=77)
    script.backward(5)
    own = [parameter.grad.clone() for parameter in script.model.parameters()]
    norm = nn.utils.clip_grad_norm_(script.model.parameters(), 0.01)
    torch.testing.assert_close([parameter.grad for parameter in script.model.parameters()], own, rtol=0, atol=0)
    script.optimizer.step()
    if here.rank < here.size - 1:
        here.comm.send(None, dest=here.rank + 1, tag=77)
    torch.testing.assert_close(norm, nn.utils.get_total_norm(own))
    check_against_reference(script, "adamw", 6, clip=0.01)


@pytest.mark.sampled(6)
@pytest.mark.usefixtures("always")
@pytest.mark.parametrize("way", ["closure", "scaler", "accumulation", "synchronize", "read", "gradients in place"])
def test_other_ways_to_step_give_the_same_model(way):
    script = Script(dtype=torch.float32, backward_passes_per_step=1 + (way == "accumulation"))
    optimizer = script.optimizer
    scaler = torch.amp.GradScaler("cpu", enabled=way == "scaler")

    def backward(step):
        optimizer.zero_grad(set_to_none=way != "gradients in place")
        for part in (0.5, 0.5) if way == "accumulation" else (1.0,):
            scaler.scale(part * script.loss(step)).backward()
        if way == "synchronize":
            optimizer.synchronize()
        scaler.unscale_(optimizer)
        for limit in (math.inf, 1e9) if way == "read" else ():
            nn.utils.clip_grad_norm_(script.model.parameters(), limit)
        nn.utils.clip_grad_norm_(script.model.parameters(), 0.3)

    for step in range(10):
        if way == "closure":
            optimizer.step(partial(backward, step))
        else:
            backward(step)
            scaler.step(optimizer)
            scaler.update()
    check_against_reference(script, "adamw", 10, clip=0.3)


@pytest.mark.usefixtures("always")
@pytest.mark.parametrize("way", ["value", "one layer", "maximum norm", "two optimizers"])
def test_all_ways_of_clipping_act_on_the_mean(way):
    """The gradients do not depend on the weights, so the common model is that of one process."""

    def trained(is_alone):
        weights = [nn.Parameter(torch.zeros(50, dtype=torch.float64)) for _ in range(2)]
        groups = [weights[:1], weights[1:]] if way == "two optimizers" else [weights]
        optimizers = [torch.optim.SGD(group, lr=0.1, momentum=0.5) for group in groups]
        if not is_alone:
            optimizers = [hvd.DistributedOptimizer(optimizer, algorithm=LATE) for optimizer in optimizers]
        for step in range(8):
            noise = torch.randn(hvd.size(), 100, generator=torch.Generator().manual_seed(step)).double()
            (torch.cat(weights) @ (noise.mean(0) if is_alone else noise[hvd.rank()])).backward()
            if way == "value":
                nn.utils.clip_grad_value_(weights, 0.2)
            else:
                order = math.inf if way == "maximum norm" else 2
                nn.utils.clip_grad_norm_(weights[: 1 if way == "one layer" else 2], 0.5, order)
            for optimizer in optimizers:
                optimizer.step()
                optimizer.zero_grad()
        model = nn.ParameterList(weights)
        with torch.no_grad() if is_alone else hvd.averaged(model):
            return flat(model)

    expected = trained(is_alone=True)
    assert (trained(is_alone=False) - expected).norm() < 1e-9 * expected.norm()


@pytest.mark.usefixtures("always")
@pytest.mark.parametrize("is_tensor", [False, True])
def test_hooks_and_the_scheduler_see_one_step(is_tensor, recwarn):
    rate = torch.tensor(0.05, dtype=torch.float64) if is_tensor else 0.05
    script = Script(partial(torch.optim.SGD, lr=rate, momentum=0.9))
    calls = []
    script.optimizer.register_step_pre_hook(lambda *_: calls.append("before"))
    script.optimizer.register_step_post_hook(lambda *_: calls.append("after"))
    scheduler = torch.optim.lr_scheduler.ExponentialLR(script.optimizer, 0.8)
    for step in range(8):
        script.train([step])
        scheduler.step()
    assert calls == ["before", "after"] * 8
    assert not recwarn
    check_against_reference(script, "sgd", 8, rate=lambda step: 0.05 * 0.8**step)


@pytest.mark.sampled(2)
@pytest.mark.usefixtures("always")
@pytest.mark.parametrize("action", ["evaluate the common model", "forward on rank 0", "save on rank 0"])
def test_what_a_script_does_between_steps_changes_nothing(action):
    script = Script()
    for step in range(10):
        script.train([step])
        if action == "evaluate the common model":
            script.common()
        elif hvd.rank() == 0 and action == "forward on rank 0":
            script.loss(step)
        elif hvd.rank() == 0:
            script.save()
    check_against_reference(script, "adamw", 10)


@pytest.mark.sampled(3)
@pytest.mark.usefixtures("always")
@pytest.mark.parametrize("writers", ["all", "the last rank"])
@pytest.mark.parametrize("when", ["between steps", "after the backward pass", "in a hook"])
def test_a_write_reaches_all_ranks_and_steps_block_for_a_while(writers, when):
    def write(*_):
        for parameter in script.model.parameters() if writers == "all" or hvd.rank() == hvd.size() - 1 else ():
            parameter.data.fill_(2.0)

    script = Script("sgd")
    script.train(range(6))
    script.optimizer.param_groups[0]["lr"] = 0.0
    if when == "in a hook":
        with script.optimizer.register_step_post_hook(write):
            script.train([6])
    elif when == "between steps":
        write()
    script.backward(7)
    if when == "after the backward pass":
        write()
    script.optimizer.step()
    are_late = late_steps(script, range(PAUSE_GROWTH * SHORT_PAUSE + 2))
    assert not are_late[0] and are_late[-1]
    assert flat(script.model).eq(2).all()
    script.check_agreement()


@pytest.mark.usefixtures("always")
@pytest.mark.parametrize("algorithm", [LATE, "gossip:delay=false", "mean"])
@pytest.mark.filterwarnings("ignore:The replicas have drifted apart")
def test_the_average_shows_and_keeps_the_write_of_one_rank(algorithm):
    script = Script("sgd", algorithm=algorithm)
    script.train(range(6))
    script.optimizer.param_groups[0]["lr"] = 0.0
    for parameter in script.model.parameters() if hvd.rank() == hvd.size() - 1 else ():
        nn.init.constant_(parameter, 2.0)
    assert script.common().eq(2).all()
    assert script.train(range(6, 9)).eq(2).all()


@pytest.mark.parametrize("algorithm", ["gossip", "mean"])
@pytest.mark.filterwarnings("ignore:The replicas have drifted apart")
def test_a_write_through_data_on_one_rank_reaches_all_in_the_next_blocking_step(algorithm):
    script = Script("sgd", algorithm=algorithm)
    script.train(range(10))
    script.optimizer.param_groups[0]["lr"] = 0.0
    for parameter in script.model.parameters() if hvd.rank() == hvd.size() - 1 else ():
        parameter.data.fill_(2.0)
    assert script.train([10]).eq(2).all()


@pytest.mark.usefixtures("always")
def test_the_average_is_the_common_model_for_a_layer_and_after_loading():
    script = Script()
    script.train(range(6))
    layer = next(script.model.children())
    with hvd.averaged(script.model):
        common, of_layer = flat(script.model), flat(layer)
    with hvd.averaged(layer):
        torch.testing.assert_close(flat(layer), of_layer, rtol=0, atol=1e-14)
    resumed = Script()
    resumed.model.load_state_dict(script.model.state_dict())
    resumed.optimizer.load_state_dict(copy.deepcopy(script.optimizer.state_dict()))
    torch.testing.assert_close(resumed.common(), common, rtol=0, atol=1e-14)
    assert torch.equal(resumed.train(range(6, 9)), script.train(range(6, 9)))


@pytest.mark.parametrize("algorithm", [LATE, "mean"])
def test_a_scheduler_that_has_joined_stays_behind_after_resuming(algorithm):
    def train(script, steps, rate):
        script.optimizer.param_groups[0]["lr"] = rate
        return script.train(steps)

    script = Script("sgd", algorithm=algorithm)
    script.train(range(5 if hvd.rank() else 3))
    hvd.join()
    resumed = Script("sgd", algorithm=algorithm)
    resumed.model.load_state_dict(script.model.state_dict())
    resumed.optimizer.load_state_dict(copy.deepcopy(script.optimizer.state_dict()))
    rate = 0.01 if hvd.rank() else 0.02
    assert torch.equal(train(resumed, [5], rate), train(script, [5], rate))


@pytest.mark.usefixtures("always")
def test_clamping_after_each_step_holds_for_the_common_model():
    script = Script()
    for step in range(20):
        script.train([step])
        for parameter in script.model.parameters():
            parameter.data.clamp_(-0.1, 0.1)
        assert script.common().abs().max() <= 0.1 + 1e-12
    script.check_agreement()


@pytest.mark.usefixtures("always")
@pytest.mark.parametrize("compression", ["none", "int4"])
@pytest.mark.parametrize("overflows", ["on rank 0", "everywhere"])
def test_an_overflow_never_reaches_the_common_state(compression, overflows):
    script = Script(dtype=torch.float32, compression=compression)
    scaler = torch.amp.GradScaler("cpu")
    for step in range(10):
        has_overflow = step in (0, 5, 6) and (overflows == "everywhere" or hvd.rank() == 0)
        script.optimizer.zero_grad()
        scaler.scale(script.loss(step) * (math.inf if has_overflow else 1)).backward()
        scaler.unscale_(script.optimizer)
        nn.utils.clip_grad_norm_(script.model.parameters(), 0.3)
        scaler.step(script.optimizer)
        scaler.update()
        assert flat(script.model).isfinite().all()
    script.check_agreement()
    assert script.common().isfinite().all()
    # The first step blocks, so all ranks skip it together.
    assert script.optimizer.state[script.model[0].weight]["step"] == (7 if overflows == "everywhere" else 9)


@pytest.mark.sampled(6)
@pytest.mark.usefixtures("early")
@pytest.mark.parametrize("nodes", NODES)
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
@pytest.mark.parametrize("name", OPTIMIZERS)
def test_a_resumed_script_is_equal_bit_for_bit(nodes, dtype, name, monkeypatch):
    pretend_nodes(monkeypatch, NODES[nodes][: hvd.size()])
    build = partial(Script, name, algorithm="gossip:delay=true,tolerance=100", dtype=dtype, width=101, clip=0.3)
    first = build()
    saved = []
    values = []
    for step in range(16):
        saved.append(first.save())
        values.append(first.train([step]))
    assert first.gossip.feedback.max_run > 2
    # A new job loads some states, and a job that has gone on rolls back to the others.
    for stop, script in zip(range(12), cycle([first, None])):
        script = script or build()
        script.load(saved[stop])
        assert torch.equal(script.train(range(stop, stop + 4)), values[stop + 3]), stop


def change_parameters(script, change):
    if change == "add":
        script.optimizer.add_param_group({"params": [nn.Parameter(torch.zeros(3, dtype=torch.float64))]})
    else:
        script.model[0].requires_grad_(False)


@pytest.mark.usefixtures("early")
@pytest.mark.parametrize("compression", ["none", "int4"])
@pytest.mark.parametrize("change", ["freeze", "add", "freeze before loading"])
def test_a_resumed_script_that_trains_other_parameters_is_equal_bit_for_bit(change, compression):
    build = partial(Script, algorithm="gossip:delay=true,tolerance=100", compression=compression)
    first = build()
    assert late_steps(first, range(9))[-1]
    saved = first.save()
    change_parameters(first, change)
    resumed = build()
    if change == "freeze before loading":
        change_parameters(resumed, change)
        resumed.train([0])
    resumed.load(saved)
    change_parameters(resumed, change)
    assert torch.equal(resumed.train(range(9, 20)), first.train(range(9, 20)))
    assert resumed.gossip.feedback == first.gossip.feedback
    assert_equal_on_all_ranks(flat(resumed.model[0]))


@pytest.mark.usefixtures("always")
def test_a_layer_that_is_frozen_after_loading_has_the_common_values_although_a_rank_writes():
    first = Script()
    first.train(range(8))
    with hvd.averaged(first.model):
        common = flat(first.model[0])
    script = Script()
    script.load(first.save())
    change_parameters(script, "freeze")
    if hvd.rank() == 0:
        script.model[-1].weight.data.zero_()
    script.train(range(8, 12))
    torch.testing.assert_close(flat(script.model[0]), common, rtol=0, atol=1e-14)
    assert_equal_on_all_ranks(flat(script.model[0]))
    script.check_agreement()


@pytest.mark.sampled(5)
@pytest.mark.usefixtures("always")
@pytest.mark.parametrize("route", ["rank 0 alone", "broadcast", "all load that of rank 0", "saved while averaged"])
@pytest.mark.parametrize("steps_before", [0, 5])
def test_ranks_agree_however_a_state_is_loaded(route, steps_before):
    first = Script()
    first.train(range(20))
    with hvd.averaged(first.model) if route == "saved while averaged" else torch.no_grad():
        saved = first.save()
    saved = hvd.broadcast_object(saved)
    script = Script()
    script.train(range(steps_before))
    if hvd.rank() == 0 or route not in ("rank 0 alone", "broadcast"):
        script.load(saved)
    if route == "broadcast":
        hvd.broadcast_parameters(script.model.state_dict(), 0)
        hvd.broadcast_optimizer_state(script.optimizer)
    expected = flat(first.model) - script.train(range(20, 23))
    script.check_agreement()
    # AdamW moves a value by about 0.03 in a step at most.
    assert expected.abs().max() < 0.12
    assert script.optimizer.state[script.model[0].weight]["step"] >= 22


@pytest.mark.usefixtures("always")
def test_a_job_that_blocks_continues_from_the_common_model():
    first = Script("sgd")
    first.train(range(8))
    script = Script("sgd", algorithm="gossip")
    script.load(first.save())
    script.optimizer.param_groups[0]["lr"] = 0.0
    assert torch.equal(script.train([8]), first.common())


@pytest.mark.sampled(2)
@pytest.mark.usefixtures("always")
@pytest.mark.parametrize("compression", ["none", "int4"])
def test_ranks_with_less_data_join(compression):
    script = Script(clip=0.3, compression=compression)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(script.optimizer, 0.99)
    for _ in range(2):
        for step in range(8 + 9 * hvd.rank()):
            script.train([step])
            scheduler.step()
        hvd.join()
        script.check_agreement()
    assert script.gossip.step_count == 2 * (8 + 9 * (hvd.size() - 1))
    assert loss(script.model, *batch(999, 100)) < loss(build_model(), *batch(999, 100))


@pytest.mark.usefixtures("always")
@pytest.mark.parametrize("change", ["freeze", "add", "set_graph"])
def test_a_change_of_the_parameters_or_the_graph_keeps_the_late_mean(change):
    script = Script("sgd", algorithm="gossip" if change == "set_graph" else LATE, overlap=False)
    twin = Script("sgd")
    twin.train(range(6))
    script.load(twin.save())
    script.optimizer.param_groups[0]["lr"] = 0.0
    script.train([6])
    if change == "freeze":
        script.model[0].requires_grad_(False)
    elif change == "add":
        script.optimizer.add_param_group({"params": [nn.Parameter(torch.zeros(3))]})
    else:
        script.optimizer.set_graph("ring")
    torch.testing.assert_close(script.train(range(7, 10)), twin.common())


@pytest.mark.sampled(2)
@pytest.mark.usefixtures("always")
@pytest.mark.parametrize("kind", ["cosine", "one cycle"])
def test_late_steps_go_on_with_one_schedule_after_a_rank_has_joined(kind):
    """The gradients do not depend on the weights, so the common model is that of the mean."""

    def train(algorithm):
        weights = nn.ParameterList([torch.zeros(5, dtype=torch.float64)])
        optimizer = hvd.DistributedOptimizer(torch.optim.SGD(weights, 0.1, momentum=0.5), algorithm=algorithm)
        schedulers = torch.optim.lr_scheduler
        one_cycle = partial(schedulers.OneCycleLR, max_lr=0.1, total_steps=50)
        scheduler = (partial(schedulers.CosineAnnealingLR, T_max=50) if kind == "cosine" else one_cycle)(optimizer)
        for steps in (1 + (hvd.rank() > 0), 20):
            for _ in range(steps):
                optimizer.zero_grad()
                ((1 + hvd.rank()) * weights[0].sum()).backward()
                optimizer.step()
                scheduler.step()
            is_late = optimizer.gossip.feedback.is_delayed
            hvd.join()
        with hvd.averaged(weights):
            return flat(weights), is_late

    found, is_late = train(LATE)
    assert is_late
    torch.testing.assert_close(found, train("mean")[0])


@pytest.mark.usefixtures("always")
def test_ranks_with_other_learning_rates_end_with_one_model():
    script = Script()
    script.train(range(5))
    script.optimizer.param_groups[0]["lr"] *= 1 + hvd.rank()
    script.train(range(5, 9))
    assert_equal_on_all_ranks(flat(script.model))
    script.check_agreement()


@pytest.mark.usefixtures("always")
def test_a_copy_of_the_model_and_shutting_down_need_no_late_mean():
    script = Script(compression="int4")
    values = script.train(range(5))
    assert torch.equal(flat(copy.deepcopy(script.model)), values)
    hvd.shutdown()
    assert flat(script.model).isfinite().all()
    assert script.optimizer.state_dict()["state"]


@pytest.mark.sampled(3)
@pytest.mark.parametrize("delay", [0, 2])
@pytest.mark.parametrize("transport", ["mpi", "gloo"])
def test_diloco_with_four_bits_equals_the_simulator(delay, transport):
    algorithm = f"diloco:period=4,delay={delay},compression=int4"
    sim = Simulator(build_model(width=101), hvd.size(), OPTIMIZERS["sgd"], loss, algorithm=algorithm)
    for step in range(19):
        sim.step(batch(step, hvd.size()))
    script = Script("sgd", algorithm=algorithm, transport=transport, width=101)
    torch.testing.assert_close(script.train(range(19)), flat(sim.stack.replica(hvd.rank())), rtol=0, atol=1e-6)
    assert script.optimizer.gossip.traffic.bytes == sim.traffic.bytes
