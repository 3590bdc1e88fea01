"""Pairs that average without a common clock: nothing is lost, whatever the ranks do meanwhile."""

from __future__ import annotations

import gc
import threading
import time
from functools import partial

import pytest
import torch

import hvd_gossip.torch as hvd
from hvd_gossip.comm.asynchronous import mixer
from hvd_gossip.comm.asynchronous.memory import PairwiseParameters
from hvd_gossip.comm.runtime import progress_thread

pytestmark = pytest.mark.some_on_four_ranks

PATHS = ["shared", "messages"]


@pytest.fixture(params=PATHS)
def path(request, monkeypatch):
    """How pairs exchange: in shared memory, or as ranks of different nodes do."""
    monkeypatch.setenv("HVD_GOSSIP_SHARED_MEMORY", str(int(request.param == "shared")))
    return request.param


def wrapped(values: list[torch.Tensor], lr: float = 1.0, **options):
    parameters = [torch.nn.Parameter(value.clone()) for value in values]
    options = {"graph": "ring", "algorithm": "adpsgd", **options}
    return parameters, hvd.DistributedOptimizer(torch.optim.SGD(parameters, lr=lr), **options)


def newest(optimizer) -> None:
    """Complete all exchanges, so that parameters are the newest."""
    optimizer.gossip.cancel_pending()


def total(tensor: torch.Tensor) -> torch.Tensor:
    return hvd.allreduce(tensor.detach().to(torch.float64), op=hvd.Sum)


@pytest.mark.sampled(7, shift=1)
@pytest.mark.parametrize("size", [1, 12_167, 1_000_003])
@pytest.mark.parametrize(
    ("graph", "compression"), [("ring", None), ("random_matching", None), ("random_matching", torch.bfloat16)], ids=str
)
def test_the_sum_changes_by_updates_alone(here, path, size, graph, compression):
    """x summed over ranks, less all updates, stays what it was, to the rounding of float64."""
    start = torch.randn(size, dtype=torch.float64, generator=torch.Generator().manual_seed(here.rank))
    (x,), optimizer = wrapped([start], graph=graph, compression=compression)
    before, applied = total(x), 0.0
    for step in range(200 if size < 1_000_000 else 20):
        update = ((step * (here.rank + 3)) % 17 - 8) / 8
        x.grad = torch.full_like(x, -update)
        applied += update
        optimizer.step()
    newest(optimizer)
    change = total(x) - before - total(torch.tensor(applied, dtype=torch.float64))
    assert change.abs().max() < 1e-11
    if here.size > 1:
        assert sum(here.allgather(optimizer.gossip.mixer.traffic.neighbors)) > 0


@pytest.mark.sampled(3)
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16, torch.complex64], ids=str)
def test_values_of_any_dtype_reach_consensus(here, path, dtype):
    """Without updates every rank comes to the mean of the first values."""
    values = [(torch.arange(40_000) % 13 + here.rank).to(dtype), torch.full((3, 5), 2.0 * here.rank, dtype=dtype)]
    parameters, optimizer = wrapped(values, graph="complete")
    for _ in range(60):
        for parameter in parameters:
            parameter.grad = torch.zeros_like(parameter)
        optimizer.step()
        newest(optimizer)
    mean = (here.size - 1) / 2
    tolerance = {torch.bfloat16: 0.1 * here.size, torch.float16: 0.02 * here.size}.get(dtype, 1e-3)
    expected = [(torch.arange(40_000) % 13 + mean).to(dtype), torch.full((3, 5), 2 * mean, dtype=dtype)]
    for parameter, value in zip(parameters, expected, strict=True):
        assert (parameter.detach() - value).abs().max() <= tolerance


@pytest.mark.sampled(4)
@pytest.mark.parametrize("compression", [torch.bfloat16, torch.float16], ids=str)
@pytest.mark.parametrize("dtype", [torch.float32, torch.complex64], ids=str)
def test_compression_halves_messages_and_still_reaches_consensus(here, path, dtype, compression):
    start = torch.rand(40_000, dtype=dtype, generator=torch.Generator().manual_seed(here.rank))
    (x,), optimizer = wrapped([start], graph="complete", compression=compression)
    mean = sum(here.allgather(start)) / here.size
    for _ in range(60):
        x.grad = torch.zeros_like(x)
        optimizer.step()
        newest(optimizer)
    assert (x.detach() - mean).abs().max() < torch.finfo(compression).eps
    traffic = optimizer.gossip.mixer.traffic
    if traffic.neighbors:
        assert traffic.bytes / traffic.neighbors / x.nbytes == pytest.approx(1 if path == "shared" else 0.5, rel=0.01)


