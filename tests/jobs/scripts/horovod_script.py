"""What a user of Horovod has: a network with synchronized batch normalization that resumes, scales and evaluates.

Tests run it as it is, and with another module in the line that imports Horovod. Its arguments are the checkpoint, the
number of epochs, options of the optimizer, and the kind of batch normalization: Horovod's needs a GPU.
"""

from __future__ import annotations

import json
import sys
from pathlib import Path

import horovod.torch as hvd
import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader, TensorDataset
from torch.utils.data.distributed import DistributedSampler

CHECKPOINT, EPOCHS, OPTIONS = Path(sys.argv[1]), int(sys.argv[2]), json.loads(sys.argv[3])
BatchNorm = hvd.SyncBatchNorm if sys.argv[4] == "synchronized" else nn.BatchNorm2d


class Metric:
    """The mean of a number over batches and ranks."""

    def __init__(self, name: str) -> None:
        self.name, self.total, self.count = name, torch.tensor(0.0), 0

    def update(self, value: torch.Tensor) -> None:
        """Add the value of a batch."""
        self.total += hvd.allreduce(value.detach(), name=self.name)
        self.count += 1

    @property
    def mean(self) -> float:
        """The mean so far."""
        return float(self.total) / self.count


def train(
    model: nn.Module, optimizer: torch.optim.Optimizer, scaler: torch.amp.GradScaler, loader: DataLoader
) -> float:
    """Train for one epoch with clipped gradients, and return the mean loss."""
    model.train()
    loss_of_epoch = Metric("loss")
    for images, labels in loader:
        optimizer.zero_grad()
        with torch.autocast("cpu", torch.bfloat16):
            loss = nn.functional.cross_entropy(model(images).float(), labels)
        scaler.scale(loss).backward()
        optimizer.synchronize()
        scaler.unscale_(optimizer)
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        with optimizer.skip_synchronize():
            scaler.step(optimizer)
        scaler.update()
        loss_of_epoch.update(loss)
    return loss_of_epoch.mean


def main() -> None:
    """Train from the last checkpoint on, and print what rank 0 knows."""
    hvd.init()
    torch.manual_seed(1 + hvd.rank())
    torch.set_num_threads(1)
    pixels, labels = load_digits(return_X_y=True)
    data = TensorDataset(torch.tensor(pixels / 16, dtype=torch.float32).view(-1, 1, 8, 8), torch.tensor(labels))
    sampler = DistributedSampler(data, num_replicas=hvd.size(), rank=hvd.rank(), seed=1)
    loader = DataLoader(data, batch_size=32, sampler=sampler, drop_last=True)

    resume_from = int(CHECKPOINT.exists() and torch.load(CHECKPOINT)["epoch"])
    resume_from = int(hvd.broadcast(torch.tensor(resume_from), root_rank=0, name="resume_from"))
    model = nn.Sequential(
        nn.Conv2d(1, 8, 3), BatchNorm(8), nn.ReLU(), nn.Flatten(), nn.Linear(8 * 36, 10)
    )  # fmt: skip
    optimizer = torch.optim.SGD(model.parameters(), lr=0.02 * hvd.size(), momentum=0.9)
    optimizer = hvd.DistributedOptimizer(
        optimizer,
        named_parameters=model.named_parameters(),
        compression=hvd.Compression.none,
        op=hvd.Average,
        **OPTIONS,
    )
    if resume_from and hvd.rank() == 0:
        saved = torch.load(CHECKPOINT)
        model.load_state_dict(saved["model"])
        optimizer.load_state_dict(saved["optimizer"])
    hvd.broadcast_parameters(model.state_dict(), root_rank=0)
    hvd.broadcast_optimizer_state(optimizer, root_rank=0)
    scaler = torch.amp.GradScaler("cpu", init_scale=2.0**10)
    for epoch in range(resume_from, EPOCHS):
        sampler.set_epoch(epoch)
        loss = train(model, optimizer, scaler, loader)
        if hvd.rank() == 0:
            saved = {"epoch": epoch + 1, "model": model.state_dict(), "optimizer": optimizer.state_dict()}
            torch.save(saved, CHECKPOINT)

    model.eval()
    mine = slice(hvd.rank(), None, hvd.size())
    predictions = hvd.allgather(model(data.tensors[0][mine]).argmax(1), name="predictions")
    expected = hvd.allgather(data.tensors[1][mine].contiguous(), name="labels")
    if hvd.rank() == 0:
        checksum = sum(p.detach().double().abs().sum().item() for p in model.parameters())
        accuracy = (predictions == expected).float().mean().item()
        print(json.dumps({"from": resume_from, "loss": loss, "accuracy": accuracy, "checksum": checksum}), flush=True)


if __name__ == "__main__":
    main()
