"""CIFAR-10 from its Python batches."""

from __future__ import annotations

import ctypes
import hashlib
from functools import cache, cached_property
from itertools import starmap
from pathlib import Path

import numpy as np
import torch
from numpy.lib.stride_tricks import sliding_window_view
from torch import Tensor

from hvd_gossip.tasks.base import DataSummary, Task, large_recipe, numbered_classes, take_rows
from hvd_gossip.tasks.datasets import Augment
from hvd_gossip.tasks.folder import find_folder, find_place
from hvd_gossip.tasks.images import ByteImages, image_task, look_up, normalized_bytes
from hvd_gossip.tasks.pickled_arrays import ArrayUnpickler, PickledArray, as_text
from hvd_gossip.tasks.resident import Draws, ResidentReader
from hvd_gossip.utils.accelerator import to_device
from hvd_gossip.utils.compiled import load_library

__all__ = ["TRAIN_FILES", "cifar10", "random_crop_and_flip", "read_batch"]

TRAIN_FILES = tuple(f"data_batch_{i}" for i in range(1, 6))
TEST_FILE = "test_batch"
PLACES = ("cifar-10-batches-py", ".", "*/cifar-10-batches-py")
PADDING = 4
"""Pixels by which the padded image is larger on each side before it is cropped."""
RECIPE = large_recipe(
    epochs=160,
    batch_size=128,
    lr=0.1,
    weight_decay=1e-4,
    warmup_epochs=5.0,
    max_lr=0.4,
    max_global_batch=768,
    channels_last=True,
    workers=2,
    vmap_on_gpu=True,
    by_model={name: {"lr": 0.01, "max_lr": 0.03} for name in ("cnn", "mlp")},
)


def cifar10(folder: str | None = None) -> Task:
    """Load 50,000 training and 10,000 test images of ten kinds of objects, 32 x 32 pixels in color.

    Training images are padded by 4 pixels, cropped at random and flipped horizontally with probability 1/2.

    Args:
        folder: the folder with data_batch_1 … data_batch_5 and test_batch, or with the folder cifar-10-batches-py that
            holds them.

    Raises:
        ValueError: the folder or a file is missing, or a file is damaged.

    Source: Krizhevsky, Learning Multiple Layers of Features from Tiny Images (2009). The recipe and the target are
    those of ResNet20 in He et al., Deep Residual Learning for Image Recognition (2015), arXiv:1512.03385.
    """
    path = find_folder("cifar10", folder, "data_batch_1 … data_batch_5 and test_batch")
    path = find_place(path, PLACES, "data_batch_?")
    pixels, labels = read_batches([path / name for name in TRAIN_FILES])
    values = normalized_bytes(pixels)
    train = TrainingImages.of(pixels, labels, values)
    test = ByteImages.of(*read_batches([path / TEST_FILE]), values)
    source = "arXiv:1512.03385"
    summary = DataSummary(numbered_classes(10), (TEST_FILE,))
    return image_task(
        "cifar10",
        train,
        test,
        10,
        "resnet20",
        source,
        target=0.9125,
        augment=random_crop_and_flip,
        recipe=RECIPE,
        summary=summary,
        digest=checksum(train, test),
    )


def checksum(*sets: ByteImages) -> str:
    """Return a checksum of the pixels and labels in some sets, for `Task.digest`."""
    total = hashlib.sha256()
    for images in sets:
        # This is the order in memory, which needs no copy.
        total.update(images.pixels.permute(0, 2, 3, 1).numpy().data)
        total.update(images.labels.numpy().tobytes())
    return total.hexdigest()[:16]


