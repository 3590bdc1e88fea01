"""A task file: CIFAR-10 with a residual network of 17,000 parameters, which is cheap enough to tune on 96 replicas."""

import dataclasses

from torch import Tensor, nn

from hvd_gossip import tasks

CLASSES = 10


def convolution(inputs: int, outputs: int, size: int, stride: int = 1) -> nn.Sequential:
    """Return a convolution with BatchNorm. If its size equals its stride, it embeds patches and needs no padding."""
    layer = nn.Conv2d(inputs, outputs, size, stride, padding=0 if size == stride else size // 2, bias=False)
    nn.init.kaiming_normal_(layer.weight)
    return nn.Sequential(layer, nn.BatchNorm2d(outputs))


class Stage(nn.Module):
    """A strided convolution, followed by a residual one."""

    def __init__(self, inputs: int, outputs: int, size: int, stride: int) -> None:
        super().__init__()
        self.downsample = convolution(inputs, outputs, size, stride)
        self.residual = convolution(outputs, outputs, 3)

    def forward(self, images: Tensor) -> Tensor:
        features = self.downsample(images).relu()
        return (features + self.residual(features)).relu()


class SmallResNet(nn.Module):
    """Two stages, of 8 x 8 and 4 x 4 pixels."""

    def __init__(self) -> None:
        super().__init__()
        self.first = Stage(3, 16, size=4, stride=4)
        self.second = Stage(16, 32, size=3, stride=2)
        self.classifier = nn.Linear(32, CLASSES)

    def forward(self, images: Tensor) -> Tensor:
        features = self.second(self.first(images))
        return self.classifier(features.mean(dim=(2, 3)))


def task(folder: str) -> tasks.Task:
    """Return CIFAR-10 with its usual augmentation."""
    recipe = tasks.Recipe(lr=0.008, weight_decay=5e-4, evaluate="averaged", checkpoint_gap=10.0, seed_batches=True)
    cifar10 = tasks.load("cifar10", folder)
    # A tiny last batch would add the gradient noise that the study varies.
    return dataclasses.replace(
        cifar10, models={"small_resnet": SmallResNet}, recipe=recipe, target=None, min_batch_size=8
    )
