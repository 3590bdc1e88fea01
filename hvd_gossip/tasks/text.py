"""Language modeling: models predict the next word of a text and are compared by their perplexity."""

from __future__ import annotations

import hashlib
import math
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from functools import partial
from itertools import repeat
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional as F

from hvd_gossip.models import TEXT_MODELS, lstm_small
from hvd_gossip.tasks.base import Metric, Task, take_rows

__all__ = [
    "END",
    "PERPLEXITY",
    "UNKNOWN",
    "Tokens",
    "checksum",
    "encode",
    "language_task",
    "split_sequences",
    "vocabulary",
]

UNKNOWN, END = "<unk>", "<eos>"
"""The tokens of a rare word and of the end of a line."""
PASSAGE_LENGTH = 32
"""Sequences of a passage, which is held out for validation as a whole: what follows each other has one subject."""
MAX_EXPONENT = 700.0
"""The exponential of a larger number overflows: a diverged model has an infinite perplexity."""


@dataclass(frozen=True)
class Tokens:
    """A text as sequences of the same length.

    Attributes:
        words: integers of shape [sequences, length + 1]: each sequence, and the word that follows it.
    """

    words: Tensor

    def __len__(self) -> int:
        return len(self.words)

    def __getitems__(self, indices: list[int]) -> tuple[Tensor, Tensor]:
        sequences = take_rows(self.words, indices).long()
        return sequences[:, :-1], sequences[:, 1:]


def split_sequences(words: Iterable[int], length: int) -> Tokens:
    """Split a text into sequences; each begins with the last target of the one before.

    Args:
        words: numbers of the words in their order.
        length: words in a sequence; words at the end that fill no sequence are left out.

    Example:
        >>> split_sequences([0, 1, 2, 3, 4, 5], 2).words.tolist()
        [[0, 1, 2], [2, 3, 4]]
    """
    text = torch.from_numpy(np.fromiter(words, np.int32))
    return Tokens(text.unfold(0, length + 1, length) if len(text) > length else text.new_empty(0, length + 1))


def checksum(*sets: Tokens) -> str:
    """Return a checksum of the words in some sets, for `Task.digest`."""
    total = hashlib.sha256()
    for tokens in sets:
        total.update(len(tokens).to_bytes(8, "little"))
        # Sequences overlap in memory, so a contiguous copy of all of them would double it.
        for block in tokens.words.split(2**14):
            total.update(block.numpy().tobytes())
    return total.hexdigest()[:16]


def vocabulary(words: Iterable[str], min_count: int) -> dict[str, int]:
    """Assign a number to each word of a text by its frequency; the unknown word is 0.

    Args:
        words: the text.
        min_count: words that occur less often are left out.

    Example:
        >>> vocabulary(["a", "b", "b", "c", "b", "a"], 2)
        {'<unk>': 0, 'b': 1, 'a': 2}
    """
    counts = Counter(words)
    counts.pop(UNKNOWN, None)
    frequent = [word for word, count in counts.items() if count >= min_count]
    ordered = sorted(frequent, key=lambda word: (-counts[word], word))
    return {word: number for number, word in enumerate([UNKNOWN, *ordered])}


def encode(words: Iterable[str], numbers: dict[str, int]) -> Iterator[int]:
    """Return the number of each word, as `vocabulary` gives them; words without one count as unknown.

    Example:
        >>> list(encode(["a", "z"], {"<unk>": 0, "a": 1}))
        [1, 0]
    """
    return map(numbers.get, words, repeat(numbers[UNKNOWN]))


def cross_entropy(outputs: Tensor, targets: Tensor) -> Tensor:
    """Return the mean cross entropy of all words or frames of a batch, in nats.

    Args:
        outputs: logits of shape [batch, length, vocabulary].
        targets: int64 of shape [batch, length]. Those that are -100 do not count.
    """
    return F.cross_entropy(outputs.flatten(0, 1), targets.flatten())


def sequence_cross_entropy(outputs: Tensor, targets: Tensor) -> Tensor:
    """Return the mean cross entropy of each sequence in nats, of shape [batch]; arguments as in `cross_entropy`."""
    return F.cross_entropy(outputs.transpose(1, 2), targets, reduction="none").mean(dim=1)


def exponential(value: float) -> float:
    """Return `e^value`, or infinity where it overflows."""
    return math.exp(value) if value < MAX_EXPONENT or math.isnan(value) else math.inf


PERPLEXITY = Metric("perplexity", sequence_cross_entropy, finish=exponential, higher_is_better=False)
"""The exponential of the mean cross entropy of the next word."""


def language_task(
    name: str, train: Tokens, test: Tokens, words: int, source: str, *, width: int, dropout: float, **more: Any
) -> Task:
    """Build a task for models of two layers, given the size of its vocabulary and other attributes of `Task`."""
    models = {key: partial(model, words, width, 2, dropout) for key, model in TEXT_MODELS.items()}
    models["lstm_small"] = partial(lstm_small, words)
    passages = torch.arange(len(train)) // PASSAGE_LENGTH
    digest = checksum(train, test)
    return Task(name, train, test, models, source, cross_entropy, PERPLEXITY, groups=passages, digest=digest, **more)
