"""What a run takes over from another one: the mean of tensors and momenta, and nothing of another shape."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest
import torch

from hvd_gossip.train import TrainConfig, run, setup
from hvd_gossip.train.backends import initial_model
from hvd_gossip.train.backends.simulated import SimulatedBackend
from hvd_gossip.train.backends.stored_mean import read_mean
from hvd_gossip.train.options import LRScheduleConfig, OptimizerConfig
from hvd_gossip.train.records import checkpoint

RELEASED = Path(__file__).parents[1] / "released"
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
    assert not started(
        first, optimizer=OptimizerConfig(name="adam"), lr=LRScheduleConfig(base=0.001)
    ).sim.optimizer.state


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


@pytest.mark.parametrize("has_norms", [False, True])
def test_momenta_of_format_2_find_their_parameters_among_buffers(tmp_path, has_norms):
    ignored = shutil.ignore_patterns("" if has_norms else "norms")
    stored = shutil.copytree(RELEASED / "stored_6e1bc32/default", tmp_path / "run", ignore=ignored)
    _, place = initial_model.newest(stored)
    state = read_mean(place, lambda: pytest.fail("the checkpoint of ranks needs no model")).optimizer
    assert list(state) == [f"{layer}.{kind}" for layer in (0, 1, 4) for kind in ("weight", "bias")]
    momenta = [saved["replicas"]["optimizer"]["state"][4]["momentum_buffer"] for saved in checkpoint.read_files(place)]
    torch.testing.assert_close(state["4.weight"]["momentum_buffer"], sum(momenta) / 4)


def test_a_simulated_probe_of_format_2_gets_its_backbone_from_the_run_before_it(tmp_path, monkeypatch):
    monkeypatch.chdir(shutil.copytree(RELEASED / "probe_6e1bc32", tmp_path / "stored"))
    options = {"model": "probe", "init_from": "probe", "seed": 9, "run": "longer", "progress": "none"}
    found = torch.load(run.simulate(TrainConfig("probe.py", n=3, **options)) / "merged.pt")
    torch.testing.assert_close(found["0.weight"], torch.load("pretrained/merged.pt")["0.weight"])
