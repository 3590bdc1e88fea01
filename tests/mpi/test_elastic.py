"""Horovod's elastic API under a plain mpirun, and the files of commits."""

import copy
import inspect
import random
from pathlib import Path

import pytest
import torch
from jobs.scripts.forced_plans import always_delay
from mean_scripts import pretend_nodes
from pretended_cuda import check_groups, pretended_cuda
from small_regression import flat
from torch import nn

from hvd_gossip import torch as hvd
from hvd_gossip.membership import link
from hvd_gossip.membership.commits import Commit, list_commits
from hvd_gossip.torch.elastic import ElasticSampler, HostsUpdatedInterrupt, TorchState, keeper, running
from hvd_gossip.torch.elastic.handlers import average_replicas
from hvd_gossip.torch.elastic.snapshots import Snapshots

STORED = Path(__file__).parents[1] / "released/elastic_commit_format_1"


@pytest.fixture(autouse=True)
def _started():
    hvd.init()
    yield
    hvd.shutdown()


def build_state(algorithm="auto", seed=0, device="cpu", **values):
    torch.manual_seed(seed)
    model = nn.Sequential(nn.Linear(3, 8), nn.BatchNorm1d(8), nn.Linear(8, 1)).to(device)
    optimizer = hvd.DistributedOptimizer(torch.optim.AdamW(model.parameters(), lr=0.01), algorithm=algorithm)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
    return TorchState(model, optimizer, scheduler=scheduler, step=0, **values)


def take_step(state):
    inputs = torch.randn(4, 3, generator=torch.Generator().manual_seed(100 * state.step + hvd.rank()))
    inputs = inputs.to(state.model[0].weight.device)
    state.optimizer.zero_grad()
    (state.model(inputs) - 1).square().mean().backward()
    state.optimizer.step()
    state.scheduler.step()
    state.step += 1


@pytest.mark.sampled(2)
@pytest.mark.parametrize("algorithm", ["auto", "gossip", "gossip:delay=true", "diloco:period=2"])
def test_commits_change_no_bit_and_restore_undoes_the_steps_after_them(algorithm, monkeypatch):
    always_delay(monkeypatch.setattr)
    plain = build_state(algorithm)
    for _ in range(9):
        take_step(plain)
    state = build_state(algorithm, losses=[])
    for _ in range(5):
        take_step(state)
        state.commit()
    for _ in range(2):
        state.restore()
        assert (state.step, state.losses) == (5, [])
        state.losses.append(1.0)
        for _ in range(4):
            take_step(state)
        assert torch.equal(flat(state.model), flat(plain.model))


def test_run_starts_from_rank_0_and_handles_both_of_horovods_exceptions():
    state = build_state(seed=hvd.rank(), rank=hvd.rank())
    events = []
    state.register_reset_callbacks([lambda: events.append("reset")])

    @hvd.elastic.run
    def train(state, last, *, name):
        events.append(state.step)
        while state.step < last:
            take_step(state)
            if state.step == 3 and len(events) == 1:
                raise hvd.HorovodInternalError
            if state.step == 5 and hvd.rank() == hvd.size() - 1:
                state.on_hosts_updated(1, 2)
            state.commit() if state.step % 2 == 0 else state.check_host_updates()
        return name

    assert train(state, 7, name="done") == "done"
    assert events == [0, "reset", 2, "reset", 5] and state.rank == 0
    plain = build_state()
    for _ in range(7):
        take_step(plain)
    torch.testing.assert_close(flat(state.model), flat(plain.model), rtol=0, atol=0)


@pytest.mark.ranks(2, 3, 4, reason="one rank has fewer batches than another")
@pytest.mark.parametrize("algorithm", ["auto", "gossip"])
def test_a_change_of_hosts_waits_for_ranks_that_have_joined(algorithm):
    state = build_state(algorithm, epoch=0)
    starts = []

    @hvd.elastic.run
    def train(state):
        starts.append(state.epoch)
        while state.epoch < 2:
            for batch in range(1 if hvd.rank() else 4):
                take_step(state)
                if (state.epoch, batch) == (0, 2):
                    state.on_hosts_updated(1, 2)
                state.commit()
            hvd.join()
            state.epoch += 1
            state.commit()

    train(state)
    assert starts == [0, 1]


