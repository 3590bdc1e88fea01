"""Metric objects give the value of the whole test set on any number of ranks, also where some have no batch."""

import json
import sys

import pytest
import torch

from hvd_gossip.train import TrainConfig, run
from hvd_gossip.train.options import DataConfig
from hvd_gossip.train.process_group import from_first
from hvd_gossip.train.records import log

torchmetrics = pytest.importorskip("torchmetrics")

TASK = """
import torch
from torch.utils.data import TensorDataset
from torchmetrics import CatMetric, MaxMetric, PearsonCorrCoef
from torchmetrics.classification import BinaryAUROC, BinaryF1Score
from hvd_gossip.tasks import Recipe, Task

x = torch.randn(300, 2, generator=torch.Generator().manual_seed(0)).sort(0).values
y = (x[:, :1] + torch.randn(300, 1, generator=torch.Generator().manual_seed(1)) > 1).long()
seen = []

class Order(CatMetric):
    def update(self, logits, labels):
        seen.append(len(labels))
        super().update(logits[:, 0])

class Largest(MaxMetric):
    def update(self, logits, labels):
        super().update(logits)

class Correlation(PearsonCorrCoef):
    def update(self, logits, labels):
        super().update(logits[:, 0], labels[:, 0].float())

class F1(BinaryF1Score):
    def update(self, logits, labels):
        super().update(logits > 0, labels)

def metrics(kind):
    merged = dict(auc=BinaryAUROC(), f1=F1(), order=Order(), largest=Largest())
    return merged if kind == "merged" else merged | dict(correlation=Correlation())

def task(folder):
    loss = lambda logits, labels: torch.nn.functional.binary_cross_entropy_with_logits(logits, labels.float())
    data = TensorDataset(x, y)
    models = dict(linear=lambda: torch.nn.Linear(2, 1))
    return Task("rare", data, data, models, "drawn", loss, metrics(folder), recipe=Recipe(2, 2), test_batch_size=100)
"""


@pytest.mark.sampled(2)
@pytest.mark.parametrize("kind", ["merged", "on one rank"])
def test_metrics_are_those_of_the_whole_test_set(here, folder, monkeypatch, kind):
    path = folder / "rare.py"
    from_first(here, lambda: path.write_text(TASK))
    config = TrainConfig(str(path), graph="ring", run=str(folder / "run"), data=DataConfig(kind), progress="none")
    # Any attempt of torchmetrics to synchronize would now fail.
    monkeypatch.setattr(torchmetrics.metric, "jit_distributed_available", lambda: True)
    trainer = run.build_trainer(config, here)
    seen = sys.modules["rare"].seen
    seen.clear()
    trainer.run()
    counts = here.allgather(sum(seen))
    assert sum(counts) == 3 * 300
    assert max(counts) == 3 * (100 * -(-3 // here.size) if kind == "merged" else 300)

    own = sys.modules["rare"]
    model = torch.nn.Linear(2, 1).requires_grad_(False)
    model.load_state_dict(torch.load(folder / "run/merged.pt"))
    records = (json.loads((folder / "run/merged.json").read_text()), log.read(folder / "run/metrics.jsonl")[-1])
    for name, metric in own.metrics(kind).items():
        metric.distributed_available_fn = lambda: False
        metric.update(model(own.x), own.y)
        for record in records:
            assert record[name] == pytest.approx(metric.compute().tolist(), rel=1e-5, abs=1e-6)
