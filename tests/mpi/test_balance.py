"""Balanced batches and the times of steps. The clock advances only when a test says so."""

import logging
import socket
import weakref
from collections import deque
from concurrent.futures import ThreadPoolExecutor
from itertools import chain, islice
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from code_blocks import examples
from mean_scripts import loss_of, network, pretend_nodes, sgd
from pretended_cuda import pretended_cuda
from torch.nn.utils import parameters_to_vector
from torch.utils.data import (
    ConcatDataset,
    DataLoader,
    DistributedSampler,
    IterableDataset,
    Subset,
    WeightedRandomSampler,
)

from hvd_gossip import torch as hvd
from hvd_gossip.balance import mistakes, monitor, pace
from hvd_gossip.balance.monitor import Obstacle, Remedy
from hvd_gossip.comm.runtime import world
from hvd_gossip.utils import timer as timers

pytestmark = pytest.mark.usefixtures("initialized")
several_ranks = pytest.mark.ranks(2, 4, reason="one rank has nobody to wait for")
two_workers = pytest.mark.filterwarnings("ignore:This DataLoader will create")
"""PyTorch warns if a rank is bound to a single core."""
FORKED_WORKERS = {"num_workers": 2, "multiprocessing_context": "fork"}


@pytest.fixture(autouse=True)
def clock(monkeypatch):
    clock = SimpleNamespace(seconds=0.0)
    monkeypatch.setattr(timers, "time", SimpleNamespace(perf_counter=lambda: clock.seconds))
    monkeypatch.setattr(pace, "time", timers.time)
    monkeypatch.setattr(timers.timer, "__dict__", vars(timers.Timer()))
    timers.timer.follow_thread()
    monkeypatch.setattr(monitor.training, "__dict__", vars(monitor.Training(is_timed=True)))
    return clock


@pytest.fixture
def hints(monkeypatch):
    lines = []
    monkeypatch.setattr(logging.getLogger(monitor.__name__), "warning", lines.append)
    return lines


def slowness():
    return 3 if hvd.rank() == hvd.size() - 1 else 1


def compute(clock, seconds, exchange=0.0):
    """Compute, wait for the slowest rank, and exchange."""
    clock.seconds += seconds
    with timers.Blocked():
        clock.seconds += max(world.current().allgather(seconds)) - seconds + exchange


def global_batches(loader, clock, steps=None):
    """Return the samples that have a weight in each step, and check that these weights are equal."""
    batches = []
    for batch in islice(loader, steps):
        clock.seconds += slowness() * len(batch)
        parts = [part for part in world.current().allgather((batch.tolist(), loader.weight)) if part[1]]
        batches.append([sample for samples, _ in parts for sample in samples])
        assert [weight / len(samples) for samples, weight in parts] == pytest.approx(
            [hvd.size() / len(batches[-1])] * len(parts)
        )
    return batches


def plain_loader(dataset, epoch):
    sampler = DistributedSampler(dataset, 1, 0)
    sampler.set_epoch(epoch)
    return DataLoader(dataset, 8 * hvd.size(), sampler=sampler)


def expected_batches(dataset, epoch):
    return [batch.tolist() for batch in plain_loader(dataset, epoch)]


@pytest.mark.sampled(4)
@pytest.mark.parametrize(("rest", "has_workers"), [(0, False), (1, False), (3, True), (7, False)])
def test_global_batches_do_not_depend_on_the_shares(clock, rest, has_workers):
    dataset = range(20 * 8 * hvd.size() + rest)
    # The ranks prefetch differently far.
    workers = {"num_workers": 1, "prefetch_factor": 5 - hvd.rank(), "persistent_workers": hvd.rank() == 0}
    loader = hvd.BalancedLoader(dataset, 8, shuffle=True, **(workers if has_workers and hvd.rank() != 1 else {}))
    assert len(loader) == 20 + bool(rest)
    for epoch in range(2):
        assert global_batches(loader, clock) == expected_batches(dataset, epoch)
    assert loader.shares == {1: [8], 2: [12, 4], 4: [10, 10, 9, 3]}[hvd.size()]


def test_drop_last(clock):
    loader = hvd.BalancedLoader(range(2 * hvd.size() + 1), 2, drop_last=True)
    assert global_batches(loader, clock) == [list(range(2 * hvd.size()))]
    assert len(loader) == 1


@several_ranks
def test_each_rank_has_its_own_limit(clock):
    loader = hvd.BalancedLoader(range(1000), 8, max_batch_size=5 if hvd.rank() == 0 else 20)
    assert loader.shares[0] == 5
    global_batches(loader, clock)
    assert loader.shares == {2: [5, 11], 4: [5, 12, 12, 3]}[hvd.size()]


