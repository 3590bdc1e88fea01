"""What random scripts do not show: values by hand, writes of one rank, new graphs, forks, and what is freed."""

import copy
import gc
import os
import threading
import time
import weakref
from contextlib import nullcontext
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn

from hvd_gossip import torch as hvd
from hvd_gossip.comm.asynchronous import exchange
from hvd_gossip.comm.transport import binding
from hvd_gossip.graphs import schedule


@pytest.fixture(params=["shared", "messages"])
def path(request, monkeypatch):
    monkeypatch.setattr(binding, "MIN_SLICED_BYTES", {True: 0, False: 0})
    monkeypatch.setenv("HVD_GOSSIP_SHARED_MEMORY", "1" if request.param == "shared" else "0")


def line(value=0.0, length=1):
    model = nn.Linear(length, 1, bias=False).double()
    model.weight.data.fill_(value)
    return model


def distribute(model, lr=0.0, graph="ring:weights=lazy", overlap=False, **options):
    optimizer = torch.optim.SGD(model.parameters(), lr)
    return hvd.DistributedOptimizer(optimizer, graph=graph, overlap=model if overlap else None, **options)


def train(model, optimizer, steps=1):
    """Each step adds the learning rate to the weights."""
    for _ in range(steps):
        optimizer.zero_grad()
        model(-torch.ones(model.in_features, dtype=torch.float64)).sum().backward()
        optimizer.step()


def mean(model):
    with hvd.averaged(model):
        return model.weight.mean().item()


@pytest.mark.sampled(3)
@pytest.mark.parametrize("algorithm", ["dpsgd", "d2", "choco", "delay_by_one", "delayed", "dasgd", "adpsgd"])
def test_a_write_of_one_rank_moves_the_mean_once(here, path, algorithm):
    optimizer = distribute(model := line(), algorithm=algorithm)
    train(model, optimizer, 4)
    if here.rank == here.size - 1:
        model.weight.data = model.weight.data + here.size
    train(model, optimizer, 9)
    assert mean(model) == pytest.approx(1)


def test_a_write_of_any_rank_counts_in_an_asynchronous_group(here):
    optimizer = distribute(model := line(), algorithm="adpsgd", group_size=2 if here.size % 2 == 0 else 1)
    train(model, optimizer, 2)
    model.weight.data += here.size * (here.rank == here.size - 1)
    train(model, optimizer, 2)
    assert mean(model) == pytest.approx(1)


@pytest.mark.sampled(2)
@pytest.mark.parametrize("algorithm", ["d2", "delay_by_one", "delayed", "dasgd:xi=1", "adpsgd"])
def test_regular_writes_add_to_the_updates(here, algorithm):
    optimizer, means = distribute(model := line(here.rank), lr=1.0, algorithm=algorithm), []
    for _ in range(2):
        for _ in range(12):
            train(model, optimizer)
            model.weight.data += 0.25
        means.append(mean(model))
    assert means[1] - means[0] == pytest.approx(12 * 1.25)


@pytest.mark.parametrize("has_barrier", [False, True])
def test_old_weights_of_a_slow_rank_do_not_come_back(here, path, has_barrier):
    optimizer = distribute(model := line(here.rank, 20_000), algorithm="adpsgd")
    train(model, optimizer, 3 + 5 * here.rank * has_barrier)
    model.weight.data.fill_(7)
    if has_barrier:
        hvd.barrier()
    time.sleep(0.05 * here.rank)
    train(model, optimizer, 10)
    assert mean(model) == 7


def test_ranks_do_not_stay_apart_for_long_and_say_so(here, monkeypatch, recwarn):
    monkeypatch.setattr(exchange, "MAX_SECONDS_APART", 0)
    monkeypatch.setattr(exchange, "MAX_EXCHANGES_APART", 0)
    optimizer = distribute(model := line(), algorithm="adpsgd")
    if here.rank == 0:
        model.weight.data.fill_(7)
        train(model, optimizer, 4)
    mean(model)
    if here.rank == 0 and here.size > 1:
        assert model.weight.item() < 7 and "call hvd.barrier()" in str(recwarn.pop(RuntimeWarning).message)


