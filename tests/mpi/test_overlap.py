"""Exchanges behind the passes of a model: bit for bit what the same steps give one after the other."""

from __future__ import annotations

import threading
from pathlib import Path

import numpy as np
import pytest
import torch

from hvd_gossip import torch as hvd
from hvd_gossip.comm.mixers.neighbor import NeighborMixer
from hvd_gossip.comm.runtime import progress_thread
from hvd_gossip.graphs import FunctionSchedule, MatrixTopology, complete, ring, schedule
from hvd_gossip.mixing.base import Average
from hvd_gossip.mixing.flat_buffers import FlatParameters

from .test_optimizer import OPTIMIZERS, backward, model, parameters_equal

pytestmark = pytest.mark.some_on_four_ranks

ORDERS = ["dpsgd:order=awc", "dpsgd:order=atc"]
GRAPHS = ["ring", "random_ring", "ada:k0=4,gamma=1", "one_peer_exponential", "node_peers:ranks_per_node=2"]

MODEL = model()
AHEAD = ["delayed:average=global", "gradient_tracking", "gradient_tracking:order=atc"]
PERIODIC = ["local_sgd:period=2", "gossip_pga:period=3", "periodic_gossip:period=2"]
WAYS = [(order, False) for order in (*ORDERS, "delayed", *AHEAD, *PERIODIC)] + [("dpsgd", True), (PERIODIC[1], True)]


@pytest.fixture(params=["shared", "messages"])
def path(request, monkeypatch):
    """Either way that parameters can take between ranks of a node."""
    monkeypatch.setenv("HVD_GOSSIP_SHARED_MEMORY", "1" if request.param == "shared" else "0")


def pair(algorithm, graph, parts=False, **options):
    """The same training without and with overlap."""
    made = []
    for overlap in (False, True):
        module = model()
        optimizer = hvd.DistributedOptimizer(
            OPTIMIZERS["momentum"](module.parameters()),
            module.named_parameters(),
            algorithm=algorithm,
            graph=graph,
            overlap=module if overlap else None,
            parts=list(module) if overlap and parts else (),
            **options,
        )
        made.append((module, optimizer))
    return made


def step(module, optimizer, seed):
    optimizer.zero_grad()
    backward(module, seed)
    optimizer.step()


