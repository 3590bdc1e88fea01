"""A small GPT that predicts the next byte of any text: of a folder of files, or of Python's documentation."""

from __future__ import annotations

import platform
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import numpy as np
import torch

from hvd_gossip.models import LSTMLanguageModel, SmallGPT
from hvd_gossip.tasks.base import Recipe, Task
from hvd_gossip.tasks.folder import find_folder, is_litter, warn_of
from hvd_gossip.tasks.python_topics import read_topics
from hvd_gossip.tasks.text import PASSAGE_LENGTH, PERPLEXITY, Tokens, cross_entropy
from hvd_gossip.utils.text_files import open_text

__all__ = ["RECIPE", "characters"]

SEQUENCE_LENGTH, WIDTH = 32, 48
TEST_STRIDE, MAX_TEST_PASSAGES = 10, 256
"""Every tenth passage is for testing, or fewer where there would be so many."""
MIN_BYTES = TEST_STRIDE * PASSAGE_LENGTH * SEQUENCE_LENGTH + 1
PARTS = 10
"""Shards are skewed by the tenth of the text that a sequence is from."""
PIECE_LENGTH = 2**20
RECIPE = Recipe(epochs=10, batch_size=8, lr=0.01, weight_decay=0.01, max_lr=0.01, optimizer="adamw")


def characters(folder: str | None = None) -> Task:
    """Load a text as sequences of its bytes in UTF-8.

    Args:
        folder: with text files of any names, also in folders inside of it; None for the topics of Python's `help()`.

    Raises:
        ValueError: the folder is missing, a file cannot be read, or there is too little text.

    Source: the Python documentation, docs.python.org; the recipe and the target are our own.
    """
    text = bundled_text() if folder is None else read_folder(find_folder("characters", folder, "text files"))
    if len(text) < MIN_BYTES:
        raise ValueError(
            f"task 'characters': {folder} holds {len(text):,} bytes of text, expected {MIN_BYTES:,} or more"
        )
    values = np.frombuffer(text, np.uint8)
    # Bytes that never occur would only make the model larger.
    is_used = np.zeros(256, bool)
    is_used[values] = True
    numbers = (is_used.cumsum() - is_used).astype(np.uint8)
    sequences = torch.from_numpy(numbers[values]).unfold(0, SEQUENCE_LENGTH + 1, SEQUENCE_LENGTH)
    places, words = torch.arange(len(sequences)), int(is_used.sum())
    passages = places // PASSAGE_LENGTH
    stride = max(TEST_STRIDE, len(sequences) // PASSAGE_LENGTH // MAX_TEST_PASSAGES)
    is_test = passages % stride == stride - 1
    return Task(
        "characters",
        Tokens(sequences[~is_test]),
        Tokens(sequences[is_test]),
        {
            "gpt": partial(SmallGPT, words, WIDTH, length=SEQUENCE_LENGTH),
            "lstm": partial(LSTMLanguageModel, words, 2 * WIDTH, 2, 0.0),
        },
        source=f"{folder or f'documentation of Python {platform.python_version()}'}; recipe: our own",
        loss=cross_entropy,
        metric=PERPLEXITY,
        target=None if folder else 5.0,
        labels=(places * PARTS // len(places))[~is_test],
        groups=passages[~is_test],
        recipe=RECIPE,
    )


def bundled_text() -> bytes:
    """Return each paragraph of the topics once: many stand in several, and would be tested after being trained on."""
    paragraphs = (" ".join(part.split()) for topic in read_topics("characters") for part in topic.split("\n\n"))
    return "\n".join(dict.fromkeys(paragraphs)).encode()


def read_folder(folder: Path) -> bytes:
    """Return the text of all files in the order of their paths, with a warning about those that hold none."""
    texts = {path: read_file(path) for path in files_in(folder, set())}
    others = [path.relative_to(folder) for path, text in texts.items() if text is None]
    warn_of(folder, "files that are no text in UTF-8 are left out", others)
    return b"".join(text if text.endswith(b"\n") else text + b"\n" for text in texts.values() if text)


def files_in(folder: Path, visited: set[Path]) -> Iterator[Path]:
    """Yield the files in a folder and below it; links are followed, to each folder once."""
    visited.add(folder.resolve())
    try:
        paths = sorted(path for path in folder.iterdir() if not is_litter(path.name))
    except OSError as error:
        raise ValueError(f"{folder} cannot be read: {error.strerror}") from error
    for path in paths:
        if not path.is_dir():
            yield path
        elif path.resolve() not in visited:
            yield from files_in(path, visited)


def read_file(path: Path) -> bytes | None:
    """Return the text of a file in UTF-8, or None if it holds something else."""
    if not path.is_file():
        return None
    pieces = []
    try:
        with open_text(path) as file:
            while piece := file.read(PIECE_LENGTH):
                if "\0" in piece:
                    return None
                pieces.append(piece.encode())
    except UnicodeError:
        return None
    except OSError as error:
        raise ValueError(f"{path} cannot be read: {error.strerror}") from error
    return b"".join(pieces)
