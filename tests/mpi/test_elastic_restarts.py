"""A restarted script gets the right model in each call, or stops. Restarts take place within this process."""

import os
from contextlib import suppress
from functools import partial
from pathlib import Path

import pytest
import torch
from mean_scripts import pretend_nodes
from small_regression import flat
from torch import nn

from hvd_gossip import torch as hvd
from hvd_gossip.membership import commits, link
from hvd_gossip.membership.commits import list_commits
from hvd_gossip.torch.elastic import TorchState, keeper, running, shared_tensors
from hvd_gossip.torch.elastic.snapshots import Snapshots, read_commit

pytestmark = pytest.mark.filterwarnings("ignore:The commits of the early calls", "ignore:The commit of an earlier")


class Job:
    def __init__(self, folder, monkeypatch):
        self.folder = folder
        self._monkeypatch = monkeypatch
        self._attempt = 0
        self._last_step = None
        self.reasons = []
        monkeypatch.setattr(link, "folder", lambda: folder if self._attempt else None)
        monkeypatch.setattr(keeper.shutdown, "log_reason", self.reasons.append)
        # The lines of the tests stand for those of the launcher.
        monkeypatch.setattr("hvd_gossip.torch.elastic.places.script_frames", lambda caller, function: [caller])

    def start(self, script, steps=None):
        """Run a script, which dies after so many steps."""
        hvd.barrier()
        self._attempt += 1
        self._last_step = steps
        self._steps = 0
        self._monkeypatch.setenv(link.ATTEMPT, str(self._attempt))
        self._monkeypatch.setattr(running, "_script", keeper.Script())
        with suppress(InterruptedError):
            return script()

    def step(self, state, target=1.0):
        state.optimizer.zero_grad()
        (state.model(torch.ones(2, state.model[0].in_features)) - target).square().mean().backward()
        state.optimizer.step()
        state.step += 1
        state.commit()
        if self._last_step:
            self._steps += 1
            if self._steps == self._last_step:
                raise InterruptedError

    def check_stop(self, script, text):
        with pytest.raises(SystemExit, match="2"):
            self.start(script)
        assert hvd.rank() or text in self.reasons[-1]


@pytest.fixture
def job(here, monkeypatch, tmp_path):
    hvd.init()
    monkeypatch.setattr(shared_tensors, "MIN_BYTES", 32)
    monkeypatch.setattr(commits, "MIN_FREE_BYTES", 0)
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    yield Job(Path(here.bcast(str(tmp_path))), monkeypatch)
    hvd.barrier()
    hvd.shutdown()


def new_state(width=4, trained=slice(None), **options):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(width, width), nn.Tanh(), nn.Linear(width, 1))
    optimizer = hvd.DistributedOptimizer(torch.optim.Adam(model[trained].parameters(), 0.01), **options)
    return TorchState(model, optimizer, step=0)


@hvd.elastic.run
def train_until(state, job, end, target=1.0):
    while state.step < end:
        job.step(state, target)
    return state.model, flat(state.model).sum().item()


@hvd.elastic.run
def train_epoch(state, job):
    """Unlike `train_until`, this trains again if it is called again."""
    _, result = train_until(state, job, 2)
    state.step = 0
    return result


@pytest.mark.parametrize("algorithm", ["auto", "gossip"])
def test_frozen_parameters_modes_and_groups_return(job, algorithm):
    @hvd.elastic.run
    def train(state):
        while state.step < 5:
            if state.step == 1:
                state.model[0].requires_grad_(True).eval()
                state.model[2].bias.requires_grad = False
                state.optimizer.add_param_group({"params": state.model[0].parameters(), "lr": 0.1})
            job.step(state)

    def script():
        state = new_state(trained=2, algorithm=algorithm)
        state.model[0].requires_grad_(False)
        train(state)
        return flat(state.model), [module.training for module in state.model]

    expected = script()
    job.start(script, steps=3)
    torch.testing.assert_close(job.start(script), expected, rtol=0, atol=1e-6 if algorithm == "auto" else 0.005)


def test_a_group_that_the_commit_lacks_is_not_dropped_silently(job):
    def script():
        state = new_state(trained=2)
        if link.attempt() > 1:
            state.optimizer.add_param_group({"params": state.model[0].parameters()})
        train_until(state, job, 3)

    job.start(script, steps=1)
    with pytest.raises(ValueError, match="different number of parameter groups"):
        job.start(script)


def test_an_optimizer_of_another_class_stops_the_script(job):
    @hvd.elastic.run
    def train(state):
        state.optimizer = hvd.DistributedOptimizer(torch.optim.SGD(state.model.parameters(), 0.1))
        job.step(state)

    def script():
        train(new_state())

    job.start(script, steps=1)
    job.check_stop(script, "was SGD in the last commit, but is Adam")


