"""The simulator on a pretended CUDA device gives the values of CPUs."""

import io

import pytest
import torch
from pretended_cuda import pretended_cuda
from torch import nn

from hvd_gossip.algorithms import ALGORITHMS, algorithm
from hvd_gossip.sim import Simulator
from hvd_gossip.train import run
from hvd_gossip.train.options import DataConfig, TrainConfig
from hvd_gossip.train.records import log

N = 5
WITH_OPTIONS = {"periodic_gossip": "period=2", "periodic_global_average": "period=2"}
WITH_OPTIONS |= dict.fromkeys(["dasgd", "diloco", "noloco"], "period=3,delay=2")
TABLE = [f"{name}:{WITH_OPTIONS[name]}" if name in WITH_OPTIONS else name for name in ALGORITHMS]
WITHOUT_GRAPH = ("auto", "gossip", "allreduce")
SYNCHRONOUS = [entry for entry in TABLE if not algorithm(entry).asynchronous]


@pytest.fixture(autouse=True)
def cuda(monkeypatch):
    with pretended_cuda(monkeypatch) as cuda:
        yield cuda


def train_and_resume(device, entry, kind):
    """Return the replicas after some steps, a checkpoint in main memory, and more steps."""
    torch.manual_seed(0)
    inputs = torch.randn(8, N, 4, 6).to(device)
    targets = torch.randint(3, (8, N, 4)).to(device)
    model = nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 3)).to(device)
    # Push-sum transposes the weights of a directed graph, which leaves the columns of a row unsorted.
    graph = "exponential" if entry.startswith("push") else "auto" if entry in WITHOUT_GRAPH else "ring:weights=lazy"
    first, second = (Simulator(model, N, lambda p: kind(p, lr=0.02), algorithm=entry, graph=graph) for _ in range(2))
    for step in range(4):
        first.step((inputs[step], targets[step]))
    file = io.BytesIO()
    torch.save(first.state_dict(), file)
    second.load_state_dict(torch.load(io.BytesIO(file.getvalue()), map_location="cpu"))
    for step in range(4, 8):
        second.step((inputs[step], targets[step]))
    assert second.buffers[0].device == torch.device(device)
    return second.buffers[0].cpu()


@pytest.mark.sampled(7, shift=2)
@pytest.mark.parametrize(
    ("entry", "kind"), [*((entry, torch.optim.SGD) for entry in SYNCHRONOUS), ("auto", torch.optim.AdamW)]
)
def test_every_synchronous_algorithm_trains_and_resumes_as_on_cpus(entry, kind):
    torch.testing.assert_close(train_and_resume("cuda:1", entry, kind), train_and_resume("cpu", entry, kind))


@pytest.mark.sampled(4)
@pytest.mark.parametrize("entry", ["auto", "push_sum", "adpsgd", "a2cid2"])
def test_the_command_gives_the_records_of_cpus(tmp_path, entry):
    def losses(device):
        data = DataConfig(fraction=0.05, batch_size=8)
        config = TrainConfig(n=4, algorithm=entry, device=device, epochs=2, data=data, progress="none", merge=True)
        config.run = str(tmp_path / device)
        config.model = "cnn" if entry == "auto" else "mlp"
        return [record["train_loss"] for record in log.read(run.simulate(config) / "metrics.jsonl")]

    assert losses("cuda") == pytest.approx(losses("cpu"), rel=1e-4)
