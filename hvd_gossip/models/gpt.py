"""A small transformer that predicts the next word."""

from __future__ import annotations

import torch
from torch import Tensor, nn

__all__ = ["SmallGPT"]


class SmallGPT(nn.Module):
    """Learned positions, and PyTorch's layers of causal attention with two heads, each normalized before.

    Args:
        words: size of the vocabulary.
        width: size of the embedding, an even number.
        layers: number of layers.
        dropout: probability of dropout inside of them.
        length: words of the longest sequence.

    Example:
        >>> model = SmallGPT(50, 8)
        >>> one, other = model(torch.tensor([[1, 2, 3], [1, 2, 4]]))
        >>> torch.isclose(one, other, atol=1e-6).all(dim=1).tolist()
        [True, True, False]

    Source: Radford et al., Language Models are Unsupervised Multitask Learners (2019).
    """

    def __init__(self, words: int, width: int, layers: int = 2, dropout: float = 0.0, length: int = 128) -> None:
        super().__init__()
        self.embedding, self.position = nn.Embedding(words, width), nn.Embedding(length, width)
        self.layers = nn.ModuleList(
            nn.TransformerEncoderLayer(width, 2, 4 * width, dropout, nn.SiLU(), batch_first=True, norm_first=True)
            for _ in range(layers)
        )
        self.decoder = nn.Sequential(nn.LayerNorm(width), nn.Linear(width, words))

    def forward(self, words: Tensor) -> Tensor:
        """Return logits of shape [batch, length, vocabulary] for int64 words of shape [batch, length]."""
        places = torch.arange(words.shape[1], device=words.device)
        hidden, is_later = self.embedding(words) + self.position(places), places > places[:, None]
        for layer in self.layers:
            hidden = layer(hidden, is_later, is_causal=True)
        return self.decoder(hidden)
