"""CIFAR-10 from made-up batches: read, augmented against a plain loop, and never allowed to run code."""

from __future__ import annotations

import dataclasses
import pickle
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from hypothesis import given, settings, strategies as st

from hvd_gossip.tasks import load
from hvd_gossip.tasks.cifar10 import TRAIN_FILES, random_crop_and_flip, read_batch
from hvd_gossip.tasks.datasets import fetch_augmented
from hvd_gossip.tasks.images import normalize_pair

NAMES = (*TRAIN_FILES, "test_batch")


def batch(seed: int, count: int = 6) -> dict[bytes, Any]:
    generator = np.random.default_rng(seed)
    pixels = generator.integers(0, 256, (count, 3072), dtype=np.uint8)
    return {b"batch_label": b"made up", b"labels": generator.integers(0, 10, count).tolist(), b"data": pixels}


def as_python_2_wrote(content: object) -> bytes:
    """The real files are pickles of protocol 2 that name numpy's arrays as numpy 1 did."""
    return pickle.dumps(content, protocol=2).replace(b"cnumpy._core.multiarray\n", b"cnumpy.core.multiarray\n")


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    for seed, name in enumerate(NAMES):
        (tmp_path / name).write_bytes(as_python_2_wrote(batch(seed)))
    return tmp_path


@pytest.mark.parametrize("inner", [False, True])
def test_batches_become_normalized_images_in_order(folder: Path, inner: bool) -> None:
    if inner:
        (folder / "cifar-10-batches-py").mkdir()
        for name in NAMES:
            (folder / name).rename(folder / "cifar-10-batches-py" / name)
    task = load("cifar10", str(folder))
    assert (len(task.train), len(task.test), task.train.inputs.shape[1:]) == (30, 6, (3, 32, 32))
    assert task.train.labels.tolist() == [label for seed in range(5) for label in batch(seed)[b"labels"]]
    pixels = np.concatenate([batch(seed)[b"data"] for seed in range(5)]).reshape(-1, 3, 32, 32).astype(float)
    mean, deviation = pixels.mean(axis=(0, 2, 3), keepdims=True), pixels.std(axis=(0, 2, 3), keepdims=True)
    np.testing.assert_allclose(task.train.inputs.numpy(), (pixels - mean) / deviation, atol=1e-4)
    test = batch(5)[b"data"].reshape(-1, 3, 32, 32)
    np.testing.assert_allclose(task.test.inputs.numpy(), (test - mean) / deviation, atol=1e-4)
    assert task.augment is random_crop_and_flip


@pytest.mark.parametrize("protocol", [0, 2, 4, 5])
def test_pickles_of_several_protocols_are_read(tmp_path: Path, protocol: int) -> None:
    (tmp_path / "b").write_bytes(pickle.dumps(batch(3), protocol=protocol))
    pixels, labels = read_batch(tmp_path / "b")
    np.testing.assert_equal(pixels.reshape(-1, 3072), batch(3)[b"data"])
    assert labels.tolist() == batch(3)[b"labels"]


@pytest.mark.parametrize("protocol", [2, 5])
def test_a_batch_that_was_saved_again_is_the_same(tmp_path: Path, protocol: int) -> None:
    data, labels = batch(3)[b"data"], np.array(batch(3)[b"labels"])
    images = data.reshape(-1, 3, 32, 32)
    colors_last = images.transpose(0, 2, 3, 1)
    for pixels in (images, colors_last, colors_last.copy(), np.asfortranarray(data), data.astype(">i4"), data * 1.0):
        for numbers in (labels, list(labels), labels.astype(np.uint8)[:, None]):
            (tmp_path / "b").write_bytes(pickle.dumps({"data": pixels, "labels": numbers}, protocol))
            np.testing.assert_equal(read_batch(tmp_path / "b"), (images, labels))