@pytest.mark.parametrize("dtype", [torch.float64, torch.bfloat16], ids=str)
def test_the_momentum_keeps_the_mean_of_both_copies(here, path, dtype):
    """x + x~, summed over ranks, changes by updates alone; with z = x~ - x this is 2 x + z."""
    (x,), optimizer = wrapped([torch.full((70_000,), float(here.rank), dtype=dtype)], algorithm="a2cid2")
    before = 2 * total(x)
    for step in range(30):
        x.grad = torch.full_like(x, -0.5 if step % 2 else 0.25)
        time.sleep(0.001)
        optimizer.step()
    newest(optimizer)
    z = total(optimizer.gossip.mixer._own.buffers[0].momentum[: len(x)]) if here.size > 1 else 0
    applied = 2 * here.size * (0.5 - 0.25) * 15
    assert (2 * total(x) + z - before - applied).abs().max() < (1e-10 if dtype == torch.float64 else here.size)
    if here.size > 3:  # a ring of three is complete, and there is nothing to accelerate
        assert any(here.allgather(bool(optimizer.gossip.mixer._own.buffers[0].momentum.any())))


def test_the_model_does_not_change_while_it_computes(here, path):
    """Between two steps parameters are a snapshot; what exchanges make of them shows in the next step."""
    (x,), optimizer = wrapped([torch.full((200_000,), float(here.rank))])
    has_changed = False
    for _ in range(20):
        x.grad = torch.zeros_like(x)
        before = x.detach().clone()
        optimizer.step()
        has_changed |= not torch.equal(before, x)
        snapshot = x.detach().clone()
        time.sleep(0.002)
        assert torch.equal(x, snapshot)
    newest(optimizer)
    assert any(here.allgather(has_changed)) == (here.size > 1)


def test_parameters_that_are_copied_give_the_same(here, path, monkeypatch):
    """As those on a GPU are; here the copies are on the CPU too."""
    monkeypatch.setattr(mixer, "PairwiseParameters", partial(PairwiseParameters, is_staged=True))
    (x,), optimizer = wrapped([torch.full((100_000,), float(here.rank), dtype=torch.float64)])
    address, before = x.data_ptr(), total(x)
    for _ in range(40):
        x.grad = torch.full_like(x, 0.5)
        optimizer.step()
        assert x.data_ptr() == address
    newest(optimizer)
    assert (total(x) - before + 20 * here.size).abs().max() < 1e-9
    model = torch.nn.Module()
    model.x = x
    assert here.size == 1 or hvd.consensus_distance(model) < 0.9 * float(total(torch.tensor(1.0))) * 100_000**0.5


@pytest.mark.ranks(1, reason="needs a single rank")
def test_one_rank_trains_as_without_the_package(here):
    torch.manual_seed(0)
    plain = torch.nn.Linear(20, 3)
    model = torch.nn.Linear(20, 3)
    model.load_state_dict(plain.state_dict())
    optimizers = [torch.optim.Adam(m.parameters(), lr=0.1) for m in (plain, model)]
    optimizers[1] = hvd.DistributedOptimizer(optimizers[1], algorithm="adpsgd", graph="ring")
    for _ in range(5):
        inputs = torch.randn(8, 20)
        for m, optimizer in zip((plain, model), optimizers, strict=True):
            optimizer.zero_grad()
            m(inputs).square().sum().backward()
            optimizer.step()
    assert torch.equal(plain.weight, model.weight)


def test_two_optimizers_at_once(here, path):
    pairs = [wrapped([torch.full((1000,), float(here.rank + 10 * k), dtype=torch.float64)]) for k in range(2)]
    before = [total(x) for (x,), _ in pairs]
    for _ in range(50):
        for (x,), optimizer in pairs:
            x.grad = torch.zeros_like(x)
            optimizer.step()
    for ((x,), optimizer), value in zip(pairs, before, strict=True):
        newest(optimizer)
        assert (total(x) - value).abs().max() < 1e-10


