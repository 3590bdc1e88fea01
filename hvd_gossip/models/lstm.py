"""An LSTM language model whose decoder shares the weights of the embedding."""

from __future__ import annotations

from torch import Tensor, nn

__all__ = ["LSTMLanguageModel", "lstm_small"]


class LSTMLanguageModel(nn.Module):
    """A model that predicts the next word: `logits = E LSTM(E^T x) + b`, with one matrix E for input and output.

    Args:
        words: size of the vocabulary.
        width: size of the embedding and of the hidden state of each layer.
        layers: number of LSTM layers.
        dropout: probability of dropout before, between and after the layers.

    Example:
        >>> import torch
        >>> LSTMLanguageModel(50, 8, 2, 0.5)(torch.zeros(3, 7, dtype=torch.int64)).shape
        torch.Size([3, 7, 50])

    Source: Zaremba et al., Recurrent Neural Network Regularization (2014), arXiv:1409.2329, for the dropout; Inan et
    al., Tying Word Vectors and Word Classifiers (2016), arXiv:1611.01462, for the shared matrix.
    """

    def __init__(self, words: int, width: int, layers: int = 2, dropout: float = 0.0) -> None:
        super().__init__()
        self.embedding = nn.Embedding(words, width)
        self.lstm = nn.LSTM(width, width, layers, dropout=dropout, batch_first=True)
        self.dropout = nn.Dropout(dropout)
        self.decoder = nn.Linear(width, words)
        self.decoder.weight = self.embedding.weight
        nn.init.uniform_(self.embedding.weight, -0.1, 0.1)
        nn.init.zeros_(self.decoder.bias)

    def forward(self, words: Tensor) -> Tensor:
        """Return logits of shape [batch, length, vocabulary] for int64 words of shape [batch, length]."""
        hidden, _ = self.lstm(self.dropout(self.embedding(words)))
        return self.decoder(self.dropout(hidden))


def lstm_small(words: int) -> nn.Module:
    """Build an LSTM language model with two layers of width 200 and a dropout of 0.2.

    Args:
        words: size of the vocabulary.

    Example:
        >>> sum(p.numel() for p in lstm_small(10_000).parameters())
        2653200

    Source: the size is that of the small model in Zaremba et al., Recurrent Neural Network Regularization (2014),
    arXiv:1409.2329.
    """
    return LSTMLanguageModel(words, 200, 2, 0.2)
