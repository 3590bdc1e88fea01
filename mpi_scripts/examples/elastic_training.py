r"""Train on handwritten digits while hosts come and go.

    mpirun -n 2 python mpi_scripts/examples/elastic_training.py

Under mpirun, the script simply trains. To change the number of ranks while it runs, start it as follows, and then edit
the file ``hosts``:

    echo localhost:2 > hosts
    hvd-gossip launch --min-np 1 --host-discovery-script "cat hosts" \
        python mpi_scripts/examples/elastic_training.py --epochs 300
"""

import argparse

import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.nn import functional as F
from torch.utils.data import DataLoader, TensorDataset, random_split

import hvd_gossip.torch as hvd

BATCH_SIZE = 16
LEARNING_RATE = 0.025

parser = argparse.ArgumentParser()
parser.add_argument("--epochs", type=int, default=10)
options = parser.parse_args()

hvd.init()
torch.manual_seed(1)  # the same split into training and test images on all ranks, and after each restart

digits = load_digits()
images = torch.tensor(digits.data, dtype=torch.float32) / 16
train_set, test_set = random_split(TensorDataset(images, torch.tensor(digits.target)), [0.8, 0.2])
test_images, test_labels = test_set[:]
sampler = hvd.elastic.ElasticSampler(train_set)
loader = DataLoader(train_set, BATCH_SIZE, sampler=sampler)

model = nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))
optimizer = torch.optim.SGD(model.parameters(), lr=LEARNING_RATE * hvd.size(), momentum=0.9)
optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters())


def rescale_learning_rate() -> None:
    """Follow the number of ranks."""
    for group in optimizer.param_groups:
        group["lr"] = LEARNING_RATE * hvd.size()


@hvd.elastic.run
def train(state: hvd.elastic.TorchState) -> None:
    """Train from where the state has left off."""
    while state.epoch < options.epochs:
        for index, (inputs, labels) in enumerate(loader):
            optimizer.zero_grad()
            F.cross_entropy(model(inputs), labels).backward()
            optimizer.step()
            sampler.record_batch(index, BATCH_SIZE)
            if index % 10 == 9:
                state.commit()

        state.epoch += 1
        accuracy = (model(test_images).argmax(dim=1) == test_labels).float().mean().item()
        if hvd.rank() == 0:
            print(f"epoch {state.epoch} on {hvd.size()} ranks: accuracy {accuracy:.1%}", flush=True)
        sampler.set_epoch(state.epoch)
        state.commit()


state = hvd.elastic.TorchState(model, optimizer, sampler=sampler, epoch=0)
state.register_reset_callbacks([rescale_learning_rate])
train(state)