@pytest.mark.ranks(2, 3, 4, reason="one rank counts no backward passes")
def test_a_commit_between_the_backward_passes_of_a_step_warns():
    state = build_state()
    state.optimizer.set_backward_passes_per_step(2)
    state._tracking.publish = lambda attributes: None
    state.model(torch.randn(4, 3)).sum().backward()
    with pytest.warns(UserWarning, match="A commit holds no gradients"):
        state.commit()
    state.optimizer.step()


def test_mistakes_end_the_function_instead_of_repeating_it():
    with pytest.raises(ValueError, match=r"must be a hvd\.elastic\.State"):
        hvd.elastic.run(print)(nn.Linear(1, 1))
    with pytest.raises(ValueError, match="cannot be pickled"):
        TorchState(function=lambda: 1)
    with pytest.raises(ValueError, match="root_rank"):
        hvd.elastic.run(lambda state: hvd.broadcast(torch.ones(1), root_rank=99))(TorchState())
    state = TorchState()
    state.on_hosts_updated(1, 1)
    with pytest.raises(HostsUpdatedInterrupt) as interrupt:
        state.commit()
    assert interrupt.value.skip_sync


def test_a_value_that_is_assigned_is_handled_from_then_on():
    state = TorchState(nn.Linear(1, 1), step=1)
    model = state.model = nn.Linear(2, 2)
    saved = copy.deepcopy(model)
    nn.init.zeros_(model.weight)
    state.restore()
    assert state.model is model and torch.equal(model.weight, saved.weight) and state.optimizer is None


@pytest.mark.ranks(2, 3, 4, 6, 7, reason="a single replica is its own mean")
def test_rank_0_gets_the_mean_of_the_replicas_that_remain():
    state = build_state("dpsgd")
    for _ in range(3):
        take_step(state)
    weight = state.model[0].weight
    own = [weight.detach().clone(), state.optimizer.state[weight]["exp_avg"].clone(), state.model[1].running_mean]
    expected = [hvd.allgather(tensor[None])[1:].mean(0) for tensor in own]
    average_replicas(state._values(), is_counted=hvd.rank() > 0)
    state.sync()
    found = [weight, state.optimizer.state[weight]["exp_avg"], state.model[1].running_mean]
    torch.testing.assert_close(found, expected)


@pytest.mark.sampled(2)
@pytest.mark.parametrize("algorithm", ["auto", "gossip"])
def test_a_restart_on_gpus_continues_from_the_mean_of_the_commits(here, algorithm, monkeypatch, tmp_path_factory):
    folder = tmp_path_factory.mktemp(f"host{here.rank}")
    monkeypatch.setattr(link, "folder", lambda: folder)
    pretend_nodes(monkeypatch, list(range(here.size)))
    monkeypatch.setattr("hvd_gossip.torch.elastic.places.script_frames", lambda *_: [])
    weights = []

    @hvd.elastic.run
    def train(state):
        weights.append(state.model[0].weight.detach().cpu())
        for _ in range(3):
            take_step(state)
            state.commit()
        weights.append(state.model[0].weight.detach().cpu())
        raise InterruptedError

    with pretended_cuda(monkeypatch) as cuda:
        torch.cuda.set_device(here.rank)
        for attempt in (1, 2):
            monkeypatch.setenv(link.ATTEMPT, str(attempt))
            monkeypatch.setattr(running, "_script", keeper.Script())
            state = build_state(algorithm, seed=attempt, device="cuda")
            with pytest.raises(InterruptedError):
                train(state)
        torch.testing.assert_close(weights[2], hvd.allreduce(weights[1]))
        assert not torch.equal(weights[3], weights[2])
        assert state.step == 6
        tensors = [entry["exp_avg"] for entry in state.optimizer.state.values()]
        assert {str(tensor.device) for tensor in tensors} == {f"cuda:{here.rank}"}
        check_groups(here, cuda)
        hvd.shutdown()


def sampler_of(monkeypatch, length, rank, size, kind=ElasticSampler):
    sampler = kind(range(length), seed=3)
    world = type("World", (), {"rank": rank, "size": size})
    monkeypatch.setattr("hvd_gossip.torch.elastic.sampler.world", type("Module", (), {"current": lambda: world}))
    sampler.reset()
    return sampler


