"""Virtual time: what is averaged, how long it takes, and who waits for whom."""

from __future__ import annotations

import io

import numpy as np
import pytest
import torch
from torch import nn

from hvd_gossip.cli.parsers import make_parser
from hvd_gossip.dbench.experiment import to_arguments
from hvd_gossip.graphs import FunctionSchedule, MatrixTopology, ring, schedule
from hvd_gossip.graphs.analysis.cost import gossip_cost, ring_allreduce_cost, tree_allreduce_cost
from hvd_gossip.graphs.analysis.machine import Link, Machine
from hvd_gossip.sim import EventSimulator, Simulator
from hvd_gossip.sim.compute_times import ComputeTimes
from hvd_gossip.sim.step_clock import StepClock
from hvd_gossip.train import setup
from hvd_gossip.train.backends.simulated import SimulatedBackend
from hvd_gossip.train.backends.simulated_asynchronous import AsynchronousSimulation
from hvd_gossip.train.options import ClockConfig, DataConfig, TrainConfig

FREE = Link(latency=0.0, bandwidth=1e300)
SLOW = Machine(2, Link(0.002, 1e5, 0.001), Link(0.01, 2e4, 0.003))
"""Exchanges take about as long as a step."""


def batch_of(rank, step, size=4):
    draw = torch.Generator().manual_seed(1000 * rank + step)
    return torch.randn(size, 3, generator=draw, dtype=torch.float64), torch.randint(2, (size,), generator=draw)


def build(
    n,
    algorithm="adpsgd",
    graph="ring",
    machine=SLOW,
    times="lognormal:mean=0.1,sigma=0.5",
    stragglers=(),
    seed=0,
    compression=None,
):
    """Return a simulation of small linear models in float64, which takes the batches of a replica in order."""
    torch.manual_seed(0)
    sim = Simulator(
        nn.Linear(3, 2).double(),
        n,
        lambda p: torch.optim.SGD(p, lr=0.1, momentum=0.5),
        graph=schedule(graph, n, seed),
        algorithm=algorithm,
        compression=compression,
        uneven=True,
    )
    taken = [0] * n

    def next_batch(rank):
        taken[rank] += 1
        return batch_of(rank, taken[rank] - 1)

    events = EventSimulator(sim, next_batch, ComputeTimes(n, times, stragglers, seed), machine, seed)
    return events, taken


def drain(events):
    """Let all exchanges end, without any further step."""
    while events.queue.state_dict()["events"]:
        event = events.queue.next()
        if event[0] != "computed":
            events.exchanges.occur(event)


@pytest.mark.sampled(4)
@pytest.mark.parametrize("machine", [SLOW, Machine(1, FREE, FREE), Machine(8, FREE, FREE), Machine(3)])
@pytest.mark.parametrize("algorithm", ["adpsgd", "adpsgd:weight=0.3,rate=2,partner=free", "adpsgd:staleness=1"])
@pytest.mark.parametrize("compression", [None, torch.bfloat16], ids=str)
def test_exchanges_preserve_the_sum(machine, algorithm, compression):
    """The sum of all x changes by the learners' own updates alone."""
    events, _ = build(8, algorithm, "exponential", machine, compression=compression)
    x = events.sim.stack.buffers[0]
    expected, update = x.sum(dim=0), events.sim.optimizers.update_block

    def counted_update(rank, feedback):
        before = x[rank].clone()
        update(rank, feedback)
        expected.add_(x[rank] - before)

    events.sim.optimizers.update_block = counted_update
    events.run(100)
    drain(events)
    torch.testing.assert_close(x.sum(dim=0), expected, rtol=0, atol=1e-12)
    assert all(agent.is_idle for agent in events.exchanges.agents) and not any(events.exchanges.is_held)
    assert min(events.exchanges.changes) > 2


