"""The documentation that Python's `help()` shows, a small text that comes with every CPython."""

from __future__ import annotations

import platform
import re

from hvd_gossip.tasks.base import Recipe, Task
from hvd_gossip.tasks.folder import check_unused
from hvd_gossip.tasks.text import END, encode, language_task, split_sequences, vocabulary

__all__ = ["python_topics", "read_topics"]

SEQUENCE_LENGTH = 32
MIN_COUNT = 3
"""Rarer words count as unknown."""
TEST_STRIDE = 10
"""Every tenth topic is for testing."""
RECIPE = Recipe(
    epochs=10,
    batch_size=16,
    lr=0.5,
    weight_decay=0.0,
    by_model={"lstm": {"max_lr": 2.0}, "lstm_small": {"max_lr": 2.0}, "gpt": {"lr": 0.05, "max_lr": 0.2}},
)


def python_topics(folder: str | None = None) -> Task:
    """Load the topics of Python's `help()`: about 100,000 words and signs, 2,000 of them different.

    Every tenth topic in alphabetical order is for testing. The text is that of the running Python version.

    Args:
        folder: None; Python contains the data.

    Raises:
        ValueError: a folder was named, or this Python lacks the module `pydoc_data`.

    Source: the Python documentation, docs.python.org; the recipe and the target are our own.
    """
    check_unused("python_topics", folder)
    texts = [[*re.findall(r"\w+|[^\w\s]", topic), END] for topic in read_topics("python_topics")]
    train = [word for index, text in enumerate(texts) if index % TEST_STRIDE for word in text]
    test = [word for text in texts[::TEST_STRIDE] for word in text]
    numbers = vocabulary(train, MIN_COUNT)
    return language_task(
        "python_topics",
        split_sequences(encode(train, numbers), SEQUENCE_LENGTH),
        split_sequences(encode(test, numbers), SEQUENCE_LENGTH),
        len(numbers),
        source=f"documentation of Python {platform.python_version()}; recipe and target: our own",
        width=128,
        dropout=0.0,
        target=55.0,
        recipe=RECIPE,
    )


def read_topics(task: str) -> list[str]:
    """Return the texts of the topics in alphabetical order; an error names the task."""
    try:
        from pydoc_data.topics import topics
    except ImportError as error:
        raise ValueError(f"Task {task!r} requires pydoc_data. Use a Python installation that includes it.") from error
    return [topics[name] for name in sorted(topics)]
