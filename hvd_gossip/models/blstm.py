"""Acoustic models: bidirectional LSTMs with a bottleneck that classify each frame of a window of speech.

Source: Zhang et al., Improving Efficiency in Large-Scale Decentralized Distributed Training (2020), arXiv:2002.01119;
the sizes are our interpretation of the paper.
"""

from __future__ import annotations

from torch import Tensor, nn

__all__ = ["AcousticBLSTM", "blstm", "blstm_small"]


class AcousticBLSTM(nn.Module):
    """A frame classifier: `logits = V (U BLSTM(x) + b) + c`, without a nonlinearity between the matrices U and V.

    Args:
        features: number of features per frame.
        classes: number of classes.
        layers: number of bidirectional LSTM layers.
        cells: hidden size of each layer, per direction.
        bottleneck: output size of U. A value below `2 * cells` saves parameters when there are many classes.

    Example:
        >>> import torch
        >>> AcousticBLSTM(13, 30, layers=2, cells=8, bottleneck=4)(torch.zeros(5, 21, 13)).shape
        torch.Size([5, 21, 30])
    """

    def __init__(self, features: int, classes: int, layers: int, cells: int, bottleneck: int) -> None:
        super().__init__()
        # One module for each layer, so that a layer can run before the averages of the next ones have arrived.
        self.layers = nn.ModuleList(
            nn.LSTM(2 * cells if layer else features, cells, batch_first=True, bidirectional=True)
            for layer in range(layers)
        )
        self.bottleneck = nn.Linear(2 * cells, bottleneck)
        self.classifier = nn.Linear(bottleneck, classes)

    def forward(self, frames: Tensor) -> Tensor:
        """Return logits of shape [batch, frames, classes] for windows of shape [batch, frames, features]."""
        for layer in self.layers:
            frames, _ = layer(frames)
        return self.classifier(self.bottleneck(frames))


def blstm(features: int, classes: int) -> nn.Module:
    """Build a large acoustic model: 6 layers with 512 cells in each direction, and a bottleneck of 256.

    With 260 features and 32,000 classes, as for 2,000 hours of telephone speech, it has 43 million parameters.

    Args:
        features: number of features per frame.
        classes: number of classes.

    Example:
        >>> sum(p.numel() for p in blstm(260, 32_000).parameters())
        43154944

    Source: Zhang et al., Improving Efficiency in Large-Scale Decentralized Distributed Training (2020),
    arXiv:2002.01119; the sizes are our interpretation of the paper.
    """
    return AcousticBLSTM(features, classes, layers=6, cells=512, bottleneck=256)


def blstm_small(features: int, classes: int) -> nn.Module:
    """Build a small acoustic model, which trains on one CPU core: 2 layers with 48 cells in each direction.

    Args:
        features: number of features per frame.
        classes: number of classes.

    Example:
        >>> sum(p.numel() for p in blstm_small(13, 30).parameters())
        84350
    """
    return AcousticBLSTM(features, classes, layers=2, cells=48, bottleneck=32)
