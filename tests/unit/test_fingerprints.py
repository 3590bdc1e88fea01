"""A fingerprint notices other samples, and nothing else that may differ between two jobs."""

import dataclasses
import json
import os
import random
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch.nn.utils.rnn import pack_sequence

from hvd_gossip.tasks import fingerprints
from hvd_gossip.tasks.fingerprints import fingerprint, is_same_data, spread_indices

X = torch.randn(300, 5, generator=torch.Generator().manual_seed(0))
Y = X.argmax(1)
GLOBAL = np.random.default_rng()


@pytest.fixture(autouse=True)
def clock(monkeypatch):
    """Only the datasets of these tests let time pass."""
    clock = SimpleNamespace(now=0.0)
    monkeypatch.setattr(fingerprints, "time", SimpleNamespace(monotonic=lambda: clock.now))
    return clock


class Samples:
    def __init__(self, form=lambda x: x, x=X, y=Y):
        self.form, self.x, self.y = form, x, y

    def __len__(self):
        return len(self.y)

    def __getitems__(self, indices):
        return self.form(self.x[indices]), self.y[indices]


def agree(first, second):
    stored = json.loads(json.dumps(fingerprint(first)))
    return is_same_data(stored, fingerprint(second, stored))


@dataclasses.dataclass
class Graph:
    nodes: torch.Tensor

    def __post_init__(self):
        self.itself = self
        self.address = id(self)


FORMS = {
    "dense": lambda x: x,
    "bfloat16": lambda x: x.bfloat16(),
    "complex": lambda x: torch.complex(x, x).conj(),
    "integers": lambda x: (x * 10).int(),
    "not finite": lambda x: torch.cat([x, x / 0, x * np.nan]),
    "beside timestamps": lambda x: torch.cat([x, torch.full_like(x, 1e9)], 1),
    "tiny": lambda x: x * 1e-20,
    "array": lambda x: x.numpy(),
    "lists": lambda x: x.tolist(),
    "strings": lambda x: [f"a/b {row[0]:.2f} \ud800" for row in x],
    "array of strings": lambda x: np.array([f"{row[0]:.2f}" for row in x]),
    "bytes": lambda x: x.numpy().tobytes(),
    "sparse": lambda x: x.to_sparse(),
    "nested": lambda x: torch.nested.nested_tensor(list(x[:, :, None]), layout=torch.jagged),
    "packed": lambda x: pack_sequence(list(x)),
    "dicts": lambda x: [{"boxes": row, "note": None, object(): object()} for row in x],
    "object": Graph,
}


@pytest.mark.sampled(6)
@pytest.mark.parametrize("form", FORMS)
def test_one_changed_sample_is_noticed_in_every_form_of_batch(form):
    changed = X.clone()
    changed[123] += 5
    assert agree(Samples(FORMS[form]), Samples(FORMS[form], X.clone()))
    assert not agree(Samples(FORMS[form]), Samples(FORMS[form], changed))


def test_one_label_the_order_and_the_length_count():
    labels = Y.clone()
    labels[77] += 1
    assert not agree(Samples(), Samples(y=labels))
    assert not agree(Samples(), Samples(x=X.flip(0)))
    assert not agree(Samples(), Samples(y=Y[:-1]))


@pytest.mark.parametrize("dtype", [torch.float64, torch.float32, torch.float16, torch.bfloat16])
def test_the_last_bit_of_floats_does_not_count(dtype):
    x = X.to(dtype)
    assert agree(Samples(x=x), Samples(x=x.nextafter(x + 1)))


@pytest.mark.parametrize("text", ["{}/a.png", "row 3 of {}/a.png"])
def test_the_folders_in_paths_do_not_count(tmp_path, text):
    old, new = (text.format(tmp_path / name) for name in ("old", "new"))
    assert agree(Samples(lambda x: [old]), Samples(lambda x: [new]))
    assert not agree(Samples(lambda x: [old]), Samples(lambda x: [old.replace("a.png", "b.png")]))


def noise_of(generator):
    if isinstance(generator, torch.Generator):
        return lambda x: x + torch.rand(1, generator=generator)
    return lambda x: x + generator.random()


NOISES = {
    "torch": lambda seed: lambda x: x + torch.rand(1),
    "numpy": lambda seed: noise_of(np.random),
    "random": lambda seed: noise_of(random),
    "global variable": lambda seed: lambda x: x + GLOBAL.random(),
    "own torch": lambda seed: noise_of(torch.Generator().manual_seed(seed)),
    "own numpy": lambda seed: noise_of(np.random.default_rng(seed)),
    "own RandomState": lambda seed: noise_of(np.random.RandomState(seed)),
    "own random": lambda seed: noise_of(random.Random(seed)),
}


@pytest.mark.sampled(3)
@pytest.mark.parametrize("kind", NOISES)
def test_augmentation_is_seeded(kind):
    first, second = (NOISES[kind](seed) for seed in (1, 2))
    assert agree(Samples(first), Samples(second))
    assert not agree(Samples(first), Samples(second, X + 1))


@pytest.mark.parametrize("kind", NOISES)
def test_generators_keep_their_states(kind):
    def draw(is_disturbed):
        torch.manual_seed(1)
        np.random.seed(1)  # noqa: NPY002
        random.seed(1)
        GLOBAL.bit_generator.state = np.random.PCG64(1).state
        samples = Samples(NOISES[kind](1))
        if is_disturbed:
            fingerprint(samples)
        return samples.__getitems__([0])[0]

    assert torch.equal(draw(True), draw(False))


def test_a_part_that_cannot_be_seeded_is_left_out():
    def noisy(x):
        return x + int.from_bytes(os.urandom(4), "big") / 2**32

    assert agree(Samples(noisy), Samples(noisy))
    assert not agree(Samples(noisy), Samples(noisy, y=Y.flip(0)))


def test_a_damaged_sample_is_left_to_training():
    assert agree(Samples(x=X[:200]), Samples(x=X[:200]))
    assert not agree(Samples(), Samples(x=X[:200]))


def test_a_slow_dataset_is_read_for_few_samples(clock):
    counts = []

    def slow(x):
        counts.append(len(x))
        clock.now += 0.1 * len(x)
        return x

    stored = fingerprint(Samples(slow))
    assert is_same_data(stored, fingerprint(Samples(slow), stored))
    assert counts == [8] * 4
    assert is_same_data(stored, fingerprint(Samples()))
    assert not is_same_data(stored, fingerprint(Samples(x=X + 1)))


def test_every_sample_has_one_position():
    for length in range(1, 200):
        assert sorted(spread_indices(length, range(length))) == list(range(length))
