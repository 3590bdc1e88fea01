"""Handwritten digits of 8 x 8 pixels, which scikit-learn bundles."""

from __future__ import annotations

import importlib.util
from pathlib import Path

import numpy as np

from hvd_gossip.tasks.base import Recipe, Task
from hvd_gossip.tasks.folder import check_unused
from hvd_gossip.tasks.images import image_task, normalize_pair

__all__ = ["digits"]

TEST_SAMPLES = 360
FILE = "datasets/data/digits.csv.gz"
"""The images in the package of scikit-learn, whose import takes a second."""


def digits(folder: str | None = None) -> Task:
    """Load 1,437 training and 360 test images of the digits 0 to 9, split by a fixed shuffle.

    Args:
        folder: None; scikit-learn contains the data.

    Raises:
        ValueError: a folder was named, or scikit-learn is not installed.

    Source: Alpaydin and Kaynak, Optical Recognition of Handwritten Digits (1998), doi:10.24432/C50P49; the recipe and
    the target are our own.
    """
    check_unused("digits", folder)
    table = read_table()
    pixels, labels = table[:, :-1], table[:, -1].astype(np.int64)
    order = np.random.Generator(np.random.PCG64(0)).permutation(len(labels))
    pixels, labels = pixels[order].reshape(-1, 1, 8, 8) / 16.0, labels[order]
    train, test = normalize_pair(
        (pixels[TEST_SAMPLES:], labels[TEST_SAMPLES:]), (pixels[:TEST_SAMPLES], labels[:TEST_SAMPLES])
    )
    source = "scikit-learn, doi:10.24432/C50P49; recipe and target: our own"
    return image_task("digits", train, test, 10, "cnn", source, target=0.97, recipe=Recipe(max_lr=0.08))


def read_table() -> np.ndarray:
    """Return a row for each image: its 64 pixels from 0 to 16, and its digit.

    Raises:
        ValueError: scikit-learn is not installed.
    """
    package = importlib.util.find_spec("sklearn")
    if package is None or package.origin is None:
        raise ValueError("task 'digits' needs scikit-learn: pip install scikit-learn")
    path = Path(package.origin).parent / FILE
    if path.exists():
        return np.loadtxt(path, delimiter=",")
    # The place of the file is no part of scikit-learn's interface, and may change.
    from sklearn.datasets import load_digits

    return np.column_stack(load_digits(return_X_y=True))