class TrainingImages(ByteImages):
    """Images that are cropped and converted to floats in one pass."""

    @cached_property
    def _levels(self) -> tuple[np.ndarray, np.ndarray]:
        """The normalized value of each channel and byte, and of the padding in each channel."""
        black, white = torch.from_numpy(self.values[:, [0, 255]]).split(1, dim=1)
        # These differ from `values` by rounding, and resumed runs depend on their bits.
        levels = torch.addcmul(black, torch.arange(256.0, dtype=black.dtype), (white - black) / 255).numpy()
        return levels, levels[np.arange(3), abs(self.values).argmin(axis=1)]

    def fetch_augmented(
        self, indices: list[int], augment: Augment | None, generator: torch.Generator
    ) -> tuple[Tensor, Tensor]:
        """Return a training batch. The task's own crop pads with the color that is closest to the mean."""
        if augment is not random_crop_and_flip or "inputs" in vars(self):
            inputs, labels = self.__getitems__(indices)
            return inputs if augment is None else augment(inputs, generator), labels
        # This also checks the indices, which the compiled function does not.
        labels = take_rows(self.labels, indices)
        rows = np.array(indices, np.int64) % len(self.pixels)
        moves = draw_moves(len(indices), generator)
        functions = library()
        if functions is None or not self.pixels.is_contiguous(memory_format=torch.channels_last):
            return self._crop_with_numpy(rows, *(move.numpy() for move in moves)), labels
        inputs = torch.empty(
            len(indices), 3, 32, 32, dtype=torch.float32, device="cpu", memory_format=torch.channels_last
        )
        tensors = (inputs, self.pixels, torch.from_numpy(rows), *moves, *map(torch.from_numpy, self._levels))
        functions.crop_images(*(ctypes.c_void_p(tensor.data_ptr()) for tensor in tensors), ctypes.c_int64(len(rows)))
        return inputs, labels

    def resident_reader(self, augment: Augment | None, device: torch.device) -> ResidentReader | None:
        """Return a reader on a GPU, which also applies the task's own crop."""
        if augment is not random_crop_and_flip or "inputs" in vars(self):
            return super().resident_reader(augment, device)
        side = 32 + 2 * PADDING
        background = torch.from_numpy(abs(self.values).argmin(axis=1)).to(device, torch.uint8)
        padded = background.repeat(len(self.pixels), side, side, 1)
        padded[:, PADDING:-PADDING, PADDING:-PADDING] = self.pixels.permute(0, 2, 3, 1).to(device)
        labels = self.labels.to(device)
        levels = torch.from_numpy(self._levels[0]).to(device)
        steps = torch.arange(32, device=device)

        def read(indices: Tensor, draws: Draws) -> tuple[Tensor, Tensor]:
            moves = zip(*starmap(draw_moves, draws), strict=True)
            rows, tops, lefts, flipped = to_device(torch.stack([indices, *map(torch.cat, moves)]), device)
            ys = tops[:, None] + steps
            xs = lefts[:, None] + torch.where(flipped[:, None].bool(), 31 - steps, steps)
            return look_up(levels, padded[rows[:, None, None], ys[:, :, None], xs[:, None, :]]), labels[rows]

        return read

    def _crop_with_numpy(self, rows: np.ndarray, tops: np.ndarray, lefts: np.ndarray, flipped: np.ndarray) -> Tensor:
        levels, background = self._levels
        side = 32 + 2 * PADDING
        padded = np.empty((len(rows), 3, side, side), np.float32)
        padded[:] = background[:, None, None]
        images = self.pixels.numpy()[rows]
        for channel, values in enumerate(levels):
            padded[:, channel, PADDING:-PADDING, PADDING:-PADDING] = values.take(images[:, channel], mode="wrap")
        crops = sliding_window_view(padded, (32, 32), axis=(2, 3))[np.arange(len(rows)), :, tops, lefts]
        crops[flipped] = crops[flipped][..., ::-1]
        return torch.from_numpy(crops).contiguous(memory_format=torch.channels_last)


@cache
def library() -> ctypes.CDLL | None:
    """Return the compiled function of `crops.c`, or None if it was not built."""
    return load_library("hvd_gossip.tasks._crops")


def read_batches(paths: list[Path]) -> tuple[np.ndarray, np.ndarray]:
    """Read and join batch files, without holding their pixels twice. These are stored with their channels last."""
    parts, labels = map(list, zip(*map(read_batch, paths), strict=True))
    end = sum(map(len, parts))
    pixels = np.empty((end, 32, 32, 3), np.uint8)
    while parts:
        start = end - len(parts[-1])
        np.stack(parts.pop().swapaxes(0, 1), axis=3, out=pixels[start:end])
        end = start
    return pixels.transpose(0, 3, 1, 2), np.concatenate(labels)


