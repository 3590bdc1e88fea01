"""Users' models on ranks: BatchNorm's recalibration in scripts, overflows in fp16, and checkpoints of other layouts."""

import copy
import math
import warnings

import pytest
import torch
from model_zoo import LAYERS, WIDTH
from plain_training import stopped_in_second_epoch, zoo_config
from pretended_cuda import pretended_cuda
from torch import nn

from hvd_gossip import torch as hvd
from hvd_gossip.comm.transport import staging
from hvd_gossip.sim import Simulator
from hvd_gossip.train import run
from hvd_gossip.train.backends import initial_model
from hvd_gossip.train.options import TrainConfig
from hvd_gossip.train.process_group import from_first
from hvd_gossip.train.records import log
from hvd_gossip.train.records.checkpoint import read_files

TASK = """
import collections, torch
from torch import nn
from torch.utils.data import TensorDataset
from hvd_gossip.tasks import Recipe, Task

def task(folder):
    x = torch.randn(256, 4)
    y = (x[:, 0] > 0).long()
    spoiled = x.clone()
    spoiled[{rows}, 3] = 1e5
    layers = lambda: dict(a=nn.Linear(4, 4), {more}norm=nn.BatchNorm1d(4), b=nn.Linear(4, 4), c=nn.Linear(4, 2))
    models = dict(net=lambda: nn.Sequential(collections.OrderedDict(layers())))
    return Task("own", TensorDataset(spoiled, y), TensorDataset(x, y), models, "", recipe=Recipe(2, 4, 0.005))
"""


@pytest.fixture
def trainer(here, folder):
    def build(name, rows="[]", more="", **options):
        path = folder / f"{name}.py"
        from_first(here, lambda: path.write_text(TASK.format(rows=rows, more=more)))
        options = {"graph": "ring", "run": str(folder / name), "progress": "none", "device": "cpu", **options}
        return run.build_trainer(TrainConfig(str(path), **options), here)

    return build


def inputs(rank):
    return [torch.randn(8, WIDTH, generator=torch.Generator().manual_seed(2 * rank + i)) for i in range(2)]


@pytest.mark.parametrize("way", ["train method", "eval call", "no momentum"])
def test_frozen_statistics_stay(here, way):
    frozen = (
        LAYERS["FrozenNorm"]() if way == "train method" else nn.BatchNorm1d(WIDTH, momentum=0.1 * (way == "eval call"))
    )
    frozen.running_mean.fill_(5)
    model = nn.Sequential(frozen, nn.BatchNorm1d(WIDTH)).train()
    frozen.train(way == "no momentum")
    before = copy.deepcopy(frozen.state_dict())
    hvd.merge(model, inputs(here.rank))
    torch.testing.assert_close(frozen.state_dict(), before, rtol=0, atol=0)
    assert frozen.training == (way == "no momentum")
    with torch.no_grad():
        seen = torch.cat([frozen(x) for rank in range(here.size) for x in inputs(rank)])
    torch.testing.assert_close(model[1].running_mean, seen.mean(0))


def test_a_simulator_may_share_its_model_with_an_optimizer(here):
    model = nn.Linear(WIDTH, 2)
    simulator = Simulator(model, 2, torch.optim.SGD, algorithm="solo", chunk=1)
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters()), graph="ring")
    before = copy.deepcopy(model.state_dict())
    for _ in range(2):
        simulator.step((torch.stack(inputs(0)), torch.zeros(2, 8, dtype=torch.int64)))
    torch.testing.assert_close(model.state_dict(), before, rtol=0, atol=0)
    model(inputs(0)[0]).sum().backward()
    optimizer.step()
    assert not torch.equal(model.bias, before["bias"])


def test_each_layer_counts_its_own_runs(here):
    class Branches(nn.ModuleList):
        def forward(self, x):
            return self[0](x) + self[0](x + 4) + (self[1](x) if here.rank == 0 else 0)

    model = Branches(nn.BatchNorm1d(WIDTH) for _ in range(3))
    model[2].running_var.fill_(here.rank + 1)
    hvd.merge(model, [{"x": x, "unused": 0} for x in inputs(here.rank)])
    assert [int(norm.num_batches_tracked) for norm in model] == [4 * here.size, 2, 0]
    torch.testing.assert_close(
        model[0].running_mean, torch.cat([x for rank in range(here.size) for x in inputs(rank)]).mean(0) + 2
    )
    torch.testing.assert_close(model[1].running_var, sum(x.var(0) for x in inputs(0)) / 2)
    assert model[0].running_var.min() > 0
    assert model[2].running_var.tolist() == [(here.size + 1) / 2] * WIDTH