@pytest.mark.sampled(2)
@pytest.mark.parametrize("steps", [1, 4])
def test_each_stage_returns_its_own_model(job, steps):
    def script():
        state = new_state()
        model, result = train_until(state, job, 3)
        assert model is state.model
        pretrained = flat(model)
        nn.init.zeros_(model[2].weight)
        state.commit()
        train_until(state, job, 6, target=-1.0)
        return result, pretrained, flat(model)

    expected = script()
    job.start(script, steps)
    job.start(script, steps=1)
    torch.testing.assert_close(job.start(script), expected)


@pytest.mark.sampled(4)
@pytest.mark.parametrize("skips", [True, False])
@pytest.mark.parametrize("dies_between", [True, False])
def test_each_fold_gets_its_own_model(job, skips, dies_between):
    files = {}

    def script():
        for fold in range(3):
            if skips and fold in files:
                continue
            state = new_state()
            nn.init.constant_(state.model[2].bias, fold)
            train_epoch(state, job)
            files[fold] = flat(state.model)
            if dies_between and link.attempt() == 1:
                raise InterruptedError
        return dict(files)

    expected = script()
    files.clear()
    job.start(script, steps=3)
    torch.testing.assert_close(job.start(script), expected)


def test_a_script_that_leaves_out_the_interrupted_call_stops(job):
    def script():
        for _fold in range(link.attempt(), 3):
            train_epoch(new_state(), job)

    job.start(script, steps=1)
    job.check_stop(script, "interrupted in train_epoch() with _fold=1")


def save_each_epoch(job, epochs, first=0):
    state = new_state()
    results = []
    saved = []
    for _epoch in range(first, epochs):
        results.append(train_epoch(state, job))
        saved.append(state.model.state_dict()["2.bias"].clone())
    return results, saved, flat(state.model)


@pytest.mark.exhaustive
@pytest.mark.parametrize(("budget", "epochs"), [(0, 6), (1 << 24, 20)])
def test_a_call_in_each_epoch_gets_its_own_model_from_memory_or_disk(job, budget, epochs, monkeypatch):
    monkeypatch.setattr(keeper, "OLD_CALLS_BYTES", budget)
    script = partial(save_each_epoch, job, epochs)
    expected = script()
    job.start(script, steps=2 * epochs - 1)
    torch.testing.assert_close(job.start(script), expected)
    hvd.barrier()
    moved = [] if budget else list(range(epochs - 2))
    assert [file.state for file in list_commits(job.folder / commits.DISK)] == moved
    for file in list_commits(job.folder):
        path = job.folder / file.name
        assert (path.is_symlink() and not commits.links_of(path).exists()) == (file.state in moved)


@pytest.mark.sampled(2)
@pytest.mark.parametrize("limit", [(keeper, "KEPT_BYTES", 0), (commits, "MIN_FREE_BYTES", 1 << 60)])
def test_a_dropped_commit_is_reported_at_once_and_a_restart_has_to_skip_its_call(job, limit, monkeypatch):
    monkeypatch.setattr(keeper, "OLD_CALLS_BYTES", 0)
    monkeypatch.setattr(*limit)
    messages = []
    monkeypatch.setattr(keeper, "warn_user", messages.append)
    script = partial(save_each_epoch, job, 6)
    results, saved, model = script()
    job.start(script, steps=9)
    assert ["is dropped, because" in text for text in messages] == [True] * (hvd.rank() == 0)
    job.check_stop(script, "skip its calls before train_epoch() with _epoch=3")
    torch.testing.assert_close(job.start(partial(script, first=3)), (results[3:], saved[3:], model))


def test_arguments_tell_calls_apart_where_the_loop_does_not(job):
    results = {}

    @hvd.elastic.run
    def train(state, target):
        return train_until(state, job, 2, target)[1]

    def fit(target):
        results[target] = train(new_state(), target)

    def script():
        for target in sorted({1.0, -1.0} - results.keys()):
            fit(target)
        return dict(results)

    expected = script()
    results.clear()
    job.start(script, steps=3)
    assert job.start(script) == pytest.approx(expected)