@several_ranks
def test_fixed_shares_stay(clock):
    shares = [1, *[8] * (hvd.size() - 2), 15]
    loader = hvd.BalancedLoader(range(1000), 8, shuffle=True, shares=shares)
    assert global_batches(loader, clock) == expected_batches(range(1000), 0)
    assert loader.shares == shares


def test_an_epoch_that_is_set_again_starts_over_and_a_loaded_one_continues(clock):
    dataset = range(999)
    loader = hvd.BalancedLoader(dataset, 8, shuffle=True)
    loader.set_epoch(3)
    expected = expected_batches(dataset, 3)
    assert global_batches(loader, clock, 5) == expected[:5]
    loader.sampler.set_epoch(3)
    assert global_batches(loader, clock, 14) == expected[:14]
    # This is format 1.
    order = {"len(dataset)": 999, "shuffle": True, "seed": 0}
    state = {"format": 1, "epoch": 3, "samples": 14 * 8 * hvd.size(), "order": order}
    assert loader.state_dict() == state
    for epoch, rest in ((3, expected[14:]), (4, expected_batches(dataset, 4))):
        resumed = hvd.BalancedLoader(dataset, 8, shuffle=True)
        resumed.load_state_dict(state)
        resumed.set_epoch(epoch)
        assert global_batches(resumed, clock) == rest
    with pytest.raises(ValueError, match=r"saved with .*'seed': 0"):
        hvd.BalancedLoader(dataset, 8, shuffle=True, seed=1).load_state_dict(state)
    with pytest.raises(ValueError, match="in format 1"):
        loader.load_state_dict(state | {"format": 2})


