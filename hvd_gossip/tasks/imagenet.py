"""ImageNet, or any photographs in folders that are named after their classes."""

from __future__ import annotations

import dataclasses
import math
import unicodedata
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional as F

from hvd_gossip.tasks.base import DataSummary, Recipe, Task, take_rows
from hvd_gossip.tasks.folder import entries, files_below, find_folder, warn_of
from hvd_gossip.tasks.image_files import check_header, image_suffixes, read_image
from hvd_gossip.tasks.images import image_models

__all__ = ["DEVIATION", "MEAN", "Photographs", "center_crop", "imagenet", "random_resized_crop_and_flip"]

SIDE = 224
"""Height and width of the images that models see, in pixels."""
SHORTER_SIDE = 256
"""The shorter side of a photograph is scaled to this many pixels before it is cropped."""
MEAN, DEVIATION = np.array([0.485, 0.456, 0.406], np.float32), np.array([0.229, 0.224, 0.225], np.float32)
"""Mean and standard deviation of ImageNet's pixels in [0, 1]: red, green and blue."""
CHECKED_FILES = 2000
"""Files of a set that are opened at the start; millions on each rank would stall a shared file system."""
MAX_SCALED_SIDE = 2**16
"""Of a strip that would become longer, only the center is scaled; that rounds a little differently."""


def imagenet(folder: str | None = None) -> Task:
    """Load photographs of as many classes as there are folders in `train`; files are read when they are needed.

    Training images are random crops of the central square, scaled to 224 x 224 pixels and flipped at random; test
    images are the central 224 x 224 pixels.

    Args:
        folder: the folder with `train` and `val`, each of which has one folder for each class, with images in it or in
            folders below it.

    Raises:
        ValueError: a folder is missing or empty, the classes differ, or Pillow is not installed.

    Source: Russakovsky et al., ImageNet Large Scale Visual Recognition Challenge (2014), arXiv:1409.0575. The recipe
    and the target are those of Goyal et al., Accurate, Large Minibatch SGD: Training ImageNet in 1 Hour (2017),
    arXiv:1706.02677.
    """
    path = find_folder("imagenet", folder, "train and val, each with one folder per class")
    check_subfolders(path)
    classes = find_classes(path)
    train, test = (
        find_photographs(path / name, classes, side) for name, side in (("train", SHORTER_SIDE), ("val", SIDE))
    )
    return Task(
        "imagenet",
        train,
        test,
        image_models((3, SIDE, SIDE), len(classes), "resnet50"),
        source="arXiv:1409.0575; recipe and target: arXiv:1706.02677",
        target=0.764,
        labels=train.labels,
        augment=random_resized_crop_and_flip,
        plain=dataclasses.replace(train, side=SIDE),
        recipe=Recipe(epochs=90, batch_size=32, lr=0.0125, weight_decay=1e-4, warmup_epochs=5.0),
        summary=DataSummary(tuple(classes), ("val",)),
    )


@dataclass(frozen=True)
class Photographs:
    """Labeled image files, read when a batch is requested.

    Attributes:
        paths: the files.
        labels: int64 of shape [samples].
        side: height and width of the central square that is returned, in pixels.
    """

    paths: list[Path]
    labels: Tensor
    side: int

    def __len__(self) -> int:
        return len(self.paths)

    def __getitems__(self, indices: list[int]) -> tuple[Tensor, Tensor]:
        images = torch.stack([center_crop(self.paths[index], self.side) for index in indices])
        return images, take_rows(self.labels, indices)


def find_classes(folder: Path) -> list[str]:
    """Return the names of the folders in `train` that have an image, or a folder in `val` too."""
    train, test = class_folders(folder / "train"), class_folders(folder / "val")
    return [name for name, path in train.items() if has_image(path) or name in test]


def has_image(folder: Path) -> bool:
    """Return whether there is an image file in a folder or below it."""
    suffixes = image_suffixes()
    return any(path.suffix.lower() in suffixes for path in files_below(folder))


