"""Small folders in the formats of CIFAR-10 and ImageNet, and a task file with a tiny model for them."""

import pickle
from pathlib import Path

import numpy as np
from PIL import Image

TINY = str(Path(__file__).parent / "released/images_675540c/tiny.py")


def pixels(shape, seed):
    """Return bytes that look random, and are the same with every NumPy."""
    return ((np.arange(np.prod(shape)) + 977 * seed) ** 2 // 7 % 251).astype(np.uint8).reshape(shape)


def write_cifar(parent, train=80, test=40):
    folder = Path(parent, "cifar10")
    folder.mkdir()
    counts = {f"data_batch_{number}": train // 5 for number in range(1, 6)} | {"test_batch": test}
    for seed, (name, count) in enumerate(counts.items()):
        labels = np.arange(count) * 10 // count
        data = pixels((count, 3072), seed) // 2 + (12 * labels[:, None]).astype(np.uint8)
        (folder / name).write_bytes(pickle.dumps({b"data": data, b"labels": labels.tolist()}))
    return str(folder)


def write_photographs(parent, train=8, test=4):
    folder = Path(parent, "imagenet")
    for part, count in (("train", train), ("val", test)):
        for number in range(count):
            path = folder / part / f"class{number % 2}" / f"{number}.png"
            path.parent.mkdir(parents=True, exist_ok=True)
            Image.fromarray(pixels((12, 20, 3), number) // (1 + number % 2)).save(path)
    return str(folder)
