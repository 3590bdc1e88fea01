"""Change the number of neighbors during training, by a measurement of your own.

    mpirun -n 4 python mpi_scripts/examples/ada_by_hand.py

Ranks average with all others while the loss is high and the parameters change quickly, and with fewer later on. The
graphs ``ada`` and ``ada_feedback`` have such rules built in; here the script decides.
"""

import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.nn import functional as F

import hvd_gossip.torch as hvd
from hvd_gossip import graphs

EPOCHS, STEPS = 8, 45

hvd.init()
n = hvd.size()
names = {n - 1: "complete", 2: "ring", 1: "one_peer_exponential"}
graph_with = {neighbors: graphs.schedule(name, n) for neighbors, name in names.items()}
neighbors_in = [n - 1]  # the number of neighbors in each epoch; the loop below appends to it


def graph_of(round: int, epoch: int) -> graphs.Topology:
    """Return the graph of a round."""
    return graph_with[neighbors_in[epoch]](round)


digits = load_digits()
images, labels = torch.tensor(digits.data, dtype=torch.float32) / 16, torch.tensor(digits.target)
torch.manual_seed(0)  # the same initial model on all ranks
model = nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))
optimizer = torch.optim.SGD(model.parameters(), lr=0.2)
own_schedule = graphs.FunctionSchedule("ada_by_hand", n, graph_of, by="epoch")
optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters(), graph=own_schedule)

torch.manual_seed(hvd.rank())
for epoch in range(EPOCHS):
    optimizer.set_epoch(epoch)
    total_loss = torch.zeros(())
    for _ in range(STEPS):
        batch = torch.randint(1400, (32,))
        optimizer.zero_grad()
        loss = F.cross_entropy(model(images[batch]), labels[batch])
        loss.backward()
        optimizer.step()
        total_loss += loss.detach()

    # All ranks must choose the same graph. They do, because they decide by the mean of all ranks.
    mean_loss = hvd.allreduce(total_loss / STEPS).item()
    neighbors_in.append(n - 1 if mean_loss > 1 else 2 if mean_loss > 0.3 else 1)
    if hvd.rank() == 0:
        print(f"epoch {epoch + 1}: neighbors {neighbors_in[epoch]}, loss {mean_loss:.2f}")

with hvd.averaged(model), torch.no_grad():
    accuracy = (model(images[1400:]).argmax(dim=1) == labels[1400:]).float().mean().item()
if hvd.rank() == 0:
    print(f"accuracy of the averaged model: {accuracy:.1%}")
