"""A small GPT that predicts the next byte of any text: of a folder of files, or of Python's documentation."""

from __future__ import annotations

import platform
from collections.abc import Sequence
from functools import partial

import numpy as np
import torch

from hvd_gossip.models import LSTMLanguageModel, SmallGPT
from hvd_gossip.models.tdnn import tdnn_language_model
from hvd_gossip.tasks.base import DataSummary, Recipe, Task
from hvd_gossip.tasks.corpus import Corpus, read_corpus, read_verbatim
from hvd_gossip.tasks.folder import find_folder
from hvd_gossip.tasks.python_topics import read_topics
from hvd_gossip.tasks.splits import TEST, TRAIN, VALIDATION
from hvd_gossip.tasks.text import PASSAGE_LENGTH, PERPLEXITY, Tokens, checksum, cross_entropy

__all__ = ["RECIPE", "characters"]

SEQUENCE_LENGTH, WIDTH = 32, 48
TEST_STRIDE, MAX_TEST_PASSAGES = 10, 256
"""Without test files, every tenth passage is for testing, or fewer where there would be so many."""
MIN_BYTES = TEST_STRIDE * PASSAGE_LENGTH * SEQUENCE_LENGTH + 1
PARTS = 10
"""Shards are skewed by the tenth of the text that a sequence is from."""
PIECE_LENGTH = 2**20
RECIPE = Recipe(epochs=10, batch_size=8, lr=0.01, weight_decay=0.01, max_lr=0.01, optimizer="adamw")


def characters(folder: str | None = None, *, test: Sequence[str] = (), verbatim: bool = False) -> Task:
    """Load a text as sequences of its bytes in UTF-8.

    Args:
        folder: with text or JSON files, also in folders inside of it; None for the topics of Python's `help()`.
        test: the files, folders or patterns that form the test set (default: chosen by their names).
        verbatim: whether to join all files without formats or splits, for a stored run that began with such a text.

    Raises:
        ValueError: the folder is missing, a file cannot be read, or there is too little text.

    Source: the Python documentation, docs.python.org; the recipe and the target are our own.
    """
    if folder is None:
        corpus = Corpus({TRAIN: bytearray(bundled_text())}, {})
    else:
        path = find_folder("characters", folder, "text files")
        corpus = read_verbatim(path) if verbatim else read_corpus(path, test)
        check_lengths(folder, corpus.texts)
    used_bytes = renumber(list(corpus.texts.values()))
    words = len(used_bytes)
    sets = {split: sequences_of(text) for split, text in corpus.texts.items()}
    rule = "chosen with --data.test" if test else "chosen by name"
    places = torch.arange(len(sets[TRAIN]))
    labels = places * PARTS // len(places)
    passages = places // PASSAGE_LENGTH
    if TEST not in sets:
        stride = max(TEST_STRIDE, len(places) // PASSAGE_LENGTH // MAX_TEST_PASSAGES)
        is_test = passages % stride == stride - 1
        sets[TEST] = Tokens(sets[TRAIN].words[is_test])
        sets[TRAIN] = Tokens(sets[TRAIN].words[~is_test])
        labels = labels[~is_test]
        passages = passages[~is_test]
        rule = f"one in {stride} passages"
    summary = None
    if folder is not None:
        classes = tuple(chr(byte) if byte < 128 else f"0x{byte:02x}" for byte in used_bytes)
        tested = corpus.places.get(TEST, corpus.places[TRAIN])
        summary = DataSummary(classes, tested, rule, corpus.places.get(VALIDATION, ()))
    return Task(
        "characters",
        sets[TRAIN],
        sets[TEST],
        {
            "gpt": partial(SmallGPT, words, WIDTH, length=SEQUENCE_LENGTH),
            "lstm": partial(LSTMLanguageModel, words, 2 * WIDTH, 2, 0.0),
            "tdnn": partial(tdnn_language_model, words),
        },
        source=f"{folder or f'documentation of Python {platform.python_version()}'}; recipe: our own",
        loss=cross_entropy,
        metric=PERPLEXITY,
        target=None if folder else 5.0,
        labels=labels,
        groups=passages,
        recipe=RECIPE,
        validation=sets.get(VALIDATION),
        digest=checksum(*(sets[split] for split in sorted(sets))),
        summary=summary,
    )


def check_lengths(folder: str, texts: dict[str, bytearray]) -> None:
    """Check that there is enough text, and at least one sequence in each split."""
    total = sum(map(len, texts.values()))
    if total < MIN_BYTES:
        raise ValueError(
            f"task 'characters': {folder} contains {total:,} bytes of text, but needs at least {MIN_BYTES:,}."
        )
    for split, text in texts.items():
        if len(text) <= SEQUENCE_LENGTH:
            raise ValueError(
                f"task 'characters': the {split} files in {folder} contain {len(text)} bytes of text, but need more "
                f"than {SEQUENCE_LENGTH}."
            )


def renumber(texts: list[bytearray]) -> list[int]:
    """Replace each byte, in place, by its number among the bytes that occur, and return the bytes that occur.

    Bytes that never occur would only make the model larger.
    """
    arrays = [np.frombuffer(text, np.uint8) for text in texts]
    pieces = [array[start : start + PIECE_LENGTH] for array in arrays for start in range(0, len(array), PIECE_LENGTH)]
    is_used = np.zeros(256, bool)
    for piece in pieces:
        is_used[piece] = True
    numbers = (is_used.cumsum() - is_used).astype(np.uint8)
    for piece in pieces:
        piece[:] = numbers[piece]
    return np.flatnonzero(is_used).tolist()


def sequences_of(text: bytearray) -> Tokens:
    """Return a text as sequences that share its memory."""
    values = torch.from_numpy(np.frombuffer(text, np.uint8))
    return Tokens(values.unfold(0, SEQUENCE_LENGTH + 1, SEQUENCE_LENGTH))


def bundled_text() -> bytes:
    """Return each paragraph of the topics once: many stand in several, and would be tested after being trained on."""
    paragraphs = (" ".join(part.split()) for topic in read_topics("characters") for part in topic.split("\n\n"))
    return "\n".join(dict.fromkeys(paragraphs)).encode()