def test_optimizers_that_one_rank_has_forgotten_hold_up_nobody(here, path):
    """The garbage collector of a rank finds them when it likes; the ranks still end their exchanges together."""
    kept = []
    for number in range(6):
        (x,), optimizer = wrapped([torch.ones(10)], graph="random_ring")
        x.grad = torch.zeros_like(x)
        optimizer.step()
        if here.rank % 2:
            kept.append(optimizer)
        model = torch.nn.Module()
        model.x = x
        del optimizer
        if (here.rank + number) % 3 == 0:
            gc.collect()
        with hvd.averaged(model):
            assert torch.allclose(x, torch.ones(10))
    kept.clear()
    del x, model
    gc.collect()
    here.barrier()
    wrapped([torch.ones(10)])
    # What no rank uses any more is freed when the ranks create the next one.
    assert sum(thread.name == "hvd_gossip exchange" for thread in threading.enumerate()) == (here.size > 1)


def test_a_slow_rank_does_not_hold_up_the_others(here, path):
    """Rank 0 takes a step while the others take twenty."""
    (x,), optimizer = wrapped([torch.ones(10)])
    steps = 20 if here.rank else 1
    for _ in range(steps):
        x.grad = torch.zeros_like(x)
        optimizer.step()
    # Rank 0 takes no further step while it waits here.
    steps = optimizer.gossip.step_count
    counts = here.allgather(steps)
    newest(optimizer)
    if here.size > 1:
        assert min(counts[1:]) > 3 * counts[0]


def test_momenta_can_decay_by_the_steps_of_all(here):
    """A rank that is late finds its momentum smaller; where all keep pace, both ways are alike."""
    x = torch.nn.Parameter(torch.zeros(4))
    optimizer = torch.optim.SGD([x], lr=1.0, momentum=0.5)
    optimizer = hvd.DistributedOptimizer(optimizer, graph="ring", algorithm="adpsgd:momentum=global")
    x.grad = torch.ones_like(x)
    optimizer.step()
    newest(optimizer)
    if here.rank:
        for _ in range(3):
            optimizer.step()
    here.barrier()
    if here.rank == 0:
        before = optimizer.state[x]["momentum_buffer"].clone()
        optimizer.step()
        # The others took 1 (at most all of their first steps) to 4 steps each since this rank's last.
        elapsed = optimizer.gossip.mixer.elapsed if here.size > 1 else 1.0
        assert torch.allclose(optimizer.state[x]["momentum_buffer"], 0.5**elapsed * before + 1)
        assert here.size == 1 or 3 * (here.size - 1) + 1 <= elapsed * here.size <= 4 * (here.size - 1) + 1
    assert optimizer.param_groups[0]["momentum"] == 0.5
    newest(optimizer)


def test_nobody_gets_further_ahead_than_the_bound(here, path):
    (x,), optimizer = wrapped([torch.ones(10)], algorithm="adpsgd:staleness=3")
    for _ in range(12):
        time.sleep(0.02 if here.rank == 0 else 0)
        x.grad = torch.zeros_like(x)
        optimizer.step()
        if here.size > 1:
            steps = optimizer.gossip.mixer._steps._counters.values()[: here.size]
            assert steps[here.rank] - min(steps) <= 3
    newest(optimizer)


def test_evaluation_sees_the_mean_while_others_go_on(here, path):
    """`averaged` changes parameters for a while; exchanges with ranks that train again do not see that."""
    (x,), optimizer = wrapped([torch.full((1000,), float(here.rank), dtype=torch.float64)])
    model = torch.nn.Module()
    model.x = x
    before = total(x)
    for turn in range(3):
        with hvd.averaged(model):
            assert torch.allclose(x, before / here.size)
            time.sleep(0.05 * ((here.rank + turn) % 2))
        for _ in range(10):
            x.grad = torch.zeros_like(x)
            optimizer.step()
    newest(optimizer)
    assert (total(x) - before).abs().max() < 1e-10


def test_the_averaged_model_stays_averaged_and_its_replicas_stay_apart(here, path):
    """Also where a function inside ends the exchanges once more."""
    (x,), optimizer = wrapped(
        [torch.full((50,), float(here.rank), dtype=torch.float64)], algorithm="adpsgd:weight=1e-9"
    )
    model = torch.nn.Module()
    model.x = x
    x.grad = torch.zeros_like(x)
    optimizer.step()
    with hvd.averaged(model):
        assert hvd.consensus_distance(model) < 1e-6
        assert torch.allclose(x, x.new_tensor((here.size - 1) / 2))
    for _ in range(2):
        assert torch.allclose(x, x.new_tensor(here.rank), atol=1e-6)
        newest(optimizer)


