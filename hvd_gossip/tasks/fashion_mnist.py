"""Fashion-MNIST from its four IDX files, plain or compressed by gzip."""

from __future__ import annotations

import math
from pathlib import Path

import numpy as np

from hvd_gossip.models import IMAGE_MODELS
from hvd_gossip.tasks.base import DataSummary, Recipe, Task, numbered_classes
from hvd_gossip.tasks.folder import find_folder, find_place
from hvd_gossip.tasks.images import image_task, normalize_pair
from hvd_gossip.utils.text_files import open_bytes

__all__ = ["FILES", "fashion_mnist", "read_idx"]

RECIPE = Recipe(by_model={name: {"max_lr": 0.02 if name == "resnet50" else 0.08} for name in IMAGE_MODELS})
FILES = (
    "train-images-idx3-ubyte",
    "train-labels-idx1-ubyte",
    "t10k-images-idx3-ubyte",
    "t10k-labels-idx1-ubyte",
)
PLACES = (".", "raw", "[Ff]ashion*/raw", "[Ff]ashion*", "*/FashionMNIST/raw")
"""Not any folder will do: the files of MNIST have the same names."""
MAX_BYTES = 2**31
"""Of the data of a file, unpacked."""


def fashion_mnist(folder: str | None = None) -> Task:
    """Load 60,000 training and 10,000 test images of ten kinds of clothing, 28 x 28 pixels each.

    Args:
        folder: the folder with the four IDX files, as the authors or Debian's package dataset-fashion-mnist provide
            them, or the one with torchvision's FashionMNIST/raw.

    Raises:
        ValueError: the folder or a file is missing, or a file is damaged.

    Source: Xiao et al., Fashion-MNIST: a Novel Image Dataset for Benchmarking Machine Learning Algorithms (2017),
    arXiv:1708.07747; the recipe and the target are our own.
    """
    path = find_folder("fashion_mnist", folder, "the four IDX files train-images-idx3-ubyte[.gz] …")
    path = find_place(path, PLACES, "t*idx?-ubyte*")
    pixels, labels, test_pixels, test_labels = (read_idx(path / name) for name in FILES)
    check_pair(path / FILES[0], pixels, labels)
    check_pair(path / FILES[2], test_pixels, test_labels)
    if pixels.shape[1:] != test_pixels.shape[1:]:
        raise ValueError(
            f"{path / FILES[2]} has images of shape {test_pixels.shape[1:]}, but the training set has "
            f"{pixels.shape[1:]}."
        )
    train, test = normalize_pair(
        (pixels[:, None] / np.float32(255), labels), (test_pixels[:, None] / np.float32(255), test_labels)
    )
    source = "arXiv:1708.07747; recipe and target: our own"
    summary = DataSummary(numbered_classes(10), FILES[2:])
    return image_task("fashion_mnist", train, test, 10, "cnn", source, target=0.91, recipe=RECIPE, summary=summary)


def check_pair(path: Path, pixels: np.ndarray, labels: np.ndarray) -> None:
    """Check that there is one label from 0 to 9 for each image in a file."""
    if not pixels.size:
        raise ValueError(f"{path} contains no images.")
    if pixels.ndim != 3 or labels.ndim != 1 or len(pixels) != len(labels) or labels.max() >= 10:
        raise ValueError(
            f"{path}: expected one label from 0 to 9 per image, but got images of shape {pixels.shape} and labels of "
            f"shape {labels.shape} up to {labels.max(initial=0)}."
        )


def find_file(path: Path) -> Path:
    """Return an IDX file, packed or not, under one of the names that programs for unpacking give it."""
    names = [name + end for name in (path.name, path.name.replace("-idx", ".idx")) for end in ("", ".gz")]
    for found in (folder / name for folder in (path.parent, path) for name in names):
        if found.is_file():
            return found
    raise ValueError(f"{path} is missing, and so is {path.name}.gz. The folder must contain the four IDX files.")


def read_idx(path: Path) -> np.ndarray:
    """Return the uint8 array in an IDX file, of which no more is read than its header announces.

    Raises:
        ValueError: the file is missing, is not an IDX file of unsigned bytes, is truncated, or is too large.
    """
    path = find_file(path)
    with open_bytes(path) as file:
        # Two zeros, 8 for unsigned bytes, the number of dimensions, and each dimension as a big-endian integer.
        start = file.read(4)
        if start[:3] != b"\x00\x00\x08" or len(start) < 4:
            raise ValueError(f"{path} is damaged or is not an IDX file of unsigned bytes: it starts with {start!r}")
        if len(header := file.read(4 * start[3])) < 4 * start[3]:
            raise ValueError(f"{path} is truncated inside its header")
        shape = np.frombuffer(header, ">u4").tolist()
        if (size := math.prod(shape)) > MAX_BYTES:
            raise ValueError(f"{path} declares the shape {shape}, which exceeds the limit of {MAX_BYTES:,} bytes.")
        if len(data := file.read(size + 1)) != size:
            count = len(data) if len(data) < size else f"more than {size}"
            raise ValueError(f"{path} is damaged: it contains {count} bytes of data, but its header says {size}.")
    return np.frombuffer(data, np.uint8).reshape(shape)
