"""Validation samples: held out of training, the same on all ranks, whole groups of them, and seen as in a test."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from hypothesis import given, settings, strategies as st

from hvd_gossip.tasks import Images, Task, hold_out, load
from hvd_gossip.tasks.speech import PADDING, Windows, speech_task
from hvd_gossip.tasks.validation import choose_validation
from hvd_gossip.train import setup
from hvd_gossip.train.options import DataConfig, TrainConfig


def numbered(count: int, groups: list[int] | None = None) -> Task:
    """A task whose samples are their own numbers."""
    samples = Images(torch.arange(count), torch.arange(count) % 3)
    return Task(
        "numbers",
        samples,
        samples,
        {},
        "",
        labels=samples.labels,
        groups=None if groups is None else torch.tensor(groups),
    )


def numbers(samples) -> list[int]:
    return samples.__getitems__(list(range(len(samples))))[0].tolist()


@settings(deadline=None, max_examples=100)
@given(st.integers(2, 60), st.floats(0.01, 0.99), st.integers(0, 99))
def test_each_sample_is_for_training_or_for_validation(count: int, part: float, seed: int) -> None:
    held_out = hold_out(numbered(count), part, seed)
    training, validation = numbers(held_out.train), numbers(held_out.test)
    assert sorted(training + validation) == list(range(count))
    assert 1 <= len(validation) <= min(count - 1, part * count + 1)
    assert held_out.labels is not None and held_out.labels.tolist() == [number % 3 for number in training]


@given(
    st.lists(st.integers(0, 5), min_size=2, max_size=40).filter(lambda groups: len(set(groups)) > 1),
    st.floats(0.1, 0.9),
)
def test_groups_stay_together(groups: list[int], part: float) -> None:
    held_out = hold_out(numbered(len(groups), groups), part, seed=1)
    training, validation = ({groups[number] for number in numbers(of)} for of in (held_out.train, held_out.test))
    assert training and validation and not training & validation


def test_the_seed_decides() -> None:
    task = numbered(1000)
    first, same, other = (choose_validation(task, 0.1, seed) for seed in (1, 1, 2))
    assert first.sum() == 100 and (first == same).all() and (first != other).any()


def test_samples_that_all_belong_together_are_refused() -> None:
    with pytest.raises(ValueError, match="task 'numbers', because all its training samples are in one group"):
        hold_out(numbered(5, [7] * 5), 0.1, seed=1)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["digits", "python_topics", "acoustic"])
def test_bundled_tasks_hold_out_a_tenth_and_never_the_test_set(name: str) -> None:
    config = TrainConfig(task=name, data=DataConfig(validation=0.1))
    task, whole = setup.build(config, 2).task, load(name)
    assert len(task.test) == pytest.approx(0.1 * len(whole.train), rel=0.1)
    inputs, _ = task.test.__getitems__([0])
    assert any(torch.equal(inputs[0], x) for x in whole.train.__getitems__(list(range(len(whole.train))))[0])
    if whole.groups is not None:
        held_out = choose_validation(whole, 0.1, config.seed)
        assert not np.intersect1d(whole.groups[held_out], whole.groups[~held_out]).size


def test_accuracy_counts_the_frames_of_the_samples_that_are_held_out() -> None:
    """All frames correct is 100 %, though these windows are shorter than those of the test set."""
    labels = torch.zeros(10, 4, dtype=torch.int64)
    short = labels.clone()
    short[:, 1:] = PADDING
    inputs = torch.zeros(10, 4, 2)
    held_out = hold_out(
        speech_task(Windows(inputs, short), Windows(inputs, labels), "blstm_small", "", 1 + int(labels.max())), 0.5, 1
    )
    outputs = torch.tensor([1.0, 0.0]).expand(5, 4, 2)
    assert held_out.metric.per_sample(outputs, held_out.test.__getitems__(list(range(5)))[1]).mean() == 1