class Malicious:
    """Unpickling it creates a file."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def __reduce__(self) -> tuple:
        return Path.touch, (self.path,)


class Evaluated:
    """Unpickling it evaluates a text."""

    def __init__(self, path: Path) -> None:
        self.text = f"__import__('pathlib').Path({str(path)!r}).touch()"

    def __reduce__(self) -> tuple:
        return eval, (self.text,)


class SavedByNumpy:
    """Unpickling it has numpy, which the reader needs, write a file."""

    def __init__(self, path: Path) -> None:
        self.path = str(path)

    def __reduce__(self) -> tuple:
        return np.savetxt, (self.path, [1.0])


@pytest.mark.parametrize("kind", [Malicious, Evaluated, SavedByNumpy])
@pytest.mark.parametrize("protocol", [2, 4])
@pytest.mark.parametrize("place", [b"data", b"labels", b"more"])
def test_a_malicious_pickle_is_refused_and_not_executed(folder: Path, kind: type, protocol: int, place: bytes) -> None:
    mark = folder / "executed"
    data = pickle.dumps(batch(0) | {place: kind(mark)}, protocol=protocol)
    (folder / "data_batch_3").write_bytes(data)
    with pytest.raises(
        ValueError, match=r"data_batch_3 is not a batch of CIFAR-10 \(Python version\): loading .* is not allowed"
    ):
        load("cifar10", str(folder))
    assert not mark.exists()
    pickle.loads(data)  # an unguarded reader does run it
    assert mark.exists()


@pytest.mark.parametrize(
    "data",
    [
        b"",
        b"hello",
        as_python_2_wrote(batch(0))[:-100],
        pickle.dumps([1, 2, 3]),
        pickle.dumps({b"data": batch(0)[b"data"]}),
        pickle.dumps(batch(0) | {b"data": batch(0)[b"data"] / 255}),
        pickle.dumps(batch(0) | {b"data": batch(0)[b"data"][:, :-1]}),
        pickle.dumps(batch(0) | {b"labels": ["cat"] * 6}),
        pickle.dumps(batch(0) | {b"labels": [0] * 5}),
        pickle.dumps(batch(0) | {b"labels": [10] * 6}),
        pickle.dumps(batch(0) | {b"labels": [-1] * 6}),
    ],
    ids=["empty", "text", "cut", "list", "no labels", "fractions", "few pixels", "names", "few labels", "10", "-1"],
)
def test_a_damaged_batch_is_refused_by_name(folder: Path, data: bytes) -> None:
    (folder / "test_batch").write_bytes(data)
    with pytest.raises(ValueError, match="test_batch is not a batch of CIFAR-10"):
        load("cifar10", str(folder))


@pytest.mark.parametrize("name", NAMES)
def test_a_missing_batch_is_named(folder: Path, name: str) -> None:
    (folder / name).unlink()
    with pytest.raises(ValueError, match=f"{name} is missing"):
        load("cifar10", str(folder))


def shifted(image: torch.Tensor, down: int, right: int, flip: bool) -> torch.Tensor:
    """A plain loop: out[y, x] = in[y + down, x' + right], x' = x or width - 1 - x where flipped, zeros outside."""
    _, height, width = image.shape
    moved = torch.zeros_like(image)
    for y in range(height):
        for x in range(width):
            from_y, from_x = y + down, (width - 1 - x if flip else x) + right
            if 0 <= from_y < height and 0 <= from_x < width:
                moved[:, y, x] = image[:, from_y, from_x]
    return moved


@settings(deadline=None, max_examples=30)
@given(st.integers(1, 3), st.integers(1, 3), st.integers(5, 9), st.integers(5, 9), st.integers(0, 10**6))
def test_each_image_is_shifted_by_up_to_four_pixels_and_perhaps_flipped(
    count: int, channels: int, height: int, width: int, seed: int
) -> None:
    generator = torch.Generator().manual_seed(seed)
    inputs = torch.rand(count, channels, height, width, generator=generator) + 1
    before = inputs.clone()
    outputs = random_crop_and_flip(inputs, generator)
    assert torch.equal(inputs, before)
    moves = [(down, right, flip) for down in range(-4, 5) for right in range(-4, 5) for flip in (False, True)]
    for image, output in zip(inputs, outputs, strict=True):
        assert any(torch.equal(output, shifted(image, *move)) for move in moves)


def test_every_move_comes_up_alike_often() -> None:
    """One bright pixel beside the middle shows shift and flip of each of many images."""
    count, size = 40_000, 16
    inputs = torch.zeros(count, 1, size, size)
    inputs[:, :, 7, 5] = 1
    outputs = random_crop_and_flip(inputs, torch.Generator().manual_seed(0))
    places = outputs.flatten(1).argmax(dim=1)
    assert outputs.sum() == count
    rows, columns = (places // size).bincount(minlength=size), (places % size).bincount(minlength=size)
    assert rows.nonzero().flatten().tolist() == list(range(3, 12))
    # Without a flip the pixel lands in columns 1 to 9, with one in 6 to 14.
    assert columns.nonzero().flatten().tolist() == list(range(1, 15))
    # Both directions are drawn by themselves: every row goes with every column.
    assert len(places.unique()) == 9 * 14
    deviation = (count * 1 / 9 * 8 / 9) ** 0.5
    assert ((rows[3:12] - count / 9).abs() < 5 * deviation).all()
    assert abs(int(columns[1:6].sum()) - count * 5 / 18) < 5 * (count * 5 / 18 * 13 / 18) ** 0.5


def test_the_generator_decides() -> None:
    inputs = torch.rand(8, 3, 32, 32)
    one, same, other = (random_crop_and_flip(inputs, torch.Generator().manual_seed(seed)) for seed in (1, 1, 2))
    assert torch.equal(one, same)
    assert not torch.equal(one, other)


def test_images_stay_bytes_until_a_script_asks_for_all_of_them(folder):
    train = load("cifar10", str(folder)).train
    inputs, _ = train.__getitems__(list(range(30)))
    assert len(pickle.dumps(train)) < 1.1 * 30 * 3072
    floats = (train.pixels.numpy() / np.float32(255), train.labels.numpy())
    assert torch.equal(inputs, normalize_pair(floats, floats)[0].inputs)
    train.inputs.zero_()
    assert not fetch_augmented(train, [0], random_crop_and_flip, torch.Generator())[0].any()
    assert torch.equal(dataclasses.replace(train, inputs=inputs).__getitems__([2])[0], inputs[2:3])


def test_cropping_bytes_equals_cropping_floats(folder):
    task = load("cifar10", str(folder))
    found, labels = fetch_augmented(task.train, [3, 1, 20], task.augment, torch.Generator().manual_seed(1))
    expected = task.augment(task.train.__getitems__([3, 1, 20])[0], torch.Generator().manual_seed(1))
    assert torch.equal(labels, task.labels[[3, 1, 20]])
    torch.testing.assert_close(found[expected != 0], expected[expected != 0])
    assert found[expected == 0].abs().max() <= np.diff(task.train.values).max() / 2


def test_the_compiled_crop_equals_that_of_numpy(folder, monkeypatch):
    module = sys.modules["hvd_gossip.tasks.cifar10"]
    if module.library() is None:
        pytest.skip("the package was installed without a compiler")
    task = load("cifar10", str(folder))
    indices = [*range(-30, 30)] * 5
    compiled, _ = fetch_augmented(task.train, indices, task.augment, torch.Generator().manual_seed(1))
    with pytest.raises(IndexError):
        fetch_augmented(task.train, [30], task.augment, torch.Generator())
    monkeypatch.setattr(module, "library", lambda: None)
    plain, _ = fetch_augmented(task.train, indices, task.augment, torch.Generator().manual_seed(1))
    assert torch.equal(compiled, plain)
    assert compiled.stride() == plain.stride()


@pytest.mark.parametrize("name", [NAMES[2], NAMES[-1]])
@pytest.mark.parametrize("entry", [b"data", b"labels"])
def test_the_digest_follows_the_samples_and_not_their_encoding(folder, name, entry):
    digest = load("cifar10", str(folder)).digest
    content = batch(NAMES.index(name))
    (folder / name).write_bytes(pickle.dumps(content, protocol=4))
    assert load("cifar10", str(folder)).digest == digest
    content[entry][-1] ^= 1
    (folder / name).write_bytes(pickle.dumps(content, protocol=4))
    assert load("cifar10", str(folder)).digest != digest
