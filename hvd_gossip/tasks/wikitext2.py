"""WikiText-2 from its token files."""

from __future__ import annotations

import re
from collections.abc import Iterator
from itertools import chain
from pathlib import Path

from hvd_gossip.tasks.base import DataSummary, Task, large_recipe
from hvd_gossip.tasks.folder import find_folder, find_place
from hvd_gossip.tasks.text import END, Tokens, encode, language_task, split_sequences, vocabulary
from hvd_gossip.utils.text_files import COMPRESSED_SUFFIXES, read_pieces

__all__ = ["wikitext2"]

FILES = "wiki.train.tokens and wiki.test.tokens, or wiki.train.raw and wiki.test.raw"
PLACES = ("wikitext-2", ".", "wikitext-*", "*/wikitext-*")
SEQUENCE_LENGTH = 35
PIECE_LENGTH = 2**20
"""Characters that are read at once, and the most of a word. Lines will not do: some corpora are a single one."""
LINE_END = re.compile("[\n\v\f\x1c-\x1e\x85\u2028\u2029]")
"""Those of `str.splitlines`."""
RECIPE = large_recipe(
    epochs=40,
    batch_size=20,
    lr=0.5,
    weight_decay=0.0,
    max_lr=15.0,
    max_global_batch=960,
    clip_norm=0.25,
    by_model={"gpt": {"max_lr": 2.0}},
)


def wikitext2(folder: str | None = None) -> Task:
    """Load two million words of Wikipedia for training, 33,278 of them different, and 245,569 words for testing.

    The task has no target. Published perplexities come from models that carry their state from one sequence to the
    next, whereas these sequences are shuffled, so that they can be divided among any number of replicas.

    Args:
        folder: the folder with wiki.train.tokens and wiki.test.tokens, which may also end in .raw and be compressed, or
            with a folder such as wikitext-2 that holds them.

    Raises:
        ValueError: the folder or a file is missing, or a file is no text.

    Source: Merity et al., Pointer Sentinel Mixture Models (2016), arXiv:1609.07843, for the data. The model is
    the medium LSTM of Zaremba et al., Recurrent Neural Network Regularization (2014), arXiv:1409.2329, with
    tied embeddings; the learning rate is our own.
    """
    path = find_place(find_folder("wikitext2", folder, FILES), PLACES, "wiki.t*")
    suffix = next((end for end in ("tokens", "raw") if find_file(path / f"wiki.train.{end}").exists()), "tokens")
    paths = [find_file(path / f"wiki.{split}.{suffix}") for split in ("train", "test")]
    if missing := [file for file in paths if not file.is_file()]:
        raise ValueError(f"{missing[0]} is missing. The folder must contain {FILES}.")
    train, test = paths
    # The text is read twice, because a list of its words would take many times the size of the file.
    numbers = vocabulary(chain.from_iterable(read_words(train)), 1)
    return language_task(
        "wikitext2",
        read_sequences(train, numbers),
        read_sequences(test, numbers),
        len(numbers),
        source="arXiv:1609.07843; learning rate: our own",
        width=650,
        dropout=0.5,
        recipe=RECIPE,
        summary=DataSummary(tuple(numbers), (test.name,)),
    )


def find_file(path: Path) -> Path:
    """Return a path, or that of its compressed file if only this exists."""
    candidates = (path.with_name(path.name + suffix) for suffix in ("", *COMPRESSED_SUFFIXES))
    return next((candidate for candidate in candidates if candidate.exists()), path)


def read_sequences(path: Path, numbers: dict[str, int]) -> Tokens:
    """Read a file as sequences of the numbers of its words.

    Raises:
        ValueError: the file holds too few words.
    """
    sequences = split_sequences(encode(chain.from_iterable(read_words(path)), numbers), SEQUENCE_LENGTH)
    if not len(sequences):
        count = sum(map(len, read_words(path)))
        raise ValueError(f"{path} contains {count} words, but needs more than {SEQUENCE_LENGTH}.")
    return sequences


def read_words(path: Path) -> Iterator[list[str]]:
    """Yield the words of a file piece by piece, with a token for the end of each line."""
    rest, last = "", "\n"
    line = 1
    for piece in read_pieces(path, PIECE_LENGTH):
        words, last = (rest + LINE_END.sub(f" {END} ", piece)).split(), piece[-1]
        if rest and len(words[0]) > PIECE_LENGTH:
            raise ValueError(f"{path}, line {line} has a word longer than the limit of {PIECE_LENGTH:,} characters.")
        line += piece.count("\n")
        rest = "" if last.isspace() else words.pop()
        yield words
    if not LINE_END.match(last):
        yield [*rest.split(), END]