@pytest.mark.parametrize("drop_last", [False, True])
@pytest.mark.parametrize("counts_steps", [False, True])
def test_a_loop_that_sets_the_epoch_resumes_from_every_step(drop_last, counts_steps):
    def run(state=None, step=0):
        loader = hvd.BalancedLoader(range(5 * hvd.size()), 2, True, drop_last=drop_last, manual_weighting=True)
        if state:
            loader.load_state_dict(state)
        steps = []
        for epoch in range(step // len(loader) if counts_steps else loader.epoch, 3):
            loader.set_epoch(epoch)
            steps += [(batch.tolist(), loader.state_dict()) for batch in loader]
        return steps

    whole = run()
    assert len(whole) == (6 if drop_last else 9)
    for step, (_, state) in enumerate(whole, 1):
        assert run(state, step) == whole[step:]


@pytest.mark.parametrize(("drop_last", "done", "left"), [(False, 2, 1), (False, 3, 0), (True, 1, 1), (True, 2, 0)])
def test_an_empty_rest_of_an_epoch_is_refused_until_the_script_knows_the_epoch(drop_last, done, left):
    loader = hvd.BalancedLoader(range(5 * hvd.size()), 2, drop_last=drop_last, manual_weighting=True)
    states = [loader.state_dict() for _ in loader]
    loader.load_state_dict(states[done - 1])
    if not left:
        # A log line on one rank does not count.
        assert hvd.rank() != 1 or loader.epoch == 0
        with pytest.raises(ValueError, match=r"after the last batch of epoch 0.*set_epoch"):
            list(loader)
        assert loader.state_dict() == states[done - 1]
        assert loader.epoch == 0
    assert [len(list(loader)), len(list(loader))] == [left, len(loader)]


def test_ranks_that_break_one_batch_apart_meet_in_the_next_pass(clock):
    loader = hvd.BalancedLoader(range(999), 8, shuffle=True)
    assert all(loader.weight for _ in islice(loader, 4 + hvd.rank() % 2))
    assert global_batches(loader, clock) == expected_batches(range(999), 1)


def test_an_elastic_state_returns_to_its_commit(clock):
    loader = hvd.BalancedLoader(range(999), 8, shuffle=True)
    state = hvd.elastic.TorchState(loader=loader)
    global_batches(loader, clock, 3)
    state.commit()
    global_batches(loader, clock)
    state.restore()
    state.sync()
    assert global_batches(loader, clock) == expected_batches(range(999), 0)[3:]


def train(loader, clock, passes=1, kind=sgd, device="cpu", **options):
    model = network().to(device)
    optimizer = kind(model.parameters())
    is_balanced = isinstance(loader, hvd.BalancedLoader)
    if is_balanced:
        optimizer = hvd.DistributedOptimizer(optimizer, backward_passes_per_step=passes, **options)
    for number, inputs in enumerate(loader, 1):
        (loss_of(model, inputs.to(device)) * (loader.weight if is_balanced else 1) / passes).backward()
        clock.seconds += slowness() * len(inputs)
        if number % passes == 0:
            optimizer.step()
            optimizer.zero_grad()
    with hvd.averaged(model):
        return parameters_to_vector(model.parameters()).detach().cpu()


def samples():
    return torch.randn(29 * 8 * hvd.size() + 3, 12, generator=torch.Generator().manual_seed(0))


@pytest.mark.parametrize(("passes", "kind"), [(1, sgd), (3, torch.optim.AdamW)])
def test_exact_means_give_the_weights_of_one_process(clock, passes, kind):
    loader = hvd.BalancedLoader(samples(), 8, shuffle=True)
    result = train(loader, clock, passes, kind)
    assert loader.shares[-1] < 8 or hvd.size() == 1
    torch.testing.assert_close(result, train(plain_loader(samples(), 0), clock, passes, kind), rtol=0, atol=1e-6)


@pytest.mark.sampled(2)
@several_ranks
@pytest.mark.parametrize("options", [{}, {"algorithm": "gossip"}], ids=["4 bits", "gossip"])
def test_a_gpu_is_timed_by_its_events(options, monkeypatch):
    """The host's clock stands still."""
    pretend_nodes(monkeypatch, range(hvd.size()))
    with pretended_cuda(monkeypatch) as cuda:
        torch.cuda.set_device(hvd.rank())
        loader = hvd.BalancedLoader(samples(), 8, shuffle=True)
        train(loader, cuda, device="cuda", **options)
    assert loader.shares[-1] == {2: 4, 4: 3}[hvd.size()]


def test_the_timer_never_waits_for_a_gpu(monkeypatch):
    with pretended_cuda(monkeypatch) as cuda:
        cuda.is_behind = True
        timers.timer.follow_thread()
        timers.timer.events = monitor.accelerator.Stopwatch(torch.device("cuda", 0))
        begin = timers.timer.read()
        compute(cuda, 2.0, exchange=0.5)
        end = timers.timer.read()
        assert torch.tensor(end.since(begin)).isnan().all()
        cuda.completed = cuda.enqueued
        timers.timer.read()
        assert end.since(begin) == (2.0, 0.5)
        assert cuda.waits == {}


@several_ranks
@pytest.mark.parametrize("kind", ["contrastive", "sum"])
def test_the_recipes_of_the_manual_for_other_losses(kind):
    dataset = samples()[: 8 * hvd.size() if kind == "contrastive" else 3]
    loader = hvd.BalancedLoader(dataset, 8, shares=[2, *[8] * (hvd.size() - 2), 14])
    inputs = next(iter(loader))
    model = network()
    if kind == "contrastive":
        losses = [hvd.allgather(model(inputs)).var() * hvd.size(), model(dataset).var()]
    else:
        losses = [model(inputs).sum() * (loader.weight > 0), model(dataset).sum() / hvd.size()]
    own, expected = (torch.autograd.grad(loss, model[0].weight)[0] for loss in losses)
    torch.testing.assert_close(hvd.allreduce(own), expected)


@several_ranks
def test_a_rank_that_iterates_alone_is_told_the_rule():
    loader = hvd.BalancedLoader(range(99))
    with pytest.raises(ValueError, match="All ranks must create a BalancedLoader, iterate over it"):
        _ = next(iter(loader)) if hvd.rank() == 0 else world.current().allgather(None)


def test_a_loader_is_freed_at_once_after_a_break():
    loader = hvd.BalancedLoader(range(99))
    next(iter(loader))
    reference = weakref.ref(loader)
    del loader
    assert reference() is None


class Stream(IterableDataset):
    def __len__(self):
        return 9

    def __iter__(self):
        return iter(range(9))


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"dataset": Stream()}, "expected a map-style dataset"),
        ({"dataset": []}, "is empty"),
        ({"batch_size": None}, "batch_size = None"),
        ({"shuffle": "no"}, "shuffle = 'no'"),
        ({"sampler": DistributedSampler(range(9), 2, 0)}, "Remove the sampler"),
        ({"sampler": [0], "shuffle": True}, "cannot be combined with shuffle"),
        ({"sampler": iter([0])}, "a sampler with a length"),
        ({"batch_sampler": [[0]]}, "forms the batches itself"),
        ({"generator": 3}, "must be a torch.Generator"),
        ({"multiple_of": 3}, "does not divide the batch size of 4"),
        ({"in_order": False}, "Remove in_order"),
        ({"num_workers": -1}, "num_workers"),
        ({"workers": 1}, "unexpected keyword argument 'workers'"),
        ({"min_batch_size": 5}, "must not exceed"),
        ({"max_batch_size": 2}, "adds up to"),
        ({"shares": [1]}, "batch sizes that add up to"),
        ({"shares": [0.5, 0.5]}, "a share = 0.5"),
    ],
    ids=lambda value: str(list(value)) if isinstance(value, dict) else "",
)
def test_a_bad_argument_on_one_rank_raises_on_all(options, message):
    arguments = {"dataset": range(9), "batch_size": 4, "max_batch_size": 4}
    with pytest.raises(ValueError, match=message):
        hvd.BalancedLoader(**arguments | (options if hvd.rank() == hvd.size() - 1 else {}))


