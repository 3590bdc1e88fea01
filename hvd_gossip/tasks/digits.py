"""Handwritten digits of 8 x 8 pixels, which scikit-learn bundles."""

from __future__ import annotations

import numpy as np

from hvd_gossip.tasks.base import Recipe, Task
from hvd_gossip.tasks.folder import check_unused
from hvd_gossip.tasks.images import image_task, normalize_pair

__all__ = ["digits"]

TEST_SAMPLES = 360


def digits(folder: str | None = None) -> Task:
    """Load 1,437 training and 360 test images of the digits 0 to 9, split by a fixed shuffle.

    Args:
        folder: None; scikit-learn contains the data.

    Raises:
        ValueError: a folder was named.

    Source: Alpaydin and Kaynak, Optical Recognition of Handwritten Digits (1998), doi:10.24432/C50P49; the recipe and
    the target are our own.
    """
    from sklearn.datasets import load_digits

    check_unused("digits", folder)
    pixels, labels = load_digits(return_X_y=True)
    order = np.random.Generator(np.random.PCG64(0)).permutation(len(labels))
    pixels, labels = pixels[order].reshape(-1, 1, 8, 8) / 16.0, labels[order]
    train, test = normalize_pair(
        (pixels[TEST_SAMPLES:], labels[TEST_SAMPLES:]), (pixels[:TEST_SAMPLES], labels[:TEST_SAMPLES])
    )
    source = "scikit-learn, doi:10.24432/C50P49; recipe and target: our own"
    recipe = Recipe(max_lr=0.08, by_model={"resnet50": {"lr": 0.01, "max_lr": 0.01}})
    return image_task("digits", train, test, 10, "cnn", source, target=0.97, recipe=recipe)