def test_compression_lets_a_busy_link_carry_more_exchanges():
    busy = Machine(1, FREE, Link(0.0, 200.0))
    traffic = {}
    for compression in (None, torch.bfloat16):
        events, _ = build(4, "adpsgd:rate=8", "random_matching", busy, compression=compression)
        events.run(400)
        traffic[compression] = events.sim.mixer.traffic
    exact, rounded = traffic.values()
    values = events.sim.stack.buffers[0].shape[1]
    assert exact.bytes / exact.neighbors == pytest.approx(8 * values, rel=0.05)
    assert rounded.bytes / rounded.neighbors == pytest.approx(2 * values, rel=0.05)
    assert rounded.neighbors > 3.5 * exact.neighbors


@pytest.mark.exhaustive
def test_the_momentum_keeps_the_mean_of_both_copies_and_mixes_faster():
    """2 x + z, summed over replicas, is kept; on a ring of 32 the replicas agree sooner, with as many exchanges."""
    distances = {}
    for algorithm in ("adpsgd", "a2cid2"):
        events, _ = build(32, algorithm, machine=Machine(1, FREE, FREE), times="exponential:mean=0.1")
        events.sim.optimizers.update_block = lambda rank, feedback: None
        x = events.sim.stack.buffers[0]
        x.copy_(torch.cos(torch.arange(32) * 2 * torch.pi / 32)[:, None].expand_as(x))  # the slowest mode
        before = 2 * x.sum(dim=0)
        events.run(32 * 60)
        z = events.momentum.z
        torch.testing.assert_close(2 * x.sum(dim=0) + (z[0].sum(dim=0) if z else 0), before, rtol=0, atol=1e-11)
        distances[algorithm] = float((x - x.mean(dim=0)).norm())
    assert distances["a2cid2"] < 0.7 * distances["adpsgd"]


def test_the_same_seed_gives_the_same_run():
    runs = [build(6, seed=seed)[0] for seed in (1, 1, 2)]
    losses = [torch.stack([loss for _, loss in events.run(100)]) for events in runs]
    assert losses[0].equal(losses[1]) and not losses[0].equal(losses[2])
    assert runs[0].seconds == runs[1].seconds != runs[2].seconds


@pytest.mark.parametrize("ranks_per_node", [1, 8])
def test_pairs_that_keep_pace_average_once_a_round(ranks_per_node):
    """`x(t+1) = W(t) (x(t) + u(g(y(t))))` with y(t+1) = x(t) + u, before its average, on links without cost."""
    n, steps, machine = 8, 12, Machine(ranks_per_node, FREE, FREE)
    events, _ = build(n, graph="random_matching", machine=machine, times="constant:seconds=0.1")
    x = events.sim.stack.buffers[0].clone()
    pairs, layout = schedule("random_matching", n, 0), events.sim.stack.layout
    pulled, momentum = x.clone(), torch.zeros_like(x)
    events.run(n * steps)
    assert events.seconds == pytest.approx(0.1 * steps)
    drain(events)
    for step in range(steps):
        for rank in range(n):
            weight, bias = (slot.view([pulled[rank]]).clone().requires_grad_() for slot in layout.slots)
            inputs, labels = batch_of(rank, step)
            loss = nn.functional.cross_entropy(inputs @ weight.T + bias, labels)
            gradient = torch.zeros_like(x[rank])
            for slot, part in zip(layout.slots, torch.autograd.grad(loss, (weight, bias)), strict=True):
                slot.view([gradient]).copy_(part)
            momentum[rank] = 0.5 * momentum[rank] + gradient
            x[rank] -= 0.1 * momentum[rank]
        pulled = x.clone()
        x = torch.from_numpy(pairs(step).matrix() @ x.numpy())
    torch.testing.assert_close(events.sim.stack.buffers[0], x, rtol=1e-12, atol=1e-12)


