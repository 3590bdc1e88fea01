"""The data of the study of kinds of model: sources of training batches, each with a fixed test set."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable
from functools import cache, partial
from typing import NamedTuple

import numpy as np
import torch
from torch import Generator, Tensor

from hvd_gossip.sim.batches import Batch
from hvd_gossip.tasks.images import Images
from mpi_scripts.studies.fashion import small_fashion
from mpi_scripts.studies.kinds import wordnet

CLASSES = 10
CHARACTERS = 96
"""The number of printable ASCII characters, plus one for all others."""
PASSAGE_LENGTH = 256
TEST_STRIDE = 8
"""Every eighth passage of a text is used for testing."""
TEST_SAMPLES = 30_000
USERS = 2000
ITEMS = 1000
TASKS = 4
FEATURES = 16
TARGETS = 4
PHRASE_LENGTH = 6


class Data(NamedTuple):
    """Training and test data.

    Attributes:
        draw: `draw(replicas, batch_size, generator)` returns tensors of shape `[replicas, batch_size, …]`.
        test: tensors of shape `[samples, …]`.
    """

    draw: Callable[[int, int, Generator], Batch]
    test: Batch


def seeded(seed: int) -> Generator:
    """Return a new random number generator."""
    return Generator().manual_seed(seed)


def sampled(train: Batch, test: Batch) -> Data:
    """Return IID data: every replica draws from the whole training set."""

    def draw(replicas: int, batch_size: int, generator: Generator) -> Batch:
        chosen = torch.randint(len(train[0]), (replicas, batch_size), generator=generator)
        return tuple(tensor[chosen] for tensor in train)

    return Data(draw, test)


def generated(draw: Callable[[int, int, Generator], Batch]) -> Data:
    """Return synthetic data, whose test set is drawn in the same way as its batches."""
    test = draw(TEST_SAMPLES, 1, seeded(1_000_003))
    return Data(draw, tuple(tensor.flatten(0, 1) for tensor in test))


@cache
def fashion_images() -> tuple[Images, Images]:
    """Return the training and test images of Fashion-MNIST at 14 x 14 pixels."""
    task = small_fashion.task(None)
    return task.train, task.test


def labeled_images() -> Data:
    """Return Fashion-MNIST with its labels."""
    train, test = fashion_images()
    return sampled((train.inputs, train.labels), (test.inputs, test.labels))


def images_to_reconstruct() -> Data:
    """Return Fashion-MNIST with each image as its own target."""
    train, test = (images.inputs.flatten(1) for images in fashion_images())
    return sampled((train, train), (test, test))


def three_classes() -> Data:
    """Return Fashion-MNIST such that each replica sees only three consecutive classes."""
    train, test = fashion_images()
    members = train.labels.argsort(stable=True).view(CLASSES, -1)

    def draw(replicas: int, batch_size: int, generator: Generator) -> Batch:
        shape = (replicas, batch_size)
        first = torch.arange(replicas)[:, None] * CLASSES // replicas
        labels = (first + torch.randint(3, shape, generator=generator)) % CLASSES
        chosen = members[labels, torch.randint(members.shape[1], shape, generator=generator)]
        return train.inputs[chosen], labels

    return Data(draw, (test.inputs, test.labels))


def words_of(text: str) -> list[str]:
    """Return the words of a text in lowercase."""
    return re.findall(r"[a-z]+", text.lower())


def encode_words(text: str, size: int) -> Tensor:
    """Return the words of a text as numbers below `size`, where 0 stands for all rare words."""
    words = words_of(text)
    frequent = Counter(words).most_common(size - 1)
    numbers = {word: number for number, (word, _) in enumerate(frequent, start=1)}
    return torch.tensor([numbers.get(word, 0) for word in words])


def encode_characters(text: str) -> Tensor:
    """Return the characters of a text as numbers, with one space for each run of whitespace."""
    codes = np.frombuffer(" ".join(text.split()).encode(), np.uint8).astype(np.int64)
    return torch.from_numpy(codes - ord(" ")).clamp(0, CHARACTERS - 1)


def next_tokens(tokens: Tensor, length: int, *, at_every_position: bool) -> Data:
    """Return windows of a text, whose target is the token after the window or after each of its positions."""
    passages = tokens.unfold(0, PASSAGE_LENGTH, PASSAGE_LENGTH)
    is_test = torch.arange(len(passages)) % TEST_STRIDE == 0

    def examples(text: Tensor) -> Batch:
        windows = text.flatten().unfold(0, length + 1, 1)
        return windows[:, :-1], (windows[:, 1:] if at_every_position else windows[:, -1])

    test = examples(passages[is_test])
    targets_per_window = length if at_every_position else 1
    stride = targets_per_window * max(1, len(test[0]) // TEST_SAMPLES)
    return sampled(examples(passages[~is_test]), tuple(tensor[::stride] for tensor in test))


@cache
def next_words(size: int, length: int, *, at_every_position: bool = False) -> Data:
    """Return the words of the text, each to be predicted from the words before it."""
    return next_tokens(encode_words(wordnet.text(), size), length, at_every_position=at_every_position)


def labeled_phrases(size: int) -> Data:
    """Return runs of a few words from the definitions in the ten largest categories, labeled with their category.

    The words are numbered at random, so that rare ones lie between frequent ones, as in an alphabetical vocabulary.
    """
    texts = [" ".join(category) for category in wordnet.categories()[:CLASSES]]
    lengths = torch.tensor([len(words_of(text)) for text in texts])
    generator = seeded(16)
    numbers = torch.randperm(size, generator=generator)
    words = numbers[encode_words(" ".join(texts), size)]
    phrases = words.unfold(0, PHRASE_LENGTH, PHRASE_LENGTH)
    labels = torch.repeat_interleave(lengths)[::PHRASE_LENGTH]
    order = torch.randperm(len(phrases), generator=generator)
    test, train = order.tensor_split([len(order) // TEST_STRIDE])
    return sampled((phrases[train], labels[train]), (phrases[test], labels[test]))


def next_characters(length: int, *, at_every_position: bool = False) -> Data:
    """Return the characters of the text, each to be predicted from the characters before it."""
    return next_tokens(encode_characters(wordnet.text()), length, at_every_position=at_every_position)


def clicks() -> Data:
    """Return synthetic pairs of a user and an item, whose ids follow Zipf's law, and whether the user clicked."""
    truth = seeded(11)
    tastes = torch.randn(USERS, 4, generator=truth)
    traits = torch.randn(ITEMS, 4, generator=truth)

    def draw(replicas: int, batch_size: int, generator: Generator) -> Batch:
        users = zipf_ids(USERS, replicas * batch_size, generator).view(replicas, batch_size)
        items = zipf_ids(ITEMS, replicas * batch_size, generator).view(replicas, batch_size)
        affinity = torch.linalg.vecdot(tastes[users], traits[items])
        has_clicked = torch.bernoulli(torch.sigmoid(2 * affinity), generator=generator)
        return torch.stack([users, items], dim=-1), has_clicked

    return generated(draw)