@pytest.mark.parametrize("algorithm", ["dpsgd:order=awc", "delayed"])
def test_a_write_counts_while_its_parameter_is_averaged_aside(here, path, algorithm):
    optimizer = distribute(model := line(here.rank), algorithm=algorithm, overlap=True)
    model(torch.ones(1, dtype=torch.float64))
    model.weight.data.fill_(7)
    train(model, optimizer, 3)
    assert model.weight.item() == 7


@pytest.mark.parametrize("algorithm", ["d2", "delayed", "choco:compressor=low_rank"])
def test_a_state_that_is_saved_after_a_write_resumes_bit_for_bit(here, algorithm):
    torch.manual_seed(here.rank)
    optimizer = distribute(model := nn.Linear(9, 3).double(), 0.1, algorithm=algorithm)
    for _ in range(10):
        train(model, optimizer)
        model.weight.data.mul_(0.9)
    resumed = distribute(other := copy.deepcopy(model), 0.1, algorithm=algorithm)
    resumed.load_state_dict(optimizer.state_dict())
    train(model, optimizer, 3), train(other, resumed, 3)
    assert torch.equal(model.weight, other.weight)


@pytest.mark.sampled(2)
@pytest.mark.parametrize("options", [{}, {"overlap": True}, {"overlap": True, "algorithm": "dpsgd:order=awc"}], ids=str)
def test_two_optimizers_take_turns_on_one_model(here, path, options):
    model = line(here.rank)
    optimizers = [distribute(model, lr, "complete", **options) for lr in (1.0, 10.0)]
    address = model.weight.data_ptr()
    for optimizer in 2 * optimizers:
        train(model, optimizer)
        assert model.weight.data_ptr() == address
    assert model.weight.item() == pytest.approx(22 + (here.size - 1) / 2)


@pytest.mark.parametrize("algorithm", ["d2", "gradient_tracking"])
def test_the_state_of_another_rank_is_refused_during_training(here, algorithm):
    optimizer = distribute(model := line(here.rank), algorithm=algorithm)
    train(model, optimizer)
    optimizer.load_state_dict(here.allgather(optimizer.state_dict())[here.rank - 1])
    with pytest.raises(ValueError, match="state of another rank") if here.size > 1 else nullcontext():
        train(model, optimizer)


def test_a_dropped_asynchronous_optimizer_counts_no_backward_passes(here):
    distribute(model := line(), algorithm="adpsgd")
    gc.collect()
    train(model, torch.optim.SGD(model.parameters(), 1.0), 3)
    assert model.weight.item() == 3


def test_the_last_average_outlasts_its_optimizer(here, path):
    model = line(here.rank)
    train(model, distribute(model, overlap=True))
    expected = schedule("ring:weights=lazy", here.size)(0).matrix() @ np.arange(here.size)
    assert model.weight.item() == pytest.approx(expected[here.rank])


def test_overlap_gives_way_to_a_kept_tensor_and_says_so(here, recwarn):
    optimizer = distribute(model := line(here.rank), 1.0, "complete", overlap=True)
    kept = model.weight.data
    train(model, optimizer, 20)
    assert kept.item() == pytest.approx(20 + (here.size - 1) / 2)
    assert here.size == 1 or "do not overlap" in str(recwarn.pop(RuntimeWarning).message)


@pytest.mark.sampled(4)
@pytest.mark.parametrize("overlap", [False, True])
def test_set_graph_holds_from_the_next_step_on(here, path, overlap):
    optimizer, values = distribute(model := line(here.rank**2), overlap=overlap), np.arange(here.size) ** 2
    address = model.weight.data_ptr()
    for step, graph in enumerate(["ring:weights=lazy", "random_ring", "complete"]):
        optimizer.set_graph(graph)
        with pytest.raises(ValueError, match="rign"):
            optimizer.set_graph("ring" if here.rank else "rign")
        train(model, optimizer)
        values = schedule(graph, here.size)(step).matrix() @ values
        assert (model.weight.item(), model.weight.data_ptr()) == (pytest.approx(values[here.rank]), address)


