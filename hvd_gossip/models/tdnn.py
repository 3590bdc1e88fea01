"""Time-delay neural networks: stacks of dilated convolutions over time, for speech and for text.

They need few operations per step, so that many replicas can share one core.

Source: Peddinti, Povey and Khudanpur, A time delay neural network architecture for efficient modeling of long temporal
contexts (2015), doi:10.21437/Interspeech.2015-647; the sizes are our own.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor, nn
from torch.nn import functional as F

__all__ = ["TDNN", "tdnn", "tdnn_language_model"]


class TDNN(nn.Module):
    """Layers that each combine a few frames, apply a ReLU and normalize, followed by a linear classifier.

    Args:
        features: number of features per frame.
        classes: number of classes.
        width: number of outputs of each layer.
        contexts: for each layer, the offsets of the frames that it combines. Frames outside the sequence are zero.

    Example:
        >>> model = TDNN(1, 2, width=8, contexts=[(-1, 0), (-2, 0)])
        >>> one, other = model(torch.tensor([[1.0, 2.0, 3.0], [1.0, 2.0, -9.0]])[..., None])
        >>> torch.equal(one[:2], other[:2])
        True
    """

    def __init__(self, features: int, classes: int, width: int, contexts: Sequence[Sequence[int]]) -> None:
        super().__init__()
        self.contexts = contexts
        self.layers = nn.ModuleList(
            nn.Linear(len(offsets) * (width if index else features), width) for index, offsets in enumerate(contexts)
        )
        self.classifier = nn.Linear(width, classes)

    def forward(self, frames: Tensor) -> Tensor:
        """Return logits of shape [batch, frames, classes] for inputs of shape [batch, frames, features]."""
        length = frames.shape[1]
        for layer, offsets in zip(self.layers, self.contexts, strict=True):
            margin = max(map(abs, offsets))
            padded = F.pad(frames, (0, 0, margin, margin))
            spliced = torch.cat([padded.narrow(1, margin + offset, length) for offset in offsets], dim=2)
            # Without normalization, SGD at its best learning rate kills all units in some seeds.
            frames = F.layer_norm(layer(spliced).relu(), (self.classifier.in_features,))
        return self.classifier(frames)


def tdnn(features: int, classes: int) -> nn.Module:
    """Build an acoustic model with three layers of 80 units, which sees 10 frames to either side.

    Example:
        >>> sum(p.numel() for p in tdnn(40, 51).parameters())
        58771
    """
    return TDNN(features, classes, 80, [(-2, -1, 0, 1, 2), (-3, 0, 3), (-5, 0, 5)])


def tdnn_language_model(words: int) -> nn.Module:
    """Build a language model with three layers of 96 units, which sees the last 16 words.

    Example:
        >>> sum(p.numel() for p in tdnn_language_model(109).parameters())
        64829
    """
    return nn.Sequential(nn.Embedding(words, 16), TDNN(16, words, 96, [(-3, -2, -1, 0), (-4, -2, 0), (-8, 0)]))
