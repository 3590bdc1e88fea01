"""ResNet50 for photographs: four stages of 3, 4, 6 and 3 bottleneck blocks.

In a block that halves the image the 3 x 3 convolution has the stride, as in torchvision; in the paper it is the 1 x 1
convolution before it.

Source: He et al., Deep Residual Learning for Image Recognition (2015), arXiv:1512.03385, table 1.
"""

from __future__ import annotations

import torch.nn.functional as F
from torch import Tensor, nn

__all__ = ["Bottleneck", "ResNet", "resnet50"]


class Bottleneck(nn.Module):
    """A bottleneck block, `relu(shortcut(x) + bn(conv1x1(relu(bn(conv3x3(relu(bn(conv1x1(x)))))))))`.

    Args:
        inputs: channels of the input.
        width: channels between the convolutions; the output has four times as many.
        stride: of the 3 x 3 convolution; 2 halves height and width.
    """

    def __init__(self, inputs: int, width: int, stride: int) -> None:
        super().__init__()
        outputs = 4 * width
        self.conv1, self.bn1 = nn.Conv2d(inputs, width, 1, bias=False), nn.BatchNorm2d(width)
        self.conv2, self.bn2 = nn.Conv2d(width, width, 3, stride, padding=1, bias=False), nn.BatchNorm2d(width)
        self.conv3, self.bn3 = nn.Conv2d(width, outputs, 1, bias=False), nn.BatchNorm2d(outputs)
        self.shortcut = nn.Sequential()
        if inputs != outputs:
            self.shortcut = nn.Sequential(nn.Conv2d(inputs, outputs, 1, stride, bias=False), nn.BatchNorm2d(outputs))

    def forward(self, x: Tensor) -> Tensor:
        """Return the block's output of shape [batch, 4 width, height/stride, width/stride]."""
        inner = F.relu(self.bn2(self.conv2(F.relu(self.bn1(self.conv1(x))))))
        return F.relu(self.shortcut(x) + self.bn3(self.conv3(inner)))


class ResNet(nn.Module):
    """ResNet of bottleneck blocks.

    Args:
        shape: (channels, height, width) of one image.
        classes: number of classes.
        blocks: bottleneck blocks in each stage.
    """

    def __init__(self, shape: tuple[int, int, int], classes: int, blocks: tuple[int, ...]) -> None:
        super().__init__()
        self.stem = nn.Sequential(
            nn.Conv2d(shape[0], 64, 7, 2, padding=3, bias=False),
            nn.BatchNorm2d(64),
            nn.ReLU(),
            nn.MaxPool2d(3, 2, padding=1),
        )
        parts, inputs = [], 64
        for stage, count in enumerate(blocks):
            for block in range(count):
                parts.append(Bottleneck(inputs, 64 << stage, 2 if stage and not block else 1))
                inputs = 256 << stage
        self.stages = nn.Sequential(*parts)
        self.classifier = nn.Linear(inputs, classes)
        for module in self.modules():
            if isinstance(module, nn.Conv2d):
                nn.init.kaiming_normal_(module.weight, mode="fan_out", nonlinearity="relu")
            elif isinstance(module, Bottleneck):
                # Each block starts as its shortcut: Goyal et al. (2017), arXiv:1706.02677, section 5.1.
                nn.init.zeros_(module.bn3.weight)

    def forward(self, images: Tensor) -> Tensor:
        """Return logits of shape [batch, classes] for images of shape [batch, channels, height, width]."""
        return self.classifier(self.stages(self.stem(images)).mean(dim=(2, 3)))


def resnet50(shape: tuple[int, int, int], classes: int) -> nn.Module:
    """Build ResNet50 for ImageNet-sized images, which has 25.6 million parameters.

    Args:
        shape: (channels, height, width) of one image.
        classes: number of classes.

    Example:
        >>> sum(p.numel() for p in resnet50((3, 224, 224), 1000).parameters())
        25557032

    Source: He et al., Deep Residual Learning for Image Recognition (2015), arXiv:1512.03385.
    """
    return ResNet(shape, classes, blocks=(3, 4, 6, 3))
