"""What a run takes over from another one: the mean of tensors and momenta, and nothing of another shape."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch

from hvd_gossip.train import TrainConfig, run, setup
from hvd_gossip.train.backends import initial_model
from hvd_gossip.train.backends.simulated import SimulatedBackend
from hvd_gossip.train.options import OptimizerConfig
from hvd_gossip.train.records import checkpoint

MORE_CLASSES = (Path(__file__).with_name("scripts") / "more_classes_task.py").read_text()


@pytest.fixture(scope="module")
def first(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("first") / "run"
    return run.simulate(TrainConfig(n=3, graph="ring", epochs=1, run=str(folder), progress="none"))


def started(first: Path, n: int = 2, **options: object) -> SimulatedBackend:
    """The replicas of a run that starts from another one, before their first step."""
    return SimulatedBackend(setup.build(TrainConfig(graph="complete", init_from=str(first), **options), n))


def saved(first: Path) -> dict:
    [state] = checkpoint.read_files(first / "checkpoints" / "epoch_00001")
    return state["replicas"]["simulator"]


def test_replicas_start_with_mean_parameters_and_momenta(first: Path) -> None:
    sim, old = started(first).sim, saved(first)
    for buffer, other in zip(sim.stack.buffers, old["parameters"], strict=True):
        torch.testing.assert_close(buffer, other.mean(dim=0).expand_as(buffer), rtol=1e-5, atol=1e-6)
    [optimizer] = old["optimizers"]
    for index, parameter in enumerate(sim.optimizers.parameters[0]):
        expected = optimizer["state"][index]["momentum_buffer"].mean(dim=0).expand_as(parameter)
        momentum = sim.optimizer.state[parameter]["momentum_buffer"]
        assert momentum.abs().max() > 0
        torch.testing.assert_close(momentum, expected, rtol=1e-5, atol=1e-6)


def test_another_optimizer_starts_anew(first: Path) -> None:
    assert not started(first, optimizer=OptimizerConfig(name="adam")).sim.optimizer.state


def test_another_head_starts_anew_and_is_told(first: Path, tmp_path: Path) -> None:
    (tmp_path / "more.py").write_text(MORE_CLASSES)
    with pytest.warns(
        UserWarning, match=r"has no .*weight, .*bias of the same shape, so these tensors are newly initialized"
    ):
        sim = started(first, task=str(tmp_path / "more.py")).sim
    *others, _, _ = sim.optimizers.parameters[0]
    assert all("momentum_buffer" in sim.optimizer.state[parameter] for parameter in others)
    assert len(sim.optimizer.state) == len(others)


def test_another_model_is_refused(first: Path) -> None:
    with pytest.raises(ValueError, match="contains a different model than CifarResNet"):
        started(first, model="resnet20")


def test_a_run_without_epochs_left_is_refused_before_its_folder_exists(first: Path, tmp_path: Path) -> None:
    folder = tmp_path / "second"
    config = TrainConfig(n=2, epochs=1, run=str(folder), progress="none", init_from=str(first), keep_epochs=True)
    with pytest.raises(ValueError, match="has already completed 1. Set --epochs above 1"):
        run.simulate(config)
    assert not folder.exists()


@pytest.mark.parametrize(
    ("record", "reason"),
    [
        (None, "does not exist. Expected a folder written by"),
        ("", "has no complete checkpoint yet. Resume it"),
        ('{"epoch": 1, "diverged": {"step": 3}}\n', "diverged before its first checkpoint. .* lower --lr.base"),
    ],
)
def test_a_run_without_a_model_is_refused_with_the_reason(tmp_path: Path, record: str | None, reason: str) -> None:
    old = tmp_path / "old"
    if record is not None:
        old.mkdir()
        (old / "config.yaml").write_text("epochs: 3\n")
        (old / "metrics.jsonl").write_text(record)
    with pytest.raises(ValueError, match=reason):
        started(old)


@pytest.mark.parametrize("holds_frozen", [False, True])
def test_momenta_find_their_parameters_beside_frozen_ones(holds_frozen):
    model = torch.nn.Sequential(torch.nn.Linear(2, 3).requires_grad_(False), torch.nn.Linear(3, 1))
    optimizer = torch.optim.SGD((model if holds_frozen else model[1]).parameters(), lr=0.1, momentum=0.9)
    model(torch.ones(2)).backward()
    optimizer.step()
    state = initial_model.mean_optimizer_state(model, [optimizer.state_dict()])
    assert list(state) == ["1.weight", "1.bias"]
    assert torch.equal(state["1.weight"]["momentum_buffer"], model[1].weight.grad)
