"""Train on handwritten digits with the Trainer of Lightning.

    mpirun -n 4 python mpi_scripts/examples/lightning_trainer.py

The strategy is the only line that differs from a script for one process.
"""

from pathlib import Path

import lightning
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from sklearn.datasets import load_digits
from torch import Tensor, nn
from torch.nn import functional as F
from torch.utils.data import DataLoader, TensorDataset, random_split

from hvd_gossip.torch.lightning import GossipStrategy


class Classifier(lightning.LightningModule):
    """A network with one hidden layer."""

    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))

    def training_step(self, batch: list[Tensor], index: int) -> Tensor:
        images, labels = batch
        return F.cross_entropy(self.layers(images), labels)

    def validation_step(self, batch: list[Tensor], index: int) -> None:
        images, labels = batch
        accuracy = (self.layers(images).argmax(dim=1) == labels).float().mean()
        self.log(
            "accuracy", accuracy, sync_dist=True
        )  # the mean over the ranks, each of which has a part of the images

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.Adam(self.parameters(), lr=0.003)


digits = load_digits()
data = TensorDataset(torch.tensor(digits.data, dtype=torch.float32) / 16, torch.tensor(digits.target))
train, test = random_split(data, [0.8, 0.2], torch.Generator().manual_seed(1))  # the same parts on all ranks

checkpoint = ModelCheckpoint("runs/lightning_trainer", monitor="accuracy", mode="max")
trainer = lightning.Trainer(
    strategy=GossipStrategy(),
    max_epochs=10,
    callbacks=[checkpoint],
    logger=False,
    enable_progress_bar=False,
    enable_model_summary=False,
)
trainer.fit(Classifier(), DataLoader(train, batch_size=16, shuffle=True), DataLoader(test, batch_size=90))
if trainer.is_global_zero:
    print(f"accuracy of the averaged model: {trainer.callback_metrics['accuracy']:.1%}")
    print(f"best checkpoint: {Path(checkpoint.best_model_path).name}")
