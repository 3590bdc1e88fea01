"""Gossip with delayed averages on ranks: the simulator's results, whatever a script does meanwhile."""

import pytest
import torch
from adaptive_reference import OPTIMIZERS, batch, build_model, flat, loss
from jobs.scripts.forced_plans import always_delay
from tours import EXACT, take_tour

from hvd_gossip import torch as hvd
from hvd_gossip.comm.runtime import world
from hvd_gossip.sim import Simulator

from .test_adaptive_groups import Script

DELAYED = "adaptive_groups:delay=true,tolerance=0.05"


@pytest.fixture(autouse=True)
def _started():
    hvd.init()
    yield
    hvd.shutdown()


@pytest.fixture
def always(monkeypatch):
    """Delay every average but the first, whatever the excess loss."""
    always_delay(monkeypatch.setattr)


def overlapped(name="adamw", **options):
    return Script(name, algorithm=DELAYED, overlap=True, **options)


@pytest.mark.parametrize("name", OPTIMIZERS)
@pytest.mark.parametrize("carrier", ["shared memory", "messages", "gloo"])
def test_ranks_equal_the_simulator_with_both_kinds_of_averages(name, carrier, monkeypatch):
    monkeypatch.setenv("HVD_GOSSIP_SHARED_MEMORY", str(int(carrier == "shared memory")))
    sim = Simulator(build_model(), hvd.size(), OPTIMIZERS[name], loss, algorithm=DELAYED)
    for step in range(70):
        sim.step(batch(step, hvd.size()))
    script = overlapped(name, parts=True, transport="gloo" if carrier == "gloo" else "mpi")
    torch.testing.assert_close(script.train(range(70)), flat(sim.stack.replica(hvd.rank())), rtol=0, atol=1e-8)
    script.check_agreement()
    assert hvd.size() == 1 or 0.2 < script.gossip.feedback.summary()["delayed_part"] < 0.9


@pytest.mark.usefixtures("always")
@pytest.mark.parametrize("options", [{}, {"transport": "gloo"}, {"compression": hvd.Compression.bf16}])
def test_overlap_changes_no_bit_and_the_average_is_in_progress_between_steps(options):
    script = overlapped(dtype=torch.float32, **options)
    expected = Script(algorithm=DELAYED, dtype=torch.float32, **options).train(range(12))
    assert torch.equal(script.train(range(12)), expected)
    # The average of the parameters, and that of the squared gradients.
    assert script.gossip.pending.count == 2 * (hvd.size() > 1)


@pytest.mark.parametrize(
    ("algorithm", "overlap", "has_nodes", "delays"),
    [
        ("auto", True, True, True),
        ("gossip", True, False, False),
        ("gossip", False, True, True),
        ("adaptive_groups", True, True, True),
        ("adaptive_groups", False, True, False),
        ("adaptive_groups:delay=false", True, True, False),
    ],
)
def test_averages_are_delayed_by_default_only_between_nodes_with_few_bits_or_overlap(
    algorithm, overlap, has_nodes, delays, monkeypatch, caplog
):
    monkeypatch.setattr(world.World, "spans_nodes", has_nodes)
    script = Script(algorithm=algorithm, overlap=overlap)
    script.train(range(2))
    assert script.gossip.may_delay == (delays and hvd.size() > 1)
    assert ("one step late" in caplog.text) == (script.gossip.may_delay and hvd.rank() == 0)


@pytest.mark.ranks(2, 3, 4, 6, 7, reason="a single rank has no controller")
def test_a_resumed_script_is_equal_bit_for_bit():
    first = Script(algorithm=EXACT, overlap=True)
    tour = take_tour(first)
    for stop in tour.transitions:
        for script in (Script(algorithm=EXACT, overlap=True), first):
            script.load(tour.saved[stop])
            assert torch.equal(tour.replay(script, stop), tour.values_after(stop))


