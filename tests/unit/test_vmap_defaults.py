"""With the recipe of CIFAR-10, a simulation on a pretended GPU computes its replicas together."""

import dataclasses
import runpy
from functools import partial
from unittest.mock import Mock

import pytest
import torch
from image_folders import TINY, write_cifar
from pretended_cuda import pretended_cuda
from torch.utils._python_dispatch import TorchDispatchMode

from hvd_gossip.models import IMAGE_MODELS
from hvd_gossip.sim import compiled_passes
from hvd_gossip.sim.gradients import Gradients
from hvd_gossip.torch import batch_norm
from hvd_gossip.train import run, setup
from hvd_gossip.train.backends import computation, evaluation, shards, stacked_batches
from hvd_gossip.train.backends.loading import BatchKey, BatchReader
from hvd_gossip.train.backends.resident_loading import resident_loader
from hvd_gossip.train.options import DataConfig, TrainConfig
from hvd_gossip.train.records import log, run_folder
from hvd_gossip.utils.signals import VoteSchedule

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
    assert settings == ("auto", True)
    assert few == many < one_by_one / 3
    assert losses == pytest.approx(expected, rel=1e-4)


def test_a_small_gpu_takes_fewer_replicas_at_a_time(simulate, cuda):
    whole, expected, _ = simulate("large")
    # The images of a batch have 61 kB, and its activations less than that again.
    cuda.memory = 4 * 2 * 80_000
    halves, losses, _ = simulate("small")
    assert halves == pytest.approx(2 * whole, rel=0.1)
    assert losses == pytest.approx(expected, rel=1e-4)


def test_a_run_keeps_the_settings_that_earlier_releases_chose(simulate):
    simulate("run", precision="tf32", channels_last=False)
    assert simulate("run")[2] == simulate("run", device="cpu")[2] == ("tf32", False)


@pytest.fixture
def builtin(config, monkeypatch):
    """Return the options of the built-in task, with a model that is quicker than ResNet-20."""
    monkeypatch.setitem(IMAGE_MODELS, "resnet20", lambda shape, classes: runpy.run_path(TINY)["build"]())
    return dataclasses.replace(config, task="cifar10")


@pytest.mark.parametrize("validation", [None, 0.25])
@pytest.mark.parametrize("channels_last", [True, False])
def test_the_gpu_reads_exactly_the_batches_of_the_host(builtin, validation, channels_last):
    builtin.data.validation = validation
    parts = setup.build(builtin, 4)
    reader = BatchReader.of(parts, channels_last)
    keys = [BatchKey(list(range(start, 60, 7)), start % 3) for start in range(20)]
    keys[5:5] = [BatchKey([3, 1, 19]), BatchKey([0])]
    found = resident_loader(parts, reader, torch.device("cuda", 0), 4).load(keys)
    for (inputs, labels), (expected, expected_labels) in zip(found, map(reader.read, keys), strict=True):
        assert inputs.is_cuda
        assert inputs.is_contiguous(memory_format=reader.memory_format)
        assert torch.equal(inputs.cpu(), expected)
        assert torch.equal(labels.cpu(), expected_labels)


def test_other_augmentations_and_changed_images_stay_on_the_host(builtin):
    parts = setup.build(builtin, 4)
    load = partial(resident_loader, reader=BatchReader.of(parts, True), device=torch.device("cuda", 0), replicas=4)
    assert load(parts._replace(task=dataclasses.replace(parts.task, augment=lambda inputs, _: -inputs))) is None
    parts.task.test.inputs.neg_()
    assert load(parts) is None


@pytest.mark.parametrize("dirichlet", [None, 0.5])
def test_an_evaluation_in_few_passes_gives_the_scores_of_cpus(builtin, tmp_path, monkeypatch, dirichlet):
    def scores(device):
        folder = run.simulate(dataclasses.replace(builtin, device=device, run=str(tmp_path / device), merge=False))
        [record] = log.read(folder / "metrics.jsonl")
        return [record["loss"], record["accuracy"], *record["loss_replicas"], *record["accuracy_replicas"]]

    builtin.graph = "ring"
    builtin.data.dirichlet = dirichlet
    monkeypatch.setattr(evaluation, "BATCH_SIZE", 3)
    monkeypatch.setattr(evaluation, "CHUNK_SAMPLES", 24)
    expected = scores("cpu")
    add_batch = Mock(wraps=evaluation.add_batch)
    moments = Mock(wraps=batch_norm.moments)
    monkeypatch.setattr(evaluation, "add_batch", add_batch)
    monkeypatch.setattr(batch_norm, "moments", moments)
    assert scores("cuda") == pytest.approx(expected, rel=1e-4)
    # Only the short last batch, and shards of different lengths, are left over.
    assert add_batch.call_count == 1
    assert dirichlet or moments.call_count == 1


def test_replicas_stay_together_with_autocast_and_the_compiler(builtin, tmp_path, monkeypatch):
    def losses(name, **options):
        folder = run.simulate(dataclasses.replace(builtin, run=str(tmp_path / name), merge=False, **options))
        [record] = log.read(folder / "metrics.jsonl")
        return [record["loss"], *record["loss_replicas"], *record["train_loss_replicas"]]

    # The pretended GPU computes on the CPU, so its own autocast does nothing.
    for module in (computation, evaluation, stacked_batches):
        monkeypatch.setattr(module, "autocast", lambda *_: torch.autocast("cpu", torch.bfloat16))
    monkeypatch.setattr(evaluation, "BATCH_SIZE", 10)
    expected = losses("one by one", device="cpu", precision="bf16")
    add_batch = Mock(wraps=evaluation.add_batch)
    compile_function = Mock(side_effect=lambda function, tensors: function)
    monkeypatch.setattr(evaluation, "add_batch", add_batch)
    monkeypatch.setattr(compiled_passes, "compile_function", compile_function)
    monkeypatch.setattr(torch, "compile", lambda function: function)
    assert losses("together", compile=True) == pytest.approx(expected, rel=torch.finfo(torch.bfloat16).eps)
    assert (add_batch.call_count, compile_function.call_count) == (0, 1)


def test_the_waits_of_an_epoch_grow_neither_with_the_replicas_nor_with_the_steps(builtin, tmp_path, monkeypatch, cuda):
    def count_waits(n, batch_size):
        cuda.waits.clear()
        builtin.data.batch_size = batch_size
        run.simulate(dataclasses.replace(builtin, n=n, run=str(tmp_path / f"{n}-{batch_size}"), merge=False))
        return cuda.waits.copy()

    # The search for divergence and for signals follows the clock.
    monkeypatch.setattr(VoteSchedule, "count_step", lambda self: False)
    builtin.algorithm = "dpsgd"
    builtin.graph = "random_ring"
    monkeypatch.setattr(shards, "CALIBRATION_SAMPLES", 1)
    assert count_waits(4, 10) == count_waits(8, 5) == count_waits(8, 2)
