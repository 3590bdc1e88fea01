"""Train on handwritten digits with the DDPStrategy of Lightning and 4-bit gradients. This needs no MPI.

    torchrun --nproc_per_node 4 mpi_scripts/examples/ddp_hook_in_lightning.py

On GPUs, the two arguments of the strategy are all that it takes.
"""

import os

import lightning
import torch
from lightning.pytorch.strategies import DDPStrategy
from sklearn.datasets import load_digits
from torch import Tensor, nn
from torch.nn import functional as F
from torch.utils.data import DataLoader, TensorDataset, random_split

from hvd_gossip.ddp import Int4State, int4_hook

state = Int4State(compression="int4")  # without this argument, the mean is exact within a node


class Classifier(lightning.LightningModule):
    """A network with one hidden layer."""

    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))

    def on_train_start(self) -> None:
        # Lightning registers the strategy's hook only on GPUs, and ignores it silently elsewhere.
        if self.device.type != "cuda":
            self.trainer.strategy.model.register_comm_hook(state, int4_hook)

    def training_step(self, batch: list[Tensor], index: int) -> Tensor:
        images, labels = batch
        return F.cross_entropy(self.layers(images), labels)

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.Adam(self.parameters(), lr=0.01)


digits = load_digits()
data = TensorDataset(torch.tensor(digits.data, dtype=torch.float32) / 16, torch.tensor(digits.target))
train, test = random_split(data, [0.8, 0.2], torch.Generator().manual_seed(1))  # the same parts on all ranks

torch.manual_seed(0)
model = Classifier()
trainer = lightning.Trainer(
    strategy=DDPStrategy(ddp_comm_state=state, ddp_comm_hook=int4_hook),
    devices=int(os.environ["LOCAL_WORLD_SIZE"]),
    max_epochs=5,
    logger=False,
    enable_checkpointing=False,
    enable_progress_bar=False,
    enable_model_summary=False,
)
trainer.fit(model, DataLoader(train, batch_size=16, shuffle=True))
if trainer.is_global_zero:
    images, labels = test[:]
    predictions = model.cpu().layers(images).argmax(dim=1)
    print(f"accuracy {(predictions == labels).float().mean():.1%}, sent {state.bytes_sent / 1e3:.0f} kB")