@pytest.mark.parametrize("algorithm", ["adpsgd", "a2cid2"])
def test_one_rank_loads_a_state_and_gives_it_to_all(here, path, algorithm):
    """As scripts for Horovod resume: no rank waits for another one to load the state of its optimizer."""
    (x,), optimizer = wrapped([torch.zeros(50)], algorithm=algorithm)
    for _ in range(here.rank + 2):
        x.grad = torch.ones_like(x)
        optimizer.step()
    if here.rank == here.size - 1:
        state = optimizer.state_dict()
        state["param_groups"][0]["lr"] = 7.0
        optimizer.load_state_dict(state)
    hvd.broadcast_optimizer_state(optimizer, root_rank=here.size - 1)
    assert optimizer.param_groups[0]["lr"] == 7.0
    newest(optimizer)
    if algorithm == "adpsgd":  # with a2cid2 a part of the sum is in the momentum
        assert torch.allclose(total(x), torch.tensor(-sum(range(2, here.size + 2)), dtype=torch.float64))


def test_a_loaded_model_counts_not_what_exchanges_have_made_of_the_old_one(here, path):
    (x,), optimizer = wrapped([torch.full((50,), float(here.rank))])
    for _ in range(20):
        x.grad = torch.zeros_like(x)
        optimizer.step()
    newest(optimizer)
    with torch.no_grad():
        x.copy_(torch.full((50,), 10.0 * here.rank))
    newest(optimizer)
    assert torch.allclose(total(x), torch.tensor(10.0 * sum(range(here.size)), dtype=torch.float64))


@pytest.mark.sampled(3)
@pytest.mark.parametrize("group_size", [1, 2])
@pytest.mark.prefers_four_ranks
@pytest.mark.prefers_four_ranks
def test_super_learners_step_with_the_mean_gradient_of_their_group(here, path, group_size):
    """Ranks of a group stay equal, and the sum over groups changes by the groups' updates alone."""
    if here.size % group_size:
        pytest.skip(f"{here.size} ranks are not groups of {group_size}")
    group = here.rank // group_size
    (x,), optimizer = wrapped([torch.full((30_000,), float(group), dtype=torch.float64)], group_size=group_size)
    before, applied = total(x), 0.0
    for step in range(40):
        x.grad = torch.full_like(x, here.rank - step % 3)
        applied -= here.rank - step % 3
        optimizer.step()
        values = here.allgather(float(x.detach()[0])) if step % 10 == 0 else []
        assert all(values[r] == values[r // group_size * group_size] for r in range(len(values)))
    newest(optimizer)
    assert (total(x) - before - total(torch.tensor(applied, dtype=torch.float64))).abs().max() < 1e-9
    assert len(set(here.allgather(float(x.detach().sum())))) <= here.size // group_size


def test_needs_a_second_thread_between_nodes_only(here, monkeypatch):
    monkeypatch.setattr(progress_thread, "is_allowed", lambda: False)
    assert progress_thread.check_allowed(False) is None
    assert "MPI_THREAD_MULTIPLE" in progress_thread.check_allowed(True)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"algorithm": "adpsgd:rate=0"}, "got rate = 0, expected a number above 0"),
        ({"algorithm": "adpsgd:staleness=-1"}, "got staleness = -1, expected an integer of at least 1"),
        ({"algorithm": "adpsgd:partner=nobody"}, "partner"),
    ],
)
def test_mistakes_are_found_before_training(here, options, message):
    with pytest.raises(ValueError, match=message):
        wrapped([torch.ones(3)], **options)


def test_optimizers_that_evaluate_a_closure_are_refused(here):
    with pytest.raises(ValueError, match="evaluates its closure several times"):
        hvd.DistributedOptimizer(torch.optim.LBFGS([torch.nn.Parameter(torch.ones(2))]), algorithm="adpsgd")
    model = torch.nn.Linear(2, 2)
    with pytest.raises(ValueError, match="always averages in the background"):
        hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=1.0), algorithm="adpsgd", overlap=model)