@several_ranks
def test_ranks_that_disagree_are_named():
    with pytest.raises(ValueError, match=r"len\(dataset\) differs between ranks: rank 0 has 9, rank 1 has 10"):
        hvd.BalancedLoader(range(9 + hvd.rank()))
    loader = hvd.BalancedLoader(range(9))
    loader.set_epoch(hvd.rank())
    with pytest.raises(ValueError, match="the epoch differs between ranks"):
        next(iter(loader))


@several_ranks
@pytest.mark.parametrize("is_fixed", [False, True])
def test_an_asynchronous_optimizer_is_refused(clock, is_fixed):
    loader = hvd.BalancedLoader(samples(), 8, shares=[8] * hvd.size() if is_fixed else None)
    with pytest.raises(ValueError, match="cannot be combined with an asynchronous algorithm"):
        train(loader, clock, algorithm="adpsgd", graph="ring")


@several_ranks
def test_all_ranks_refuse_what_only_one_of_them_uses():
    monitor.StepMonitor(Obstacle.PROCESS_SET if hvd.rank() == 1 else None)
    with pytest.raises(ValueError, match="cannot be combined with an optimizer for a process set"):
        next(iter(hvd.BalancedLoader(range(99), 4)))


@several_ranks
def test_an_older_optimizer_is_refused_only_if_it_steps():
    model = network()
    older = hvd.DistributedOptimizer(sgd(model.parameters()), algorithm="adpsgd", graph="ring")
    hvd.DistributedOptimizer(sgd(network().parameters()))
    loader = hvd.BalancedLoader(range(99), 4)
    batches = iter(loader)
    assert [loader.weight for _ in islice(batches, 2)] == [1, 1]
    loss_of(model, torch.ones(1, 12)).backward()
    older.step()
    with pytest.raises(ValueError, match="cannot be combined with an asynchronous algorithm"):
        next(batches)


def unequal_shares():
    return [4, *[8] * (hvd.size() - 2), 12]


def step_through(batches, clock, weigh=lambda batch: None):
    for batch in batches:
        weigh(batch)
        clock.seconds += slowness() * len(batch[0] if isinstance(batch, list) else batch)
        monitor.training.steps += 1


@several_ranks
def test_the_shares_adapt_only_once_the_loss_is_weighted(clock, recwarn):
    loader = hvd.BalancedLoader(range(30 * 8 * hvd.size()), 8)
    assert len(list(loader)) == len(loader)
    assert not recwarn, "a pass without steps needs no weights"
    step_through(loader, clock)
    assert loader.shares == [8] * hvd.size()
    assert [str(warning.message) for warning in recwarn] == [mistakes.UNWEIGHTED] * (hvd.rank() == 0)
    with pytest.raises(RuntimeError, match="inside the loop"):
        _ = loader.weight
    step_through(loader, clock, lambda batch: loader.weight)
    assert loader.shares[-1] < 8


@several_ranks
@pytest.mark.parametrize(("batches", "steps"), [(2, 2), (99, 8)])
def test_unequal_shares_without_weights_stop_all_ranks(clock, batches, steps):
    loader = hvd.BalancedLoader(range(batches * 8 * hvd.size()), 8, shares=unequal_shares())
    with pytest.raises(ValueError, match="the shares are unequal, but the loss is not weighted"):
        step_through(chain(loader, loader), clock)
    assert monitor.training.steps == steps


@several_ranks
def test_unequal_shares_without_an_optimizer_or_a_hook_are_only_warned(recwarn):
    monitor.training.is_timed = False
    loader = hvd.BalancedLoader(range(99 * 8 * hvd.size()), 8, shares=unequal_shares())
    assert len(list(loader)) == 99
    assert [str(warning.message) for warning in recwarn] == [mistakes.UNEQUAL] * (hvd.rank() == 0)


@several_ranks
@pytest.mark.parametrize("manual_weighting", [False, True])
def test_one_of_two_zipped_loaders_gives_the_weight(clock, manual_weighting):
    dataset = range(20 * 8 * hvd.size())
    first = hvd.BalancedLoader(dataset, 8, shares=unequal_shares())
    second = hvd.BalancedLoader(dataset, 8, shares=unequal_shares(), manual_weighting=manual_weighting)
    step_through(zip(first, second, strict=True), clock, lambda pair: manual_weighting or second.weight)
    assert monitor.training.steps == 20