def read_batch(path: Path) -> tuple[np.ndarray, np.ndarray]:
    """Read one batch file.

    Args:
        path: the file, a pickle with the entries `data` and `labels`.

    Returns:
        The uint8 pixels of shape [samples, 3, 32, 32], and int64 labels of shape [samples].

    Raises:
        ValueError: the file is missing, is damaged, or holds something else.
    """
    if not path.exists():
        raise ValueError(f"{path} is missing. The folder must contain data_batch_1 … data_batch_5 and test_batch.")
    try:
        with path.open("rb") as file:
            batch = ArrayUnpickler(file, encoding="bytes").load()
        pixels, labels = as_images(entry(batch, "data")), entry(batch, "labels").ravel()
        if len(pixels) != len(labels) or not np.isin(labels, range(10)).all():
            raise ValueError(
                f"found {len(pixels)} images and {len(labels)} labels, but expected one label from 0 to 9 per image"
            )
        return pixels, labels.astype(np.int64)
    except Exception as error:
        raise ValueError(f"{path} is not a batch of CIFAR-10 (Python version): {error}") from error


def entry(batch: object, name: str) -> np.ndarray:
    """Return the numbers that a batch holds under a name, be it bytes or text."""
    value = {as_text(key): value for key, value in batch.items()}.get(name) if isinstance(batch, dict) else None
    if isinstance(value, PickledArray):
        return value.values()
    if isinstance(value, list | tuple) and all(isinstance(number, int | float) for number in value):
        return np.array(value)
    raise ValueError(f"expected a dictionary whose entry {name!r} is an array or a list of numbers")


def as_images(data: np.ndarray) -> np.ndarray:
    """Return the pixels of a batch as uint8 of shape [samples, 3, 32, 32]."""
    if not data.size:
        raise ValueError("it contains no images")
    if data.shape[1:] in ((32, 32, 3), (1024, 3)):
        data = np.ascontiguousarray(np.moveaxis(data, -1, 1))
    if data.shape[1:] not in ((3072,), (3, 1024), (3, 32, 32)):
        raise ValueError(f"the data must have shape (N, 3072), (N, 3, 32, 32) or (N, 32, 32, 3), but got {data.shape}")
    if data.dtype != np.uint8 and not np.array_equal(data, data.round().clip(0, 255)):
        raise ValueError(
            f"pixels must be integers from 0 to 255, but got {data.dtype} values from {data.min():g} to {data.max():g}"
        )
    return data.astype(np.uint8, copy=False).reshape(-1, 3, 32, 32)


def draw_moves(count: int, generator: torch.Generator) -> tuple[Tensor, Tensor, Tensor]:
    """Return the top and the left edge of each crop in its padded image, and whether it is flipped."""
    tops, lefts = torch.randint(0, 2 * PADDING + 1, (2, count), generator=generator)
    return tops, lefts, torch.rand(count, generator=generator) < 0.5


def random_crop_and_flip(inputs: Tensor, generator: torch.Generator) -> Tensor:
    """Pad each image by 4 zeros on all sides, crop it at random to its size, and flip it with probability 1/2.

    Args:
        inputs: of shape [batch, channels, height, width].
        generator: the source of randomness.

    Returns:
        A new tensor of the same shape.
    """
    count = len(inputs)
    padded = torch.nn.functional.pad(inputs, (PADDING,) * 4)
    tops, lefts, is_flipped = draw_moves(count, generator)
    flipped = torch.nonzero(is_flipped).flatten().to(inputs.device)
    # A view of the crop that begins at each position in memory lets one call copy whole rows of all crops.
    image_step, *steps = padded.stride()
    starts = torch.arange(count) * image_step + tops * steps[1] + lefts * steps[2]
    windows = padded.as_strided((int(starts[-1]) + 1 if count else 0, *inputs.shape[1:]), (1, *steps))
    crops = windows.index_select(0, starts.to(inputs.device))
    return crops.index_copy_(0, flipped, crops.index_select(0, flipped).flip(3))