@pytest.mark.usefixtures("always")
@pytest.mark.parametrize("evaluates", [False, True])
def test_a_script_that_clamps_after_each_step_resumes_bit_for_bit(evaluates):
    def train(script, steps):
        for step in steps:
            script.train([step])
            for parameter in script.model.parameters():
                parameter.data.clamp_(-0.3, 0.3)
        return flat(script.model)

    first = overlapped()
    train(first, range(7))
    saved = first.save()
    if evaluates:
        with hvd.averaged(first.model):
            first.loss(0)
    expected = train(first, range(7, 12))
    for script in (overlapped(), first):
        script.load(saved)
        assert torch.equal(train(script, range(7, 12)), expected)


def test_a_job_without_delays_applies_the_average_that_a_state_still_owes(always, monkeypatch):
    first = overlapped("sgd")
    first.train(range(8))
    monkeypatch.undo()
    script = Script("sgd")
    script.load(first.save())
    script.train(range(8, 20))
    script.check_agreement()
    assert hvd.size() == 1 or not script.gossip.feedback.is_delayed


@pytest.mark.usefixtures("always")
@pytest.mark.parametrize("action", ["evaluate the mean", "forward on rank 0", "load on rank 0", "closure"])
def test_what_a_script_does_between_steps_changes_no_bit(action):
    expected = overlapped().train(range(30))
    script = overlapped()
    for step in range(30):
        if action == "closure":
            script.optimizer.zero_grad()
            script.optimizer.step(lambda step=step: script.loss(step).backward())
        else:
            script.train([step])
        if action == "evaluate the mean":
            with hvd.averaged(script.model):
                script.loss(step)
        elif hvd.rank() == 0 and action == "forward on rank 0":
            script.loss(step)
        elif hvd.rank() == 0 and action == "load on rank 0":
            script.load(script.save())
    with hvd.averaged(script.model):
        pass
    assert torch.equal(flat(script.model), expected)


@pytest.mark.usefixtures("always")
def test_weights_that_are_loaded_during_an_average_replace_it():
    script = overlapped("sgd")
    script.train(range(6))
    script.optimizer.param_groups[0]["lr"] = 0.0
    for parameter in script.model.parameters():
        parameter.data.fill_(2.0)
    assert script.train([6]).eq(2).all()


@pytest.mark.ranks(2, 3, 4, 6, 7, reason="a single rank has no controller")
def test_ranks_with_less_data_join():
    script = Script(algorithm=EXACT, overlap=True)
    # Rank 0 has joined while the others go through all modes.
    if hvd.rank():
        take_tour(script)
    hvd.join()
    script.train(range(8 + 9 * hvd.rank()))
    hvd.join()
    script.check_agreement()
    assert flat(script.model).abs().max() < 5


@pytest.mark.usefixtures("always")
def test_set_graph_ends_the_delay(monkeypatch):
    monkeypatch.setattr(world.World, "spans_nodes", True)
    script = Script(overlap=True)
    script.train(range(6))
    script.optimizer.set_graph("complete")
    values = script.train([6])
    torch.testing.assert_close(values, hvd.allreduce(values))


@pytest.mark.usefixtures("always")
def test_a_layer_that_is_frozen_during_an_average_still_gets_it():
    script = Script(algorithm="adaptive_groups:delay=true,tolerance=1e-9", overlap=True)
    script.train(range(20))
    script.model[0].requires_grad_(False)
    script.train(range(20, 24))
    frozen = flat(script.model[0])
    torch.testing.assert_close(frozen, hvd.allreduce(frozen))


@pytest.mark.usefixtures("always")
def test_an_optimizer_that_needs_its_closure_keeps_it():
    model = build_model()
    optimizer = hvd.DistributedOptimizer(torch.optim.LBFGS(model.parameters(), max_iter=2), algorithm=DELAYED)
    data = [part[0] for part in batch(0, 1)]

    def closure():
        optimizer.zero_grad()
        value = loss(model, *data)
        value.backward()
        return value

    losses = [float(optimizer.step(closure).detach()) for _ in range(4)]
    assert losses[-1] < losses[0] / 2