def test_an_exchange_takes_the_time_of_its_messages():
    """Between nodes two latencies, four overheads and one transfer; within a node half of the former."""
    for machine, link, messages in (
        (Machine(1, FREE, SLOW.inter_node), SLOW.inter_node, 2),
        (SLOW, SLOW.intra_node, 1),
    ):
        events, _ = build(2, machine=machine, times="constant:seconds=10")
        events.run(2)
        drain(events)
        nbytes = events.sim.stack.buffers[0][0].nbytes
        expected = messages * (link.latency + 2 * link.overhead) + nbytes / link.bandwidth
        record = events.pace.record()
        assert record["exchanges"] == [1, 1]
        # The higher rank is not held before the first bytes arrive.
        assert max(record["exchange_seconds"]) == pytest.approx(expected)


def test_ranks_of_a_node_share_its_link():
    """Four pairs between two nodes begin at once: offers pass the link one by one, and answers just behind them."""
    pairs = MatrixTopology("pairs", np.kron(np.full((2, 2), 0.5), np.eye(4)))
    graph = FunctionSchedule("pairs first", 8, lambda round, epoch: ring(8) if round else pairs)
    events, _ = build(8, graph=graph, machine=Machine(4, FREE, Link(0.0, 1e3)), times="constant:seconds=99")
    events.run(8)
    drain(events)
    transfer = events.sim.stack.buffers[0][0].nbytes / 1e3
    held = events.pace.record()["exchange_seconds"]
    assert sorted(held[:4]) == pytest.approx([k * transfer for k in (1, 2, 3, 4)])
    assert held[4:] == pytest.approx([transfer] * 4)


@pytest.mark.parametrize(("n", "name"), [(4, "adpsgd"), (6, "adpsgd"), (6, "a2cid2")])
def test_a_resumed_run_continues_exactly(n, name):
    """With exchanges on their way, waiting replicas and momentum; the state passes through a file."""
    options = {"algorithm": f"{name}:staleness=2,rate=1.5", "stragglers": ["slow:rank=1,factor=5"]}
    events, taken = build(n, **options)
    events.run(7 * n)
    file = io.BytesIO()
    torch.save(events.state_dict(), file)
    file.seek(0)
    resumed, taken_by_resumed = build(n, **options)
    resumed.load_state_dict(torch.load(file, weights_only=True))
    taken_by_resumed[:] = taken
    for _ in range(3):
        losses = [torch.stack([loss for _, loss in run.run(11)]) for run in (events, resumed)]
        assert losses[0].equal(losses[1])
    assert events.sim.stack.buffers[0].equal(resumed.sim.stack.buffers[0])
    assert (events.seconds, events.pace.record()) == (resumed.seconds, resumed.pace.record())


def test_staleness_bounds_the_lead():
    events, _ = build(6, "adpsgd:staleness=3", stragglers=["slow:rank=2,factor=10"], times="constant:seconds=0.1")
    for _ in range(30):
        events.run(3)
        assert events.steps.max() - events.steps.min() <= 3
    record = events.pace.record()
    assert record["wait_seconds"][2] == 0 and min(record["wait_seconds"][:2]) > 1


def test_a_replica_without_data_takes_part_in_exchanges():
    events, _ = build(4, machine=Machine())
    with_data = events._next_batch
    events._next_batch = lambda rank: with_data(rank) if rank else None
    events.run(60)
    assert events.steps[0] == 0 and events.exchanges.changes[0] > 5


def synchronous(n, machine, method="dpsgd", graph="ring", stragglers=(), hidden=False, steps=1):
    """Return the clock after some steps of a small model."""
    sim = Simulator(nn.Linear(50, 2), n, lambda p: torch.optim.SGD(p, lr=0.1), graph=graph, algorithm=method)
    times = ComputeTimes(n, "constant:seconds=0.1", stragglers)
    clock = StepClock(sim.mixer, times, machine, is_hidden=hidden)
    sim.mixer = clock.mixer
    for step in range(steps):
        with clock.step(step, np.ones(n, bool)):
            sim.step((torch.zeros(n, 1, 50), torch.zeros(n, 1, dtype=torch.int64)))
    return clock, sim.stack.buffers[0][0].nbytes