@pytest.mark.sampled(5)
@pytest.mark.parametrize(("algorithm", "parts"), WAYS)
@pytest.mark.parametrize("graph", GRAPHS)
@pytest.mark.filterwarnings("ignore:.*Ada needs at least 4 replicas")
def test_the_trajectory_is_the_same_to_the_last_bit(here, path, algorithm, graph, parts):
    made = pair(algorithm, graph, parts)
    for number in range(9):
        for module, optimizer in made:
            optimizer.set_epoch(number // 3)
            step(module, optimizer, number + 10 * here.rank)
        if number % 2:
            parameters_equal(made[0][0], made[1][0], exact=True)
    distances = [hvd.consensus_distance(module) for module, _ in made]
    assert distances[0] == distances[1]


@pytest.mark.sampled(14, shift=3)
@pytest.mark.parametrize(("algorithm", "parts"), WAYS)
def test_what_people_do_around_a_step(here, path, algorithm, parts):
    """Evaluation, accumulation, averaged models, and a state that is loaded, in the midst of exchanges."""
    made = pair(algorithm, "exponential", parts, backward_passes_per_step=2)
    results = []
    for module, optimizer in made:
        seen = []
        for number in range(4):
            optimizer.zero_grad()
            backward(module, number + 10 * here.rank)
            module.eval()
            with torch.no_grad():
                seen.append(module(torch.ones(2, 1, 6, 6)))
            module.train()
            with hvd.averaged(module):
                seen.append(module[4].weight.detach().clone())
            backward(module, 99 + here.rank)
            optimizer.step()
            with hvd.averaged(module):
                seen.append(module[4].weight.detach().clone())
        saved = {name: value.clone() for name, value in module.state_dict().items()}
        state = optimizer.state_dict()
        step(module, optimizer, 5 + here.rank)
        backward(module, 6 + here.rank)
        module.load_state_dict(saved)
        optimizer.load_state_dict(state)
        optimizer.zero_grad()
        step(module, optimizer, 7 + here.rank)
        seen.append(torch.cat([value.flatten().float() for value in module.state_dict().values()]))
        results.append(seen)
    assert all(torch.equal(one, other) for one, other in zip(*results, strict=True))
    assert made[0][1].gossip.step_count == made[1][1].gossip.step_count == 5


@pytest.mark.parametrize("algorithm", ORDERS)
def test_the_exchange_is_under_way_before_the_step(here, algorithm):
    if here.size == 1 or not progress_thread.is_allowed():
        pytest.skip("one rank exchanges nothing" if here.size == 1 else "MPI runs without MPI_THREAD_MULTIPLE")
    _, (module, optimizer) = pair(algorithm, "ring")
    step(module, optimizer, here.rank)
    if algorithm.endswith("awc"):
        backward(module, here.rank)
    assert optimizer.gossip.engine.pending.count == 1
    optimizer.gossip.cancel_pending()
    assert optimizer.gossip.engine.pending.count == 0


@pytest.mark.parametrize("algorithm", [*AHEAD, "dasgd:period=2", "push_sum:stale=true"])
def test_a_late_rank_holds_nobody_up_until_the_average_is_needed(here, path, algorithm):
    """Rank 0 begins only when the others are through with what has to go on without it."""
    if here.size == 1 or not progress_thread.is_allowed():
        pytest.skip("one rank exchanges nothing" if here.size == 1 else "MPI runs without MPI_THREAD_MULTIPLE")
    module = model()
    optimizer = OPTIMIZERS["momentum"](module.parameters())
    hvd.DistributedOptimizer(
        optimizer, algorithm=algorithm, graph="ring", overlap=module if algorithm in AHEAD else None
    )
    step(module, optimizer, here.rank)
    optimizer.gossip.cancel_pending()
    if here.rank == 0:
        here.barrier()
    optimizer.zero_grad()
    backward(module, here.rank)
    if algorithm not in AHEAD:
        optimizer.step()
    assert optimizer.gossip.engine.pending.count == 1 + (algorithm in ("gradient_tracking", "push_sum:stale=true"))
    if here.rank > 0:
        here.barrier()
    optimizer.gossip.cancel_pending()


@pytest.mark.parametrize("algorithm", AHEAD)
@pytest.mark.parametrize("graph", ["one_peer_exponential", "node_peers:ranks_per_node=2"])
def test_a_rank_without_a_batch_takes_the_same_steps(here, path, algorithm, graph):
    made = pair(algorithm, graph)
    for module, optimizer in made:
        for number in range(6):
            optimizer.zero_grad()
            if number % here.size != here.rank:
                backward(module, number + 10 * here.rank)
            optimizer.step()
    parameters_equal(made[0][0], made[1][0], exact=True)


def test_a_part_is_used_while_the_average_of_a_later_one_goes_on(here, monkeypatch):
    if here.size == 1 or not progress_thread.is_allowed():
        pytest.skip("one rank exchanges nothing" if here.size == 1 else "MPI runs without MPI_THREAD_MULTIPLE")
    _, (module, optimizer) = pair("dpsgd", "ring", parts=True)
    mixer, reach, seen = optimizer.gossip.mixer, threading.Event(), []
    transport = mixer._parameters.direct
    mix = transport.average

    def slow(x, out, progress):
        messages = mix(x, out)
        progress.report(0, end)
        assert reach.wait(60)
        return messages

    end = optimizer.gossip.engine.flat.layout.slots[0].end  # of the convolution's weight
    step(module, optimizer, here.rank)
    optimizer.gossip.engine.finish()
    monkeypatch.setattr(transport, "average", slow)
    step(module, optimizer, here.rank)

    def reached(*_):
        seen.append(mixer._running[0].future.done())
        reach.set()

    module[0].register_forward_hook(reached)
    backward(module, here.rank)
    assert seen == [False]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"parts": [torch.nn.Linear(1, 1)]}, "parts requires overlap"),
        ({"parts": 3}, "parts must be a list of modules.* got int"),
        ({"parts": torch.nn.Linear(1, 1)}, "parts must be a list of modules.* got Linear"),
        ({"overlap": torch.nn.Linear(1, 1)}, r"it lacks '0\.weight' \(5 of 5 trained parameters\)"),
        ({"overlap": MODEL, "parts": [torch.nn.Linear(1, 1)]}, "must be a module of the model"),
        ({"overlap": MODEL, "parts": [3]}, "must be a module of the model"),
        ({"overlap": MODEL, "parts": list(MODEL), "algorithm": "dpsgd:order=awc"}, "Remove `parts`"),
        ({"overlap": MODEL, "algorithm": "dsgd_ac"}, "'dsgd_ac', which cannot overlap its exchange"),
        ({"overlap": MODEL, "algorithm": "allreduce"}, "'allreduce', which cannot overlap its exchange"),
        (
            {"overlap": MODEL, "algorithm": "d2", "graph": "ring:weights=lazy"},
            "'d2', which cannot overlap",
        ),
        ({"group_size": 1, "algorithm": "allreduce"}, "`group_size` cannot be .* averages over all ranks"),
    ],
)
def test_what_hides_nothing_is_refused(here, options, message):
    optimizer = OPTIMIZERS["momentum"](MODEL.parameters())
    with pytest.raises(ValueError, match=message):
        hvd.DistributedOptimizer(optimizer, MODEL.named_parameters(), **options)


