"""With the recipe of CIFAR-10, a simulation on a pretended GPU computes its replicas together."""

import dataclasses

import pytest
import torch
from image_folders import TINY, write_cifar
from pretended_cuda import pretended_cuda
from torch.utils._python_dispatch import TorchDispatchMode

from hvd_gossip.dbench import estimate
from hvd_gossip.dbench.experiment import Experiment, run_specs
from hvd_gossip.sim.gradients import Gradients
from hvd_gossip.tasks import kaldi
from hvd_gossip.train import run, setup
from hvd_gossip.train.backends.vmap_defaults import with_vmap_defaults
from hvd_gossip.train.options import DataConfig, TrainConfig
from hvd_gossip.train.records import log, run_folder

pytestmark = pytest.mark.filterwarnings("ignore:.*CUDA is not available")


class Operators(TorchDispatchMode):
    count = 0

    def __torch_dispatch__(self, function, types, args=(), kwargs=None):
        self.count += not function.is_view
        # The rules of the pretended device apply to calls from Python, not to the operators inside them.
        with torch._C.DisableTorchFunction():
            return function(*args, **kwargs or {})


@pytest.fixture(autouse=True)
def cuda(monkeypatch):
    monkeypatch.setattr(torch, "set_float32_matmul_precision", lambda precision: None)
    monkeypatch.setattr(torch.backends.cudnn, "benchmark", False)
    with pretended_cuda(monkeypatch) as cuda:
        yield cuda


@pytest.fixture
def config(tmp_path):
    data = DataConfig(folder=write_cifar(tmp_path), batch_size=5, workers=0)
    return TrainConfig(task=TINY, n=4, epochs=1, data=data, progress="none", run=str(tmp_path / "run"))


@pytest.fixture
def simulate(config, tmp_path, monkeypatch):
    """Return the operators for the gradients of the last step, the losses, and the stored settings of a run."""
    compute = Gradients.compute
    counts = []

    def counted(*arguments):
        with Operators() as operators:
            losses = compute(*arguments)
        counts.append(operators.count)
        return losses

    def simulate(name, **options):
        folder = run.simulate(dataclasses.replace(config, run=str(tmp_path / name), **options))
        last = log.read(folder / "metrics.jsonl")[-1]
        stored = run_folder.read_config(folder / run_folder.CONFIG)
        return counts[-1], [last["loss"], *last["train_loss_replicas"]], (stored["precision"], stored["channels_last"])

    monkeypatch.setattr(Gradients, "compute", counted)
    return simulate


def test_the_operators_do_not_grow_with_the_replicas_and_the_losses_are_those_of_cpus(simulate):
    few, _, _ = simulate("few", n=2)
    many, losses, settings = simulate("many", n=8)
    one_by_one, expected, _ = simulate("cpu", n=8, device="cpu")
    assert settings == ("tf32", False)
    assert few == many < one_by_one / 3
    assert losses == pytest.approx(expected, rel=1e-4)


def test_a_small_gpu_takes_fewer_replicas_at_a_time(simulate, cuda):
    whole, expected, _ = simulate("large")
    # The images of a batch have 61 kB, and its activations less than that again.
    cuda.memory = 4 * 2 * 80_000
    halves, losses, _ = simulate("small")
    assert halves == pytest.approx(2 * whole, rel=0.1)
    assert losses == pytest.approx(expected, rel=1e-4)


@pytest.mark.parametrize(
    ("first", "second", "settings"), [("cpu", "cuda", ("auto", True)), ("cuda", "cpu", ("tf32", False))]
)
def test_a_run_keeps_its_settings_on_another_device(simulate, first, second, settings):
    assert simulate("run", device=first)[2] == simulate("run", device=second)[2] == settings


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({"precision": "fp32"}, ("fp32", False)),
        ({"channels_last": False}, ("tf32", False)),
        ({"precision": "bf16"}, ("bf16", True)),
        ({"precision": "auto"}, ("auto", True)),
        ({"channels_last": True}, ("auto", True)),
        ({"compile": True}, ("auto", True)),
        ({"n": 1}, ("auto", True)),
        ({"recipe_version": 1}, ("fp32", False)),
    ],
)
def test_the_recipe_stays_as_it_is_if_an_option_rules_out_vmap(config, options, expected):
    given = dataclasses.replace(config, **options)
    parts = setup.build(given, given.n)
    found = with_vmap_defaults(given, parts.config, parts.task.recipe)
    assert (found.precision, found.channels_last) == expected


def test_the_recipe_for_kaldi_files_keeps_vmap_too(config):
    task = dataclasses.replace(setup.load_task(config, 4), recipe=kaldi.RECIPE)
    assert with_vmap_defaults(config, setup.build(config, 4, task).config, task.recipe).precision == "tf32"


def test_a_dry_run_estimates_the_settings_that_the_simulation_will_use(config, tmp_path, monkeypatch):
    tried = []
    monkeypatch.setattr(estimate, "try_model", lambda config, *_: tried.append(config) or estimate.Trial(1, 1, 1))
    options = {"task": "cifar10", "data.folder": config.data.folder, "data.batch_size": 5}
    experiment = Experiment(str(tmp_path / "runs"), {"ring": {"graph": "ring"}}, [4], options=options)
    estimate.effort(experiment, run_specs(experiment), jobs=1, is_simulated=True)
    assert [(each.precision, each.channels_last) for each in tried] == [("tf32", False)]