def test_an_average_and_a_probe_leave_no_trace_in_a_stateful_model(here):
    torch.manual_seed(here.rank)
    model = nn.Sequential(*(LAYERS[name]() for name in ("Reassigned", "ExtraState", "Teacher", "linear", "norm")))
    model[2].teacher.data.zero_()
    [x, _] = inputs(here.rank)
    model(x)
    before = copy.deepcopy(model.state_dict())
    hvd.probe(model, lambda: model(x).square().mean(), 0.1)
    with hvd.averaged(model, [x]):
        model[0](x)
    torch.testing.assert_close(model.state_dict(), before, rtol=0, atol=0)


@pytest.mark.sampled(2)
@pytest.mark.parametrize("algorithm", ["dpsgd", "allreduce"])
def test_a_run_goes_on_after_an_overflow_in_a_forward_pass(here, trainer, algorithm):
    options = {"algorithm": algorithm, "allreduce_backend": "mpi", "precision": "fp16", "merge": False}
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        started = trainer("once", rows="77", **options)
        last = log.read(started.run() / "metrics.jsonl")[-1]
    assert sum("were skipped" in str(warning.message) for warning in caught) == (here.rank == 0)
    assert last["accuracy_worst"] > 0.8 and math.isfinite(last["train_loss"])
    assert started.backend.model.norm.running_var.isfinite().all()


def test_lasting_overflows_name_the_precision(here, trainer, capsys):
    with pytest.raises(SystemExit, match="76"):
        trainer("always", rows=":", precision="fp16").run()
    assert ("with precision fp16" in capsys.readouterr().err) == (here.rank == 0)


def test_momentum_finds_its_tensors_after_a_layer_is_added(here, trainer):
    old = trainer("old").run()
    _, place = initial_model.newest(old)
    saved = [state["replicas"]["optimizer"]["state"] for state in read_files(place)]
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", ".*has no new.weight, new.bias")
        backend = trainer("new", more="new=nn.Linear(4, 4), ", init_from=str(old)).backend
    # b.weight was the fifth parameter, and is now the seventh.
    expected = sum(state[4]["momentum_buffer"] for state in saved) / here.size
    torch.testing.assert_close(backend.optimizer.state[backend.model.b.weight]["momentum_buffer"], expected)
    assert backend.optimizer.state[backend.model.new.weight].get("momentum_buffer") is None


def test_a_parameter_that_the_model_has_frozen_stays_frozen_after_resuming(here, folder):
    def build():
        return run.build_trainer(zoo_config("FreezesLater", here.size, folder / "run"), here)

    with stopped_in_second_epoch():
        build().run()
    resumed = build()
    resumed.run()
    assert not resumed.backend.model[1].linear.bias.requires_grad


def test_all_ranks_refuse_a_model_that_no_longer_fits(trainer):
    trainer("own").run()
    with pytest.raises(ValueError, match="'new.weight' is only in the model. Restore the model"):
        trainer("own", more="new=nn.Linear(4, 4), ").run()


@pytest.mark.sampled(2)
@pytest.mark.parametrize("name", ["Reassigned+Teacher+norm+WarmUp", "two inputs"])
def test_a_gpu_gives_the_model_of_a_cpu(here, folder, monkeypatch, name):
    def train(device):
        config = zoo_config(name, here.size, folder / device, device=device, transport="mpi")
        return torch.load(run.build_trainer(config, here).run() / "merged.pt")

    expected = train("cpu")
    monkeypatch.setattr(staging, "cuda_aware", lambda: False)
    with pretended_cuda(monkeypatch), warnings.catch_warnings():
        warnings.filterwarnings("ignore", ".*CUDA-aware")
        found = train("auto")
    assert all(tensor.is_cpu for tensor in found.values())
    torch.testing.assert_close(found, expected)
