"""Train a generative adversarial network on handwritten digits, with two distributed optimizers.

    mpirun -n 4 python mpi_scripts/examples/gan.py

Each rank has its own part of the images. At the end the script prints some digits that the averaged generator draws.
"""

import torch
from sklearn.datasets import load_digits
from torch import Tensor, nn
from torch.nn import functional as F

import hvd_gossip.torch as hvd

STEPS, BATCH_SIZE, NOISE = 300, 64, 32

hvd.init()
digits = load_digits()
images, labels = torch.tensor(digits.data, dtype=torch.float32) / 8 - 1, torch.tensor(digits.target)
own_images = images[hvd.rank() :: hvd.size()]

generator = nn.Sequential(
    nn.Linear(NOISE, 128),
    nn.BatchNorm1d(128),
    nn.ReLU(),
    nn.Linear(128, 128),
    nn.BatchNorm1d(128),
    nn.ReLU(),
    nn.Linear(128, 64),
    nn.Tanh(),
)
discriminator = nn.Sequential(
    nn.Linear(64, 128), nn.LeakyReLU(0.2), nn.Linear(128, 64), nn.LeakyReLU(0.2), nn.Linear(64, 1)
)
for model in (generator, discriminator):
    hvd.broadcast_parameters(model.state_dict(), root_rank=0)
generator_optimizer = hvd.DistributedOptimizer(
    torch.optim.Adam(generator.parameters(), lr=3e-3, betas=(0.5, 0.99)), generator.named_parameters()
)
discriminator_optimizer = hvd.DistributedOptimizer(
    torch.optim.Adam(discriminator.parameters(), lr=3e-3, betas=(0.5, 0.99)),
    discriminator.named_parameters(),
)


def loss_for(is_real: bool, images: Tensor) -> Tensor:
    """Return the loss of a discriminator that should take all of these images for real, or for generated."""
    scores = discriminator(images)
    return F.binary_cross_entropy_with_logits(scores, torch.full_like(scores, float(is_real)))


torch.manual_seed(hvd.rank())
for _ in range(STEPS):
    real = own_images[torch.randint(len(own_images), (BATCH_SIZE,))]
    generated = generator(torch.randn(BATCH_SIZE, NOISE))

    discriminator_optimizer.zero_grad()
    (loss_for(True, real) + loss_for(False, generated.detach())).backward()
    discriminator_optimizer.step()

    generator_optimizer.zero_grad()
    # Without `inputs` the discriminator would collect gradients too, which nothing uses.
    loss_for(True, generated).backward(inputs=list(generator.parameters()))
    generator_optimizer.step()

with hvd.averaged(generator), torch.no_grad():
    generated = generator(torch.randn(500, NOISE))
if hvd.rank() == 0:
    for row in generated[:8].view(8, 8, 8).transpose(0, 1):  # eight images side by side
        print("   ".join("".join(" .:-=+*#%@"[int(5 * pixel + 5 - 1e-6)] for pixel in line) for line in row.tolist()))
    distances, nearest = torch.cdist(generated, images).min(dim=1)
    random_distances, _ = torch.cdist(2 * torch.rand(500, 64) - 1, images).min(dim=1)
    print(f"distance from the nearest real image: {distances.mean():.2f}")
    print(f"the same for random pixels: {random_distances.mean():.2f}")
    print(f"the nearest real images show {len(labels[nearest].unique())} different digits")
