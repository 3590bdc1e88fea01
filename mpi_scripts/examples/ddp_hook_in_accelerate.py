"""Train on handwritten digits with accelerate and 4-bit gradients. This needs no MPI.

    torchrun --nproc_per_node 4 mpi_scripts/examples/ddp_hook_in_accelerate.py

``accelerate launch`` works too. Register the hook after ``prepare``, which wraps the model in DistributedDataParallel.
"""

import torch
from accelerate import Accelerator
from sklearn.datasets import load_digits
from torch import nn
from torch.nn import functional as F
from torch.utils.data import DataLoader, TensorDataset, random_split

from hvd_gossip.ddp import Int4State, int4_hook

digits = load_digits()
data = TensorDataset(torch.tensor(digits.data, dtype=torch.float32) / 16, torch.tensor(digits.target))
train, test = random_split(data, [0.8, 0.2], torch.Generator().manual_seed(1))  # the same parts on all ranks

torch.manual_seed(0)
accelerator = Accelerator(cpu=not torch.cuda.is_available())
model = nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))
optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
model, optimizer, loader = accelerator.prepare(model, optimizer, DataLoader(train, batch_size=16, shuffle=True))
state = Int4State(compression="int4")  # without this argument, the mean is exact within a node
if accelerator.num_processes > 1:
    model.register_comm_hook(state, int4_hook)

for _ in range(5):
    for images, labels in loader:
        optimizer.zero_grad()
        accelerator.backward(F.cross_entropy(model(images), labels))
        optimizer.step()

images, labels = test[:]
predictions = accelerator.unwrap_model(model)(images.to(accelerator.device)).argmax(dim=1).cpu()
accelerator.print(f"accuracy {(predictions == labels).float().mean():.1%}, sent {state.bytes_sent / 1e3:.0f} kB")
accelerator.end_training()
