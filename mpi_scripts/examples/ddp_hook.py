"""Train on handwritten digits with DistributedDataParallel and 4-bit gradients. This needs no MPI.

    torchrun --nproc_per_node 4 mpi_scripts/examples/ddp_hook.py

The call of ``register_comm_hook`` is the only line that differs from an ordinary script for DistributedDataParallel.
"""

import os

import torch
import torch.distributed as dist
from sklearn.datasets import load_digits
from torch import nn
from torch.nn import functional as F
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset, random_split

from hvd_gossip.ddp import Int4State, int4_hook

device = torch.device("cpu")
if torch.cuda.is_available():
    device = torch.device("cuda", int(os.environ["LOCAL_RANK"]))
    torch.cuda.set_device(device)
dist.init_process_group("nccl" if device.type == "cuda" else "gloo")

digits = load_digits()
data = TensorDataset(torch.tensor(digits.data, dtype=torch.float32) / 16, torch.tensor(digits.target))
train, test = random_split(data, [0.8, 0.2], torch.Generator().manual_seed(1))  # the same parts on all ranks
sampler = DistributedSampler(train)

torch.manual_seed(0)
model = DistributedDataParallel(nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10)).to(device))
state = Int4State(compression="int4")  # without this argument, the mean is exact within a node
model.register_comm_hook(state, int4_hook)
optimizer = torch.optim.Adam(model.parameters(), lr=0.01)

for epoch in range(5):
    sampler.set_epoch(epoch)
    for images, labels in DataLoader(train, batch_size=16, sampler=sampler):
        optimizer.zero_grad()
        F.cross_entropy(model(images.to(device)), labels.to(device)).backward()
        optimizer.step()

if dist.get_rank() == 0:
    images, labels = test[:]
    predictions = model.module(images.to(device)).argmax(dim=1).cpu()
    print(f"accuracy {(predictions == labels).float().mean():.1%}, sent {state.bytes_sent / 1e3:.0f} kB")
dist.destroy_process_group()