def take_steps(clock, seconds, batches=None, **options):
    model = network()
    optimizer = hvd.DistributedOptimizer(sgd(model.parameters()), **options)
    assert optimizer.step_times() is None
    for batch in batches or range(60):
        optimizer.zero_grad()
        (loss_of(model, torch.ones(1, 12) / 12) * getattr(batches, "weight", 1)).backward()
        compute(clock, seconds(batch), exchange=0.05)
        optimizer.step()
    return optimizer


@pytest.mark.sampled(4)
@several_ranks
@pytest.mark.parametrize(
    ("options", "remedy"),
    [
        ({}, Remedy.BALANCE),
        ({"algorithm": "gossip"}, Remedy.BALANCE),
        ({"algorithm": "allreduce", "allreduce_backend": "mpi"}, Remedy.BALANCE),
        ({"algorithm": "adpsgd", "graph": "ring"}, Remedy.OWN_PACE),
    ],
    ids=str,
)
def test_one_line_names_the_slow_rank_and_the_remedy(clock, hints, options, remedy):
    times = take_steps(clock, lambda step: 0.1 * slowness(), **options).step_times()
    last = hvd.size() - 1
    assert times[:3] == pytest.approx((0.1 * slowness(), 0.3 - 0.1 * slowness(), 0.05), abs=1e-6)
    assert times.slow_ranks == {last: socket.gethostname()}
    computation = 100 + 200 / hvd.size()
    line = (
        f"rank {last} on {socket.gethostname()} is 3.0 times slower than the others. An average step has {computation} "
        f"ms of computation, {300 - computation} ms of waiting and 50.0 ms of exchange. {monitor.REMEDIES[remedy]}"
    )
    assert hints == [line] * (hvd.rank() == 0)


@several_ranks
def test_a_pause_is_no_straggler(clock, hints):
    take_steps(clock, lambda step: 9.0 if hvd.rank() == 0 and step % 10 == 0 else 0.1)
    assert hints == []


@several_ranks
@pytest.mark.parametrize("algorithm", ["auto", "gossip"])
def test_varying_steps_suggest_gossip_unless_it_runs(clock, hints, algorithm):
    take_steps(clock, lambda step: 0.5 if step % hvd.size() == hvd.rank() else 0.1, algorithm=algorithm)
    assert [line.endswith(monitor.REMEDIES[Remedy.GOSSIP]) for line in hints] == [True] * (
        hvd.rank() == 0 and algorithm == "auto"
    )


@pytest.mark.sampled(3)
@several_ranks
@pytest.mark.parametrize(
    ("highest", "power", "remedy"), [(12, 1, None), (8, 1, Remedy.RAISE_LIMIT), (12, 0, Remedy.REPLACE_HOSTS)]
)
def test_with_a_balanced_loader_the_hint_says_what_is_left(clock, hints, highest, power, remedy):
    loader = hvd.BalancedLoader(range(110 * 8 * hvd.size()), 8, max_batch_size=highest)
    take_steps(clock, lambda batch: 0.1 * slowness() * (len(batch) / 8) ** power, loader)
    expected = [monitor.REMEDIES[remedy]] if remedy and hvd.rank() == 0 else []
    assert [line.partition("exchange. ")[2] for line in hints] == expected


@several_ranks
def test_waits_in_the_collectives_of_a_script_are_no_computation(clock, monkeypatch):
    """Each look for the other ranks takes a second."""
    wait = world.CollectiveChecks.wait

    def slow_wait(self, *arguments):
        clock.seconds += 1
        wait(self, *arguments)

    hvd.allreduce(torch.ones(1))
    timers.timer.follow_thread()
    monkeypatch.setattr(world.CollectiveChecks, "wait", slow_wait)
    begin = timers.timer.read()
    hvd.allreduce(torch.ones(1))
    computation, blocked = timers.timer.read().since(begin)
    assert computation == 0 < blocked


@pytest.mark.parametrize("steps", [1, 3, 5])
def test_a_loop_that_stops_at_the_length_or_earlier_gets_new_orders(clock, steps):
    dataset = range(5 * 8 * hvd.size())
    loader = hvd.BalancedLoader(dataset, 8, shuffle=True)
    for epoch in range(3):
        assert global_batches(loader, clock, steps) == expected_batches(dataset, epoch)[:steps]


@pytest.mark.parametrize(("done", "looks"), [(0, 1), (3, 1), (3, 2)])
def test_looking_at_a_batch_keeps_the_position(clock, done, looks):
    loader = hvd.BalancedLoader(range(199), 8, shuffle=True)
    state = loader.state_dict() | {"epoch": 2, "samples": done * 8 * hvd.size()}
    loader.load_state_dict(state)
    list(islice(loader, looks))
    assert loader.state_dict() == state
    if hvd.rank() == 1:
        assert loader.weight == 1
    assert global_batches(loader, clock) == expected_batches(range(199), 2)[done:]