def zipf_ids(size: int, count: int, generator: Generator) -> Tensor:
    """Draw ids below `size`, where the probability of id k is proportional to `1 / (k + 10)`."""
    weights = 1 / (torch.arange(size) + 10)
    return torch.multinomial(weights, count, replacement=True, generator=generator)


def noisy_function(noise: float) -> Data:
    """Return the outputs of a random network with one hidden layer, plus Gaussian noise of this standard deviation."""
    truth = seeded(12)
    first = 0.7 * torch.randn(FEATURES, 8, generator=truth) / FEATURES**0.5
    second = torch.randn(8, TARGETS, generator=truth) / 8**0.5

    def draw(replicas: int, batch_size: int, generator: Generator) -> Batch:
        inputs = torch.randn(replicas, batch_size, FEATURES, generator=generator)
        errors = noise * torch.randn(replicas, batch_size, TARGETS, generator=generator)
        return inputs, torch.tanh(inputs @ first) @ second + errors

    return generated(draw)


def several_tasks(*, is_fixed: bool) -> Data:
    """Return regression tasks on common hidden features, with a single task in each replica's batch.

    Args:
        is_fixed: whether a replica keeps its task. Otherwise it draws a task in every step, and the data are IID.
    """
    truth = seeded(13)
    trunk = 0.5 * torch.randn(FEATURES, 8, generator=truth) / FEATURES**0.5
    heads = 2 * torch.randn(TASKS, 8, TARGETS, generator=truth) / 8**0.5
    return generated(partial(draw_tasks, trunk, heads, is_fixed))


def draw_tasks(
    trunk: Tensor, heads: Tensor, is_fixed: bool, replicas: int, batch_size: int, generator: Generator
) -> Batch:
    """Return the inputs, the task of each sample, and the targets."""
    tasks = torch.arange(replicas) % TASKS if is_fixed else torch.randint(TASKS, (replicas,), generator=generator)
    inputs = torch.randn(replicas, batch_size, FEATURES, generator=generator)
    errors = 0.2 * torch.randn(replicas, batch_size, TARGETS, generator=generator)
    targets = torch.tanh(inputs @ trunk) @ heads[tasks] + errors
    return inputs, tasks[:, None].expand(replicas, batch_size), targets