@pytest.mark.sampled(2)
@pytest.mark.parametrize("algorithm", ["d2", "choco", "push_sum", "adpsgd", "a2cid2"])
def test_methods_with_a_state_reach_the_mean_on_a_new_graph(here, algorithm):
    optimizer = distribute(model := line(here.rank**2), algorithm=algorithm)
    train(model, optimizer, 2)
    optimizer.set_graph("complete")
    train(model, optimizer, 30)
    assert "complete" in optimizer.gossip.mixer.schedule.name
    if not optimizer.gossip.requested_algorithm.asynchronous:
        assert model.weight.item() == pytest.approx(np.mean(np.arange(here.size) ** 2))


@pytest.mark.sampled(3)
@pytest.mark.filterwarnings("ignore:.*use of fork")
@pytest.mark.parametrize("overlap", [False, True])
def test_a_forked_child_has_parameters_of_its_own(here, path, overlap):
    optimizer, (reader, writer) = distribute(model := line(), 1.0, overlap=overlap), os.pipe()
    train(model, optimizer)
    if (child := os.fork()) == 0:
        try:
            os.read(reader, 1)
            os._exit(int(model.weight.data.add_(10).item()))
        finally:
            os._exit(1)
    train(model, optimizer)
    os.write(writer, b"!")
    assert (os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]), model.weight.item()) == (11, 2)
    os.close(reader), os.close(writer)


@pytest.mark.sampled(8)
@pytest.mark.parametrize(
    "options",
    [{"overlap": True}, {"algorithm": "d2"}, {"algorithm": "adpsgd:staleness=3"}, {"group_size": "node"}],
    ids=str,
)
def test_what_is_dropped_is_freed(here, path, options):
    def held():
        gc.collect()
        # MPI gives a new communicator the lowest number that is free.
        probes = [here.comm.Dup() for _ in range(20)]
        communicators = max(probe.py2f() for probe in probes)
        for probe in probes:
            probe.Free()
        maps = Path("/proc/self/maps").read_text().count("/dev/shm/hvd_gossip")
        lists = model._forward_pre_hooks, here.monitor.reporters, here._cleanups, mixers
        return communicators, maps, threading.active_count(), *map(len, lists)

    model, counts, mixers = line(), [], weakref.WeakSet()
    for _ in range(6):
        optimizer = distribute(model, 1.0, **options)
        mixers.add(optimizer.gossip.mixer)
        train(model, optimizer)
        mean(model)
        counts.append(held())
        del optimizer
        gc.collect()
    assert counts[-1] == counts[1]
    assert mean(model) == pytest.approx(6)


def test_gradients_are_exchanged_after_a_model_had_another_dtype(here):
    optimizer = distribute(model := line(), 1.0, graph=None, algorithm="allreduce", allreduce_backend="mpi")
    train(model, optimizer)
    model.float().double()
    optimizer.zero_grad()
    (-here.rank * model.weight.sum()).backward()
    optimizer.step()
    assert model.weight.item() == pytest.approx(1 + (here.size - 1) / 2)


@pytest.mark.sampled(3)
@pytest.mark.parametrize("algorithm", ["gradient_tracking", "d2", "delay_by_one", "delayed", "dasgd:period=2"])
def test_a_state_that_is_saved_right_after_freezing_goes_on_as_the_original(here, algorithm):
    torch.manual_seed(here.rank)
    optimizer = distribute(model := nn.Linear(3, 1).double(), 1.0, algorithm=algorithm)
    train(model, optimizer, 2)
    model.bias.requires_grad_(False)
    resumed = distribute(twin := copy.deepcopy(model), 1.0, algorithm=algorithm)
    resumed.load_state_dict(copy.deepcopy(optimizer.state_dict()))
    train(model, optimizer, 3), train(twin, resumed, 3)
    assert torch.equal(twin.weight, model.weight)


@pytest.mark.filterwarnings("ignore:rank .* not finite")
def test_a_rollback_that_leaves_nan_in_the_algorithm_is_refused(here):
    optimizer = distribute(model := line(), 1.0, algorithm="gradient_tracking")
    state = copy.deepcopy(optimizer.state_dict())
    (np.nan * model.weight.sum()).backward()
    optimizer.step()
    model.weight.data.zero_()
    if here.size > 1:
        with pytest.raises(RuntimeError, match="finite again"):
            train(model, optimizer)
        assert model.weight.item() == 0
    optimizer.load_state_dict(state)
    train(model, optimizer)
    assert model.weight.item() == 1