def find_photographs(folder: Path, classes: list[str], side: int) -> Photographs:
    """Find the image files of each class, in alphabetical order.

    Args:
        folder: the folder with one folder for each class.
        classes: names of the classes; their positions are the labels.
        side: as in `Photographs`.

    Raises:
        ValueError: there are no images, or the folders are not those of the classes.
    """
    folders, suffixes = class_folders(folder), image_suffixes()
    empty = [name for name in sorted(folders.keys() - classes) if not has_image(folders[name])]
    folders = {name: path for name, path in folders.items() if name not in empty}
    if differing := sorted(folders.keys() ^ set(classes)):
        raise ValueError(
            f"{folder} has {len(folders)} classes and train has {len(classes)}. Not in both: {differing[:5]}"
        )
    files = [(path, label) for label, name in enumerate(classes) for path in files_below(folders[name])]
    images = [(path, label) for path, label in files if path.suffix.lower() in suffixes]
    if not images:
        raise ValueError(f"{folder} contains no images. Expected files such as CLASS/1.jpg or CLASS/2.png.")
    paths, labels = [path for path, _ in images], [label for _, label in images]
    for path in paths[:CHECKED_FILES]:
        check_header(path)
    others = [path.relative_to(folder) for path, _ in files if path.suffix.lower() not in suffixes]
    warn_of(folder, "skipping files with an unsupported extension", others)
    warn_of(folder, "skipping files outside the class folders", [e.name for e in entries(folder) if e.is_file()])
    warn_of(folder, "skipping folders without images", empty)
    warn_of(folder, "classes without images", [classes[i] for i in np.setdiff1d(range(len(classes)), labels)])
    return Photographs(paths, torch.tensor(labels), side)


def class_folders(folder: Path) -> dict[str, Path]:
    """Return the folders of the classes by their names, which macOS may have stored with separate accents."""
    folders: dict[str, Path] = {}
    for path in (Path(entry) for entry in entries(folder) if entry.is_dir()):
        if folders.setdefault(unicodedata.normalize("NFC", path.name), path) != path:
            raise ValueError(f"{path} exists twice, with different Unicode encodings of its name. Merge the folders.")
    return folders


def check_subfolders(folder: Path) -> None:
    """Check that the folders of training and test images exist."""
    for path in (folder / "train", folder / "val"):
        if not path.is_dir():
            raise ValueError(f"{path} is missing. Task 'imagenet' expects it to contain one folder per class.")


def center_crop(path: Path, side: int) -> Tensor:
    """Read the central square of a photograph whose shorter side is scaled to 256 pixels.

    Args:
        path: the image file.
        side: height and width of the square, in pixels.

    Returns:
        Normalized float32 pixels of shape [3, side, side].

    Raises:
        ValueError: the file cannot be read as an image.
    """
    from PIL import Image

    image = read_image(path)
    scale = SHORTER_SIDE / min(image.size)
    width, height = (max(SHORTER_SIDE, round(scale * length)) for length in image.size)
    left, top = (width - side) // 2, (height - side) // 2
    if max(width, height) <= MAX_SCALED_SIDE:
        square = image.resize((width, height), Image.Resampling.BILINEAR).crop((left, top, left + side, top + side))
    else:
        x, y, half = image.width / 2, image.height / 2, min(image.size) * side / SHORTER_SIDE / 2
        square = image.resize((side, side), Image.Resampling.BILINEAR, (x - half, y - half, x + half, y + half))
    pixels = (np.asarray(square, dtype=np.float32) / 255 - MEAN) / DEVIATION
    return torch.from_numpy(pixels.transpose(2, 0, 1).copy())


def random_resized_crop_and_flip(inputs: Tensor, generator: torch.Generator) -> Tensor:
    """Crop each image at random, scale it to 224 x 224 pixels, and flip it with probability 1/2.

    A crop has 8 to 100 % of the area of the image, and an aspect ratio of 3:4 to 4:3.

    Args:
        inputs: of shape [batch, channels, height, width].
        generator: the source of randomness.

    Returns:
        A tensor of shape [batch, channels, 224, 224].

    Source: Szegedy et al., Going Deeper with Convolutions (2014), arXiv:1409.4842.
    """
    count, _, height, width = inputs.shape
    draws = torch.rand(count, 5, generator=generator, dtype=torch.float64).tolist()
    outputs = []
    for image, (area, ratio, down, right, flip) in zip(inputs, draws, strict=True):
        crop_area = (0.08 + 0.92 * area) * height * width
        aspect = math.exp(math.log(3 / 4) + ratio * math.log(16 / 9))
        rows, columns = (
            min(height, round(math.sqrt(crop_area / aspect))),
            min(width, round(math.sqrt(crop_area * aspect))),
        )
        top, left = int(down * (height - rows + 1)), int(right * (width - columns + 1))
        crop = image[None, :, top : top + rows, left : left + columns]
        scaled = F.interpolate(crop, (SIDE, SIDE), mode="bilinear", antialias=True, align_corners=False)[0]
        outputs.append(scaled.flip(-1) if flip < 0.5 else scaled)
    return torch.stack(outputs)