def test_a_new_loader_in_each_epoch_is_warned_unless_it_sets_the_epoch(recwarn):
    dataset = range(99)
    for epoch in (None, None, 0, 1):
        loader = hvd.BalancedLoader(dataset, 8, shuffle=True, manual_weighting=True)
        if epoch is not None:
            loader.set_epoch(epoch)
        monitor.training.steps += len(list(loader))
    assert ["repeats the order" in str(warning.message) for warning in recwarn] == [True] * (hvd.rank() == 0)


def test_the_generator_of_rank_0_seeds_the_order_and_a_state_keeps_its_own(clock):
    loader = hvd.BalancedLoader(range(99), 8, True, generator=torch.Generator().manual_seed(7 + hvd.rank()))
    assert global_batches(loader, clock) == expected_batches(range(99), 7)
    # Release 0.4.1 ignored the generator.
    order = {"len(dataset)": 99, "shuffle": True, "seed": 0}
    loader.load_state_dict({"format": 1, "epoch": 0, "samples": 8 * hvd.size(), "order": order})
    assert global_batches(loader, clock) == expected_batches(range(99), 0)[1:]


class OwnSampler:
    def __init__(self, weights, length):
        self.inner = WeightedRandomSampler(weights, length)

    def __len__(self):
        return len(self.inner)

    def __iter__(self):
        return iter(self.inner)


@pytest.mark.parametrize("kind", [WeightedRandomSampler, OwnSampler])
def test_a_sampler_is_divided_whatever_the_random_state_of_the_ranks(clock, kind):
    weights = torch.arange(50.0) % 3
    before = torch.manual_seed(hvd.rank()).get_state()
    loader = hvd.BalancedLoader(range(50), 8, sampler=kind(weights, 70), generator=torch.Generator().manual_seed(0))
    for epoch in range(2):
        expected = WeightedRandomSampler(weights, 70, generator=torch.Generator().manual_seed(epoch))
        batches = global_batches(loader, clock)
        assert list(chain(*batches)) == list(expected)
        assert len(batches) == len(loader)
    assert torch.equal(torch.get_rng_state(), before)


@several_ranks
@pytest.mark.parametrize(("odd", "message"), [([1, 0], "ranks 0 and 1 yield different"), ([[0], [1]], "2 integers")])
def test_samplers_that_disagree_are_refused(odd, message):
    with pytest.raises(ValueError, match=message):
        next(iter(hvd.BalancedLoader(range(9), sampler=odd if hvd.rank() == 1 else [0, 1])))


@several_ranks
def test_shares_are_multiples(clock):
    loader = hvd.BalancedLoader(range(30 * 16 * hvd.size() + 12), 16, multiple_of=4, max_batch_size=27)
    for batch in loader:
        assert len(batch) % 4 == 0
        clock.seconds += slowness() * loader.weight_of(len(batch))
    assert loader.shares == {2: [24, 8], 4: [20, 20, 20, 4]}[hvd.size()]


def test_another_loader_can_use_the_batch_sampler():
    dataset = range(3 * 8 * hvd.size())
    loader = hvd.BalancedLoader(dataset, 8, shuffle=True)
    other = DataLoader(dataset, batch_sampler=loader.batch_sampler, collate_fn=loader.collate_fn)
    for epoch in range(2):
        assert [hvd.allgather(batch).tolist() for batch in other] == expected_batches(dataset, epoch)


def ahead(batches):
    queue = deque()
    for batch in batches:
        queue.append(batch)
        if len(queue) > 10:
            yield queue.popleft()
    yield from queue


def in_bursts(batches):
    while burst := list(islice(batches, 3)):
        yield from burst


def in_thread(batches):
    """Fetch ahead in a thread, at moments that do not depend on the scheduler."""
    with ThreadPoolExecutor(1) as pool:
        yield from ahead(iter(lambda: pool.submit(next, batches, None).result(), None))


@pytest.mark.sampled(3)
@several_ranks
@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("prefetch", [ahead, in_bursts, in_thread])
def test_a_prefetcher_trains_the_model_of_one_process(clock, prefetch):
    dataset = samples()[: 28 * 8 * hvd.size() + 3 * hvd.size()]
    loader = hvd.BalancedLoader(dataset, 8, shuffle=True)
    model = network()
    optimizer = hvd.DistributedOptimizer(sgd(model.parameters()))
    for inputs in prefetch(chain(loader, loader)):
        optimizer.zero_grad()
        (loss_of(model, inputs) * loader.weight_of(len(inputs))).backward()
        clock.seconds += slowness() * len(inputs)
        optimizer.step()
    assert loader.shares == {2: [12, 4], 4: [10, 10, 9, 3]}[hvd.size()]
    assert monitor.training.loader_remedy is not None, "a hint would advise the loader that is in use"
    single = network()
    optimizer = sgd(single.parameters())
    for inputs in chain(plain_loader(dataset, 0), plain_loader(dataset, 1)):
        optimizer.zero_grad()
        (loss_of(single, inputs) * len(inputs) / 8 / hvd.size()).backward()
        optimizer.step()
    torch.testing.assert_close(model.state_dict(), single.state_dict())