def test_a_synchronous_step_takes_computation_and_links():
    """By the formulas of `graphs.analysis.cost`; overlap saves the shorter of the two."""
    n, steps = 8, 5
    for machine in (SLOW, Machine(1, FREE, Link(1.0, 1e6))):
        clock, nbytes = synchronous(n, machine, steps=steps)
        gossip = gossip_cost(ring(n), nbytes, machine, 1).seconds
        assert clock.seconds == pytest.approx(steps * (0.1 + gossip))
        clock, _ = synchronous(n, machine, "delayed", hidden=True, steps=steps)
        assert clock.seconds == pytest.approx(steps * max(0.1, gossip))
        clock, _ = synchronous(n, machine, "allreduce", steps=steps)
        allreduce = min(cost(n, nbytes, machine, 1).seconds for cost in (ring_allreduce_cost, tree_allreduce_cost))
        assert clock.seconds == pytest.approx(steps * (0.1 + allreduce))
        record = clock.pace.record()
        assert record["steps"] == record["exchanges"] == [steps] * n
        assert record["wait_seconds"] == pytest.approx([0] * n, abs=1e-9)
    assert synchronous(n, SLOW, "solo", steps=steps)[0].seconds == pytest.approx(steps * 0.1)


def test_a_straggler_slows_synchronous_replicas_only():
    """One of 64 is ten times slower: allreduce and a ring go at its pace, learners of AD-PSGD at their own."""
    n, straggler = 64, ["slow:rank=5,factor=10"]
    clock, _ = synchronous(n, Machine(), "allreduce", stragglers=straggler, steps=10)
    assert clock.times.min() == pytest.approx(10.0, rel=0.01)
    sim_clock, _ = synchronous(n, Machine(), stragglers=straggler, steps=n // 2)
    before = sim_clock.times
    # The delay passes on by one neighbor a step, and has reached all after n/2 of them.
    later, _ = synchronous(n, Machine(), stragglers=straggler, steps=n // 2 + 10)
    assert later.times - before == pytest.approx(np.full(n, 10.0), rel=0.01)
    events, _ = build(n, machine=Machine(), times="constant:seconds=0.1", stragglers=straggler)
    events.run(20 * n)
    rates = np.delete(events.steps, 5) / events.seconds
    assert rates.min() >= 0.9 / 0.1
    assert events.steps[5] <= 0.11 * events.steps.max()


def test_compute_times():
    """Means are those asked for; times are a function of seed and step."""
    for text in ("lognormal:mean=0.2,sigma=1", "exponential:mean=0.2", "constant:seconds=0.2"):
        times = ComputeTimes(1000, text, seed=3)
        assert np.mean([times(step) for step in range(200)]) == pytest.approx(0.2, rel=0.02)
        assert (times(7) == ComputeTimes(1000, text, seed=3)(7)).all()
    paused = ComputeTimes(1000, "constant:seconds=1", ["pause:probability=0.25,seconds=8", "slow:rank=0,factor=3"])
    assert np.mean([paused(step)[1:] for step in range(50)]) == pytest.approx(3, rel=0.05)
    assert set(np.unique(paused(0)[0])) <= {3.0, 27.0}


def test_a_trace_is_replayed_in_order(tmp_path):
    (tmp_path / "trace.txt").write_text("1\n2\n4\n")
    times = ComputeTimes(20, f"trace:path={tmp_path}/trace.txt")
    steps = np.stack([times(step) for step in range(3)])
    assert (np.sort(steps, axis=0) == [[1], [2], [4]]).all()
    assert set(steps[0]) == {1, 2, 4}


@pytest.mark.parametrize(
    ("clock", "message"),
    [
        ({"compute_time": "constant:seconds=0"}, "seconds = 0, expected a number from"),
        ({"compute_time": "lognormal"}, "mean"),
        ({"compute_time": "gamma:mean=1"}, "unknown compute time 'gamma'"),
        ({"compute_time": "trace:path=/nowhere"}, "cannot be read"),
        ({"stragglers": "slow:rank=4,factor=10"}, "rank must be between 0 and 3"),
        ({"stragglers": ["pause:probability=2,seconds=1"]}, "probability = 2"),
        ({"link": "inter_node:speed=3"}, "speed"),
    ],
)
def test_impossible_options(clock, message):
    with pytest.raises(ValueError, match=message):
        setup.check(TrainConfig(clock=ClockConfig(**clock)), 4)


def test_experiments_pass_the_options_on():
    """Lists of an experiment's file arrive as lists."""
    options = {
        "clock.stragglers": ["slow:rank=0,factor=2", "slow:rank=1,factor=3"],
        "clock.link": "intra_node:latency=1",
    }
    arguments = make_parser().parse_args(["simulate", "-n", "4", *to_arguments(options)])
    assert arguments.simulate.clock.stragglers == options["clock.stragglers"]
    assert arguments.simulate.clock.link == options["clock.link"]


def backend(algorithm, **options):
    clock = ClockConfig(stragglers=["slow:rank=0,factor=3"], ranks_per_node=2)
    config = TrainConfig(algorithm=algorithm, graph="ring", n=4, clock=clock, epochs=2, **options)
    parts = setup.build(config, 4)
    return (AsynchronousSimulation if parts.algorithm.asynchronous else SimulatedBackend)(parts)


def train_epoch(replicas, epoch, steps=None):
    replicas.start_epoch(epoch)
    for _ in range(steps or replicas.steps_per_epoch):
        replicas.load_batches()
        replicas.step()


@pytest.mark.sampled(4)
@pytest.mark.parametrize(
    ("algorithm", "data"),
    [
        ("adpsgd", {}),
        ("adpsgd", {"dirichlet": 0.2}),
        ("adpsgd", {"sharding": "dynamic"}),
        ("dpsgd", {"dirichlet": 0.2}),
    ],
)
def test_a_resumed_epoch_is_the_same(algorithm, data):
    """Data, augmentation and clock included, on the training run's own backend."""
    first, second = (backend(algorithm, data=DataConfig(**data)) for _ in range(2))
    train_epoch(first, 0)
    record = first.details()
    assert record["modelled_seconds"] > 0.1 and len(record["asynchrony"]["steps"]) == 4
    file = io.BytesIO()
    torch.save(first.state_dict(), file)
    file.seek(0)
    second.load_state_dict(torch.load(file, weights_only=True))
    for replicas in (first, second):
        train_epoch(replicas, 1, steps=8)
    torch.testing.assert_close(first.losses(), second.losses(), rtol=0, atol=0, equal_nan=True)
    assert first.details() == second.details()
    assert first.sim.stack.buffers[0].equal(second.sim.stack.buffers[0])


def test_fast_replicas_begin_their_next_pass():
    replicas = backend("adpsgd")
    train_epoch(replicas, 0)
    steps = replicas.details()["asynchrony"]["steps"]
    assert sum(steps) == 4 * replicas.steps_per_epoch
    assert [passes.epoch for passes in replicas._passes] == [0, 1, 1, 1]
    assert steps[0] < replicas.steps_per_epoch < min(steps[1:])


def test_fast_replicas_take_more_of_a_shared_order():
    """Every sample once an epoch, whoever takes it."""
    replicas = backend("adpsgd", data=DataConfig(sharding="dynamic"))
    (passes,) = replicas._passes
    order = list(passes._order)
    passes.set(0, 0)
    assert sorted(index for batch in order for index in batch) == list(range(len(replicas.task.train)))
    train_epoch(replicas, 0)
    assert replicas.steps_per_epoch == -(-len(order) // 4)
    passes.set(0, 0)
    assert list(passes._order) == order
    steps = replicas.details()["asynchrony"]["steps"]
    assert steps[0] < min(steps[1:])


def test_the_learning_rate_follows_the_steps_of_replicas_with_skewed_shards():
    replicas = backend("adpsgd", data=DataConfig(dirichlet=0.1))
    train_epoch(replicas, 0, steps=2)
    assert replicas.position == 2