def test_a_tensor_that_a_dead_rank_has_half_written_is_completed(tmp_path):
    tensor = torch.arange(64.0)
    shared_tensors.store([tensor], tmp_path / "dead")
    os.truncate(next((tmp_path / "dead").iterdir()), tensor.nbytes // 2)
    (stored,) = shared_tensors.store([tensor], tmp_path / "alive")
    assert torch.equal(stored.view(torch.float32), tensor)


@pytest.mark.sampled(2)
@pytest.mark.parametrize("has_own_states", [True, False])
def test_folds_that_reset_one_model_never_score_that_of_another(job, has_own_states, monkeypatch):
    monkeypatch.setattr(keeper, "OLD_CALLS_BYTES", 0)

    def script():
        state = new_state()
        scores = []
        for fold in range(2):
            nn.init.constant_(state.model[2].bias, fold)
            if has_own_states:
                state = TorchState(state.model, state.optimizer, step=0)
            for _ in range(3):
                train_epoch(state, job)
            scores.append(state.model(torch.ones(4)).item())
        return scores

    expected = script()
    job.start(script, steps=11)
    assert job.start(script) == pytest.approx(expected)


def test_a_script_that_ends_at_a_dropped_call_has_not_finished(job, monkeypatch):
    monkeypatch.setattr(keeper, "KEPT_BYTES", 0)
    facts = {}
    monkeypatch.setattr(link, "note", facts.update)

    def script():
        state = new_state()
        scores = []
        while len(scores) < 5:
            train_epoch(state, job)
            scores.append(state.model(torch.ones(4)).item())
            if len(set(scores)) < len(scores):
                break

    job.start(script)
    facts.clear()
    job.start(script)
    assert facts["is_training"] and "has_resumed" not in facts


def test_a_loop_that_the_state_counts_may_always_save(job, monkeypatch):
    monkeypatch.setattr(keeper, "KEPT_BYTES", 0)
    files = {}

    def script():
        state = new_state()
        while state.step < 10:
            train_until(state, job, state.step + 2)
            files[state.step] = state.model.state_dict()["2.bias"].clone()
        return dict(files)

    expected = script()
    job.start(script, steps=7)
    torch.testing.assert_close(job.start(script), expected)


@pytest.mark.exhaustive
def test_a_counter_that_is_committed_between_the_calls_does_not_run_ahead(job, monkeypatch):
    monkeypatch.setattr(keeper, "KEPT_BYTES", 0)

    def script():
        plain = new_state()
        state = TorchState(plain.model, plain.optimizer, step=0, epoch=0)
        while state.epoch < 5:
            train_epoch(state, job)
            state.epoch += 1
            state.commit()
        return flat(state.model)

    expected = script()
    job.start(script, steps=9)
    torch.testing.assert_close(job.start(script), expected)


def test_the_next_job_continues_a_call_whose_time_was_up(job, monkeypatch):
    def script():
        state = new_state()
        train_until(state, job, 2 * link.attempt())
        return state.step

    assert job.start(script) == 2
    monkeypatch.setattr(link, "_job", "next")
    assert job.start(script) == 4


def test_the_next_job_may_skip_the_last_call_that_has_returned(job, monkeypatch):
    def script():
        for _fold in [link.attempt()]:
            state = new_state()
            train_until(state, job, 3 - link.attempt())
        return state.step

    assert job.start(script) == 2
    monkeypatch.setattr(link, "_job", "next")
    assert job.start(script) == 1


@pytest.mark.ranks(4, reason="two nodes need two ranks each")
def test_a_node_needs_three_copies_of_the_state(here, job, monkeypatch):
    pretend_nodes(monkeypatch, [0, 0, 2, 2])
    folder = job.folder / str(here.rank // 2)
    folder.mkdir(exist_ok=True)
    monkeypatch.setattr(link, "folder", lambda: folder)
    write = Snapshots.write
    sizes = []

    def write_and_measure(*arguments):
        write(*arguments)
        here.barrier()
        sizes.append(sum({path.stat().st_ino: path.stat().st_size for path in folder.rglob("*")}.values()))
        here.barrier()

    def script():
        train_until(new_state(width=512), job, 8)

    monkeypatch.setattr(Snapshots, "write", write_and_measure)
    job.start(script, steps=4)
    job.start(script)
    assert 2 < max(sizes) / (3 * 4 * 514 * 512) <= 3


def test_a_copy_in_the_commit_folder_is_complete(job, monkeypatch):
    copies = job.folder / "copies"
    copies.mkdir(exist_ok=True)
    monkeypatch.setenv(link.COMMIT_FOLDER, str(copies))

    def script():
        return train_until(new_state(), job, 4)[1]

    expected = script()
    job.start(script, steps=2)
    monkeypatch.delenv(link.COMMIT_FOLDER)
    monkeypatch.setattr(link, "folder", lambda: copies)
    assert job.start(script, steps=3) == pytest.approx(expected)


def test_a_commit_of_another_user_is_not_read(monkeypatch):
    monkeypatch.setattr(os, "getuid", lambda: 12345)
    with pytest.raises(ValueError, match="belongs to another user"):
        read_commit(Path(__file__))