def test_another_epoch_in_the_midst_of_an_exchange_is_refused(here):
    if here.size == 1:
        pytest.skip("one rank exchanges nothing")
    _, (module, optimizer) = pair("dpsgd:order=awc", "ring")
    # The first step starts no exchange early.
    optimizer.step()
    backward(module, here.rank)
    optimizer.set_epoch(1)
    with pytest.raises(ValueError, match=r"round 1 in epoch 0 is in progress.* round 1 in epoch 1"):
        optimizer.step()
    optimizer.set_epoch(0)
    optimizer.step()


def test_an_error_in_the_background_is_raised_by_the_step(here):
    if here.size == 1:
        pytest.skip("one rank agrees with itself")
    other = MatrixTopology("other", np.full((here.size, here.size), 1 / here.size))
    graphs = [complete(here.size), ring(here.size) if here.size > 3 else other]
    made = FunctionSchedule("own", here.size, lambda round, epoch: graphs[0 if round < 9 or here.rank else 1])
    _, (module, optimizer) = pair("dpsgd:order=awc", made)
    for number in range(9):
        step(module, optimizer, number)
    backward(module, 9)
    told = ""
    try:
        optimizer.step()
    except ValueError as error:
        told = str(error)
    assert told == "" or "uses different edges or weights in this round" in told
    assert here.comm.allreduce(told != "")


@pytest.mark.parametrize("algorithm", ORDERS)
def test_bytes_are_counted_as_without_overlap(here, path, algorithm):
    made = pair(algorithm, "ring")
    for module, optimizer in made:
        for number in range(3):
            step(module, optimizer, number)
        optimizer.gossip.engine.finish()
    one, other = (optimizer.gossip.mixer.traffic for _, optimizer in made)
    assert (one.bytes, one.messages) == (other.bytes, other.messages)


def memory() -> int:
    """Bytes that this process holds."""
    return 1024 * int(Path("/proc/self/status").read_text().split("VmRSS:")[1].split()[0])


@pytest.mark.sampled(4)
@pytest.mark.filterwarnings("ignore:.*send messages instead")
@pytest.mark.parametrize("overlap", [False, True])
@pytest.mark.parametrize("graph", ["ring", "complete"])
def test_memory_beyond_the_model_is_one_copy_whatever_the_degree(here, path, graph, overlap):
    """Of 80 MB of parameters: a second place for them, and 2 MiB for each neighbor that messages come from."""
    size, mixer = 80_000_000, NeighborMixer(here, schedule(graph, here.size), overlap=overlap)
    flat = FlatParameters([torch.nn.Parameter(torch.ones(size // 4))])
    before = memory()
    mixer.bind(flat)
    for round in range(3):
        mixer.set_round(round, 0)
        mixer.start(Average(flat.buffers), flat.buffers).wait()
    copies = 1 if mixer.bound else 0
    # What neighbors hold in shared memory is counted as held by each who reads it.
    read = here.size - 1 if mixer.bound and mixer._parameters.direct._memory else 0
    assert memory() - before < (copies + read) * size + here.size * (2 << 20) + 20_000_000
    mixer.free()