def test_each_sample_counts_once_per_epoch_however_the_ranks_change(monkeypatch):
    draw = random.Random(0)
    for _ in range(100):
        length = draw.randint(1, 60)
        saved, used = {"epoch": 2, "processed_num": 0}, []
        while saved["processed_num"] < length:
            size, batch_size, steps = draw.randint(1, 7), draw.randint(1, 4), draw.randint(0, 3)
            for rank in range(size):
                sampler = sampler_of(monkeypatch, length, rank, size)
                sampler.load_state_dict(saved)
                # Scripts for DistributedSampler call this when an epoch begins.
                sampler.set_epoch(2)
                indices = list(sampler)
                assert len(indices) == len(sampler)
                used += indices[: steps * batch_size]
            for step in range(steps):
                sampler.record_batch(step, batch_size)
            saved = sampler.state_dict()
        assert set(used) == set(range(length)) and len(used) < length + size
        sampler.set_epoch(2)
        assert sampler.processed_num == 0


def test_the_names_and_the_order_of_samples_are_horovods(monkeypatch):
    theirs = pytest.importorskip("horovod.torch.elastic", reason="Horovod is not installed")
    common = pytest.importorskip("horovod.common.elastic")
    kinds = [theirs.TorchState, theirs.ElasticSampler, theirs.state.StateHandler, common.State, common.ObjectState]
    for kind in kinds:
        for name, method in inspect.getmembers(kind, inspect.isfunction):
            if name == "__init__" or not name.startswith("_"):
                ours = getattr(getattr(hvd.elastic, kind.__name__), name)
                assert list(inspect.signature(ours).parameters) == list(inspect.signature(method).parameters)
    monkeypatch.setattr(theirs.sampler, "rank", lambda: 1)
    monkeypatch.setattr(theirs.sampler, "size", lambda: 3)
    samplers = [sampler_of(monkeypatch, 50, 1, 3), theirs.ElasticSampler(range(50), seed=3)]
    for sampler in samplers:
        sampler.set_epoch(4)
        sampler.record_batch(0, 2)
        sampler.load_state_dict(sampler.state_dict())
    assert list(samplers[0]) == list(samplers[1]) and samplers[0].state_dict() == samplers[1].state_dict()


def read(path):
    return torch.frombuffer(bytearray(path.read_bytes()), dtype=torch.uint8)


def test_a_snapshot_keeps_any_tensor_and_only_complete_files_have_the_names_of_commits(tmp_path_factory):
    folder = tmp_path_factory.mktemp(f"rank{hvd.rank()}")
    matrix = torch.arange(12.0).view(3, 4)
    tensors = [matrix, matrix, matrix.T, matrix[1:, ::2], matrix.bfloat16(), matrix > 3, matrix[:0], matrix.sum()]
    tensors += [(matrix * 1j).conj(), matrix.to_sparse(), torch.tensor([-torch.inf, 0.0]).expand(2, 2)]
    snapshots = Snapshots()
    snapshots.keep_in(folder, "0")
    for number in (1, 2, 3):
        value = [*tensors, torch.ones(100_000 * (number % 3))]
        snapshots.write(value)
        assert [commit.number for commit in list_commits(folder)] == [number - 1][: number - 1]
        path = snapshots.publish(Commit(0, 1, number, 0), number)
        loaded = Snapshots()
        assert loaded.load(read(path)) == number
        torch.testing.assert_close(loaded.read(), value, rtol=0, atol=0)
    assert len(list(folder.iterdir())) == 2
    with pytest.raises(ValueError, match="damaged"):
        Snapshots().load(read(path)[:-20])


@pytest.mark.ranks(1, reason="the stored commit is that of one rank")
def test_a_stored_commit_is_continued(tmp_path):
    expected = build_state(sampler=ElasticSampler(range(9)))
    for _ in range(5):
        take_step(expected)
    state = build_state(seed=1, sampler=ElasticSampler(range(9)))
    keeper.Keeper(state, tmp_path, keeper.Script(), None)._load_parts([read(STORED)], is_own=False)
    assert state.step == 3 and state.sampler.state_dict() == {"epoch": 1, "processed_num": 4}
    for _ in range(2):
        take_step(state)
    torch.testing.assert_close(state.model[2].weight, expected.model[2].weight, rtol=0, atol=1e-4)