def test_the_weight_of_the_last_fetch_keeps_the_shares_equal_behind_a_prefetcher(clock, recwarn):
    loader = hvd.BalancedLoader(range(30 * 8 * hvd.size() + 1), 8)
    weights = []
    step_through(ahead(chain(loader, loader)), clock, lambda batch: weights.append(loader.weight))
    assert weights == [1] * 62
    assert loader.shares == [8] * hvd.size()
    assert [str(warning.message) for warning in recwarn] == [mistakes.PREFETCHED] * (hvd.rank() == 0)


def test_weight_of_does_not_compile_again_in_each_step():
    loader = hvd.BalancedLoader(torch.ones(6 * 8 * hvd.size()), 8)
    graphs = []

    @torch.compile(backend=lambda graph, _: graphs.append(graph) or graph, fullgraph=True, dynamic=True)
    def loss(batch):
        return batch.mean() * loader.weight_of(len(batch))

    assert list(map(loss, loader)) == [1] * 6
    assert len(graphs) == 1


@several_ranks
@two_workers
def test_slow_workers_get_a_smaller_share_and_no_wrong_hint(clock, hints):
    def read(rows):
        # This is the worker's copy of the clock.
        clock.seconds += len(rows) * (6 if slowness() > 1 else 1)
        return rows

    loader = hvd.BalancedLoader(range(120 * 8 * hvd.size()), 8, collate_fn=read, **FORKED_WORKERS)
    take_steps(clock, len, loader)
    assert loader.shares == {2: [12, 4], 4: [10, 10, 9, 3]}[hvd.size()]
    assert hints == []


@pytest.mark.sampled(2)
@several_ranks
@two_workers
@pytest.mark.parametrize(("loading", "is_idle"), [(6, False), (1, True)])
def test_with_fixed_shares_a_rank_whose_workers_are_busy_is_not_idle(clock, hints, loading, is_idle):
    """The last rank computes for a third of the step. Its two workers need the whole step, or a sixth of it."""

    def read(rows):
        clock.seconds += len(rows) * (loading if slowness() > 1 else 1)
        return rows

    shares = [3 * hvd.size()] * (hvd.size() - 1) + [hvd.size()]
    batch_size = sum(shares) // hvd.size()
    loader = hvd.BalancedLoader(range(60 * sum(shares)), batch_size, shares=shares, collate_fn=read, **FORKED_WORKERS)
    times = take_steps(clock, len, loader).step_times()
    assert list(times.slow_ranks) == list(range(hvd.size() - 1)) * is_idle
    # One idle rank of four wastes too little for a hint.
    is_told = is_idle and hvd.size() == 2 and hvd.rank() == 0
    assert [line.partition("exchange. ")[2] for line in hints] == [monitor.REMEDIES[Remedy.CHANGE_SHARES]] * is_told


@several_ranks
@two_workers
def test_a_disk_that_workers_share_does_not_keep_the_shares_swinging(clock):
    def read(rows):
        queued = 2 if len(rows) > 6 else 1
        clock.seconds += 2 * len(rows) * queued * (slowness() > 1)
        return rows

    loader = hvd.BalancedLoader(range(160 * 8 * hvd.size()), 8, collate_fn=read, **FORKED_WORKERS)
    history = []
    for batch in loader:
        clock.seconds += 8 * loader.weight_of(len(batch))
        history.append(loader.shares[-1])
    assert not np.diff(history[70:]).any()
    assert history[-1] <= 6


@several_ranks
def test_bursts_of_a_plain_loader_get_the_hint(clock, hints):
    take_steps(clock, lambda step: 1.0 if hvd.rank() == 1 and step % 4 == 0 else 0.1)
    assert [line.endswith(monitor.REMEDIES[Remedy.BALANCE]) for line in hints] == [True] * (hvd.rank() == 0)


