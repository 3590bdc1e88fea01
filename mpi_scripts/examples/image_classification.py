"""Train a convolutional network on handwritten digits, and save it.

    mpirun -n 4 python mpi_scripts/examples/image_classification.py

This is an ordinary PyTorch script. The lines with ``hvd`` make it distributed: each rank computes gradients on its own
part of the data, and all ranks step with their mean.
"""

from pathlib import Path

import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.nn import functional as F
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset, random_split

import hvd_gossip.torch as hvd

EPOCHS = 6
CHECKPOINT = Path("runs/image_classification.pt")

hvd.init()
torch.manual_seed(1)  # the same split into training and test images on all ranks

digits = load_digits()
images = torch.tensor(digits.images, dtype=torch.float32).unsqueeze(1) / 16
train, test = random_split(TensorDataset(images, torch.tensor(digits.target)), [0.8, 0.2])
sampler = DistributedSampler(train, num_replicas=hvd.size(), rank=hvd.rank())
loader = DataLoader(train, batch_size=16, sampler=sampler)
test_images, test_labels = test[:]

model = nn.Sequential(
    nn.Conv2d(1, 16, kernel_size=3, padding=1),
    nn.ReLU(),
    nn.MaxPool2d(2),
    nn.Conv2d(16, 32, kernel_size=3, padding=1),
    nn.ReLU(),
    nn.Flatten(),
    nn.Linear(32 * 4 * 4, 10),
)
hvd.broadcast_parameters(model.state_dict(), root_rank=0)
optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters())

for epoch in range(EPOCHS):
    sampler.set_epoch(epoch)
    for inputs, labels in loader:
        optimizer.zero_grad()
        F.cross_entropy(model(inputs), labels).backward()
        optimizer.step()

    # All ranks have to enter this block. It averages the replicas, which differ if you pass algorithm="gossip".
    with hvd.averaged(model), torch.no_grad():
        accuracy = (model(test_images).argmax(dim=1) == test_labels).float().mean().item()
        if hvd.rank() == 0:
            print(f"epoch {epoch + 1}: accuracy of the averaged model {accuracy:.1%}")
            CHECKPOINT.parent.mkdir(exist_ok=True)
            torch.save(model.state_dict(), CHECKPOINT)

if hvd.rank() == 0:
    print(f"saved the model in {CHECKPOINT}")
