"""Fashion-MNIST at half its resolution, with a perceptron so small that 1,008 replicas of it train in a minute."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

from torch.nn.functional import avg_pool2d

from hvd_gossip.models import SmallCNN
from hvd_gossip.models.mlp import mlp
from hvd_gossip.tasks import Recipe, Task
from hvd_gossip.tasks.fashion_mnist import fashion_mnist
from hvd_gossip.tasks.images import Images

DEBIAN = "/usr/share/datasets/fashion-mnist"


def task(folder: str | None) -> Task:
    """Return the task; without a folder the images are those of Debian's package dataset-fashion-mnist."""
    whole = fashion_mnist(folder or DEBIAN)
    train, test = (Images(avg_pool2d(images.inputs, 2), images.labels) for images in (whole.train, whole.test))
    return replace(
        whole,
        name="small_fashion",
        train=train,
        test=test,
        models={"mlp": partial(mlp, (1, 14, 14), 10, width=32), "cnn": partial(SmallCNN, (1, 14, 14), 10, width=8)},
        target=None,
        recipe=Recipe(epochs=20, batch_size=8, lr=0.001, warmup_epochs=4.0),
    )