@pytest.mark.sampled(4)
@several_ranks
@pytest.mark.parametrize(
    ("algorithm", "power", "warns"),
    [("dpsgd", 0, True), ("dpsgd", 0.5, False), ("gossip", 0, False), ("auto", 0, False)],
)
def test_clipping_that_cancels_the_weight_is_warned(recwarn, algorithm, power, warns):
    loader = hvd.BalancedLoader(samples(), 8, drop_last=True, shares=[2, *[8] * (hvd.size() - 2), 14])
    model = network()
    optimizer = hvd.DistributedOptimizer(sgd(model.parameters()), algorithm=algorithm)
    for inputs in chain(loader, loader, loader):
        weight = loader.weight_of(len(inputs))
        optimizer.zero_grad()
        (loss_of(model, inputs) * weight).backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 0.1 * weight**power)
        optimizer.step()
    assert [str(warning.message) for warning in recwarn] == [monitor.CLIPPING] * (warns and hvd.rank() == 0)


@several_ranks
def test_the_recipe_for_a_mean_over_tokens():
    variables = {"torch": torch, "hvd": hvd}
    exec(examples("stragglers.rst")[1], variables)
    logits = samples()[: 8 * hvd.size()]
    labels = torch.where(logits[:, 0] > 0, 3, -100)
    [rows] = hvd.BalancedLoader(range(len(labels)), 8, shares=[2, *[8] * (hvd.size() - 2), 14], manual_weighting=True)
    loss = hvd.allreduce(variables["token_loss"](logits[rows], labels[rows]))
    torch.testing.assert_close(loss, torch.nn.functional.cross_entropy(logits, labels))


@several_ranks
def test_waits_between_the_passes_of_a_step_do_not_hide_a_slow_rank(clock):
    loader = hvd.BalancedLoader(range(400 * 8 * hvd.size()), 8)
    for number, batch in enumerate(loader, 1):
        own = slowness() * loader.weight_of(len(batch))
        longest = max(world.current().allgather(own))
        clock.seconds += longest if number % 4 else own
        monitor.training.steps += number % 4 == 0
    assert loader.shares[-1] <= 5


@several_ranks
def test_shares_that_cannot_shrink_are_warned(recwarn):
    hvd.BalancedLoader(range(99), 8, multiple_of=8)
    assert ["No share can shrink" in str(warning.message) for warning in recwarn] == [True] * (hvd.rank() == 0)


def pairs(batches):
    return [(0, 1)] * (batches * 8 * hvd.size())


@pytest.mark.parametrize("calls", [1, 2])
def test_the_weight_of_the_length_of_a_pair_stops_all_ranks(clock, calls):
    loader = hvd.BalancedLoader(pairs(99), 8)
    with pytest.raises(ValueError, match="weight_of always gets 2, which is not"):
        step_through(loader, clock, lambda pair: [loader.weight_of(len(pair)) for _ in range(calls)])
    assert monitor.training.steps == 8


@several_ranks
@pytest.mark.parametrize("is_fixed", [False, True])
def test_the_weight_of_batch_size_stops_all_ranks_once_the_shares_differ(clock, is_fixed):
    loader = hvd.BalancedLoader(pairs(120), 8, shares=unequal_shares() if is_fixed else None)
    with pytest.raises(ValueError, match="weight_of always gets 8, which is not"):
        step_through(loader, clock, lambda pair: loader.weight_of(8))
    assert len(set(world.current().allgather(monitor.training.steps))) == 1


@several_ranks
@pytest.mark.parametrize("is_fixed", [False, True])
@pytest.mark.parametrize(
    "lengths",
    [
        pytest.param(lambda labels: [len(labels)], id="whole"),
        pytest.param(lambda labels: map(len, labels.split(2)), id="micro-batches as long as the pair"),
        pytest.param(lambda labels: map(len, labels.split(8)), id="micro-batches of batch_size"),
        pytest.param(lambda labels: [2 * len(labels)], id="two views"),
        pytest.param(lambda labels: [len(labels) - 1], id="a dropped sample"),
    ],
)
def test_right_weights_of_other_lengths_are_accepted(clock, lengths, is_fixed):
    loader = hvd.BalancedLoader(pairs(140), 8, multiple_of=2, shares=unequal_shares() if is_fixed else None)
    step_through(loader, clock, lambda pair: [loader.weight_of(length) for length in lengths(pair[1])])
    assert monitor.training.steps == 140
    assert loader.shares[-1] != 8


@several_ranks
@pytest.mark.parametrize("kind", [list, np.array, torch.tensor])
def test_a_subset_that_differs_between_ranks_is_refused(kind):
    same = kind(range(40)) if hvd.rank() else np.arange(40, dtype=np.int32)
    hvd.BalancedLoader(Subset(range(99), same), 8)
    shard = Subset(range(99), kind(range(hvd.rank(), 80, hvd.size())))
    for dataset in (shard, Subset(shard, range(16)), ConcatDataset([range(9), shard])):
        with pytest.raises(ValueError, match="other indices on rank 1 than on rank 0"):
            hvd.BalancedLoader(dataset, 8)
