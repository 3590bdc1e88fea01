"""ImageNet, or any photographs in folders that are named after their classes."""

from __future__ import annotations

import dataclasses
import math
import unicodedata
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional as F

from hvd_gossip.tasks.base import DataSummary, Task, large_recipe, take_rows
from hvd_gossip.tasks.datasets import Augment
from hvd_gossip.tasks.folder import PathList, entries, find_folder, names_below, refuse, warn_of
from hvd_gossip.tasks.image_files import check_header, image_suffixes, read_image
from hvd_gossip.tasks.imagenet_archives import ARCHIVES, check_unpacked, is_unpacked_archive
from hvd_gossip.tasks.imagenet_labels import DEVKIT_ARCHIVE, KAGGLE_TABLE, find_labels, read_labels
from hvd_gossip.tasks.images import image_models

if TYPE_CHECKING:
    from PIL.Image import Image

__all__ = ["DEVIATION", "MEAN", "Photographs", "center_crop", "imagenet", "random_resized_crop_and_flip"]

SIDE = 224
"""Height and width of the images that models see, in pixels."""
SHORTER_SIDE = 256
"""The shorter side of a photograph is scaled to this many pixels before it is cropped."""
MEAN, DEVIATION = np.array([0.485, 0.456, 0.406], np.float32), np.array([0.229, 0.224, 0.225], np.float32)
"""Mean and standard deviation of ImageNet's pixels in [0, 1]: red, green and blue."""
CHECKED_FILES = 2000
"""Files of a set that are opened at the start; millions would stall a shared file system."""
MAX_SCALED_SIDE = 2**16
"""Of a strip that would become longer, only the center is scaled; that rounds a little differently."""
MIN_AREA = 0.08
MAX_ASPECT = 4 / 3
CROP_ATTEMPTS = 10
NO_IMAGES = (".txt", ".md", ".xml", ".json", ".csv", ".mat", ".py", ".sh")
"""Annotations and scripts. Any other file may be an image, so it must not be skipped."""
KAGGLE_FOLDERS = ("ILSVRC", "Data", "CLS-LOC")
"""The path from the top of Kaggle's download, which has the labels, to the folder with `train` and `val`."""
RECIPE = large_recipe(
    epochs=90,
    batch_size=32,
    lr=0.0125,
    weight_decay=1e-4,
    warmup_epochs=5.0,
    max_lr=3.2,
    max_global_batch=16384,
    channels_last=True,
    workers=12,
    by_model={name: {"lr": 0.0005, "max_lr": 0.001} for name in ("cnn", "mlp")},
)


def imagenet(folder: str | None = None) -> Task:
    """Load photographs of as many classes as there are folders in `train`; files are read when they are needed.

    Training images are random crops of the whole photograph, scaled to 224 x 224 pixels and flipped at random; test
    images are the central 224 x 224 pixels.

    Args:
        folder: the folder with `train` and `val`, each of which has one folder for each class, with images in it or in
            folders below it. `val` may instead hold ImageNet's images directly, if the ILSVRC 2012 devkit or
            LOC_val_solution.csv lies beside it. The folder of Kaggle's download also works.

    Raises:
        ValueError: a folder is missing or empty, images are still in tar archives or have no labels, the classes
            differ, or Pillow is not installed.

    Source: Russakovsky et al., ImageNet Large Scale Visual Recognition Challenge (2014), arXiv:1409.0575. The recipe
    and the target are those of Goyal et al., Accurate, Large Minibatch SGD: Training ImageNet in 1 Hour (2017),
    arXiv:1706.02677.
    """
    path = find_images(find_folder("imagenet", folder, "train and val, each with one folder per class"))
    check_unpacked(path)
    check_subfolders(path)
    test_files = list_classes(path / "val")
    if not any(files.images for files in test_files.values()):
        test_files |= list_flat_folder(path / "val")
    train_files = list_classes(path / "train")
    classes = [name for name, files in train_files.items() if files.images or name in test_files]
    train = photographs_of(path / "train", train_files, classes, SHORTER_SIDE)
    test = photographs_of(path / "val", test_files, classes, SIDE)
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
        recipe=RECIPE,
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

    paths: Sequence[Path]
    labels: Tensor
    side: int

    def __len__(self) -> int:
        return len(self.paths)

    def __getitems__(self, indices: list[int]) -> tuple[Tensor, Tensor]:
        images = torch.empty(len(indices), 3, self.side, self.side, dtype=torch.float32)
        for image, index in zip(images, indices, strict=True):
            image.copy_(center_crop(self.paths[index], self.side))
        return images, take_rows(self.labels, indices)

    def fetch_augmented(
        self, indices: list[int], augment: Augment | None, generator: torch.Generator
    ) -> tuple[Tensor, Tensor]:
        """Return a training batch. The task's own crop is taken from the whole photograph, before it is scaled."""
        if augment is not random_resized_crop_and_flip:
            inputs, labels = self.__getitems__(indices)
            return inputs if augment is None else augment(inputs, generator), labels
        crops = (random_crop(read_image(self.paths[index]), generator) for index in indices)
        return as_batch(crops, len(indices), SIDE), take_rows(self.labels, indices)


@dataclass(frozen=True)
class ClassFiles:
    """The files of a class in alphabetical order, as paths relative to `train` or `val`."""

    images: list[str]
    others: list[str]


def list_classes(folder: Path) -> dict[str, ClassFiles]:
    """Return the files in each subfolder."""
    suffixes = tuple(image_suffixes())
    classes = {}
    for name, path in class_folders(folder).items():
        classes[name] = files = ClassFiles([], [])
        for file in names_below(path, f"{path.name}/"):
            kind = files.images if file.lower().endswith(suffixes) else files.others
            kind.append(file)
    return classes


def list_flat_folder(folder: Path) -> dict[str, ClassFiles]:
    """Return the images that lie directly in `val`, as if they were sorted into a folder for each class.

    Raises:
        ValueError: an image has no label.
    """
    suffixes = tuple(image_suffixes())
    images = [entry.name for entry in entries(folder) if entry.is_file() and entry.name.lower().endswith(suffixes)]
    if not images:
        return {}
    source = find_labels(label_folders(folder.parent))
    if source is None:
        raise ValueError(
            f"The images in {folder} have no labels. Put {DEVKIT_ARCHIVE} or Kaggle's {KAGGLE_TABLE} into "
            f"{folder.parent}, or move the images into one folder per class."
        )
    labels = read_labels(source)
    classes: dict[str, ClassFiles] = {}
    for image in images:
        if (label := labels.get(Path(image).stem)) is None:
            raise ValueError(f"{source} has no label for {folder / image}. Remove the image, or restore the labels.")
        classes.setdefault(label, ClassFiles([], [])).images.append(image)
    missing = labels.keys() - {Path(image).stem for image in images}
    warn_of(folder, f"missing images that {source.name} lists", sorted(missing))
    return classes


def photographs_of(folder: Path, files: dict[str, ClassFiles], classes: list[str], side: int) -> Photographs:
    """Label the images of a folder.

    Args:
        folder: the folder with one folder for each class.
        files: its files.
        classes: names of the classes; their positions are the labels.
        side: as in `Photographs`.

    Raises:
        ValueError: there are no images, some would be left out, or the folders are not those of the classes.
    """
    empty = [name for name in sorted(files.keys() - classes) if not files[name].images]
    found = files.keys() - empty
    if differing := sorted(found ^ set(classes)):
        raise ValueError(
            f"{folder} has {len(found)} classes and train has {len(classes)}. Not in both: {differing[:5]}"
        )
    images = [image for name in classes for image in files[name].images]
    paths = PathList(folder, images)
    if not paths:
        raise ValueError(f"{folder} contains no images. Expected files such as CLASS/1.jpg or CLASS/2.png.")
    for path in paths[:CHECKED_FILES]:
        check_header(path)
    others = [file for class_files in files.values() for file in class_files.others]
    loose = {entry.name for entry in entries(folder) if entry.is_file()}.difference(images)
    skipped = others + sorted(name for name in loose if not is_unpacked_archive(folder / name))
    what = "files that are outside the class folders or have an unsupported extension"
    unused = [name for name in skipped if not name.lower().endswith(NO_IMAGES)]
    refuse(folder, what, unused, "Convert them to JPEG or PNG in the folder of their class, or move them away.")
    warn_of(folder, "skipping files that are not images", skipped)
    warn_of(folder, "skipping folders without images", empty)
    warn_of(folder, "classes without images", [name for name in classes if not files[name].images])
    counts = torch.tensor([len(files[name].images) for name in classes])
    return Photographs(paths, torch.repeat_interleave(counts), side)


def class_folders(folder: Path) -> dict[str, Path]:
    """Return the folders of the classes by their names, which macOS may have stored with separate accents."""
    folders: dict[str, Path] = {}
    for path in (Path(entry) for entry in entries(folder) if entry.is_dir()):
        if folders.setdefault(unicodedata.normalize("NFC", path.name), path) != path:
            raise ValueError(f"{path} exists twice, with different Unicode encodings of its name. Merge the folders.")
    return folders


def find_images(folder: Path) -> Path:
    """Return the folder with `train` and `val`, which lies further down in Kaggle's download."""
    places = [folder, *(folder.joinpath(*KAGGLE_FOLDERS[level:]) for level in range(len(KAGGLE_FOLDERS)))]
    return next((place for place in places if (place / "train").is_dir()), folder)


def label_folders(folder: Path) -> list[Path]:
    """Return the folders that may have the labels for the `val` in a folder."""
    # If the folder is reached through a link, the top of Kaggle's download may lie above the link or its target.
    paths = (folder.absolute(), folder.resolve())
    depth = len(KAGGLE_FOLDERS)
    return [folder, *(path.parents[depth - 1] for path in paths if path.parts[-depth:] == KAGGLE_FOLDERS)]


def check_subfolders(folder: Path) -> None:
    """Check that the folders of training and test images exist."""
    for path in (folder / "train", folder / "val"):
        if not path.is_dir():
            raise ValueError(
                f"{path} is missing. Task 'imagenet' expects it to contain one folder per class. If you have "
                f"{ARCHIVES[path.name]}, put it into {folder} to get the command that unpacks it."
            )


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
    return as_batch([square], 1, side)[0]


def as_batch(images: Iterable[Image], count: int, side: int) -> Tensor:
    """Return normalized float32 pixels of shape [count, 3, side, side], stored with their channels last."""
    batch = np.empty((count, side, 3 * side), np.float32)
    # NumPy is several times as fast on whole rows as on three channels at a time.
    mean = np.tile(MEAN, side)
    deviation = np.tile(DEVIATION, side)
    for rows, image in zip(batch, images, strict=True):
        rows[:] = np.asarray(image).reshape(rows.shape)
        rows /= 255
        rows -= mean
        rows /= deviation
    return torch.from_numpy(batch).view(count, side, side, 3).permute(0, 3, 1, 2)


def random_crop(image: Image, generator: torch.Generator) -> Image:
    """Crop a photograph at random, scale it to 224 x 224 pixels, and flip it with probability 1/2."""
    from PIL.Image import Resampling, Transpose

    crop = image.resize((SIDE, SIDE), Resampling.BILINEAR, random_box(*image.size, generator))
    is_flipped = torch.rand((), generator=generator).item() < 0.5
    return crop.transpose(Transpose.FLIP_LEFT_RIGHT) if is_flipped else crop


def random_box(width: int, height: int, generator: torch.Generator) -> tuple[int, int, int, int]:
    """Draw the left, top, right and bottom edges of a crop, distributed as in torchvision's `RandomResizedCrop`."""
    for part, shape, across, down in torch.rand(CROP_ATTEMPTS, 4, generator=generator).tolist():
        area = (MIN_AREA + (1 - MIN_AREA) * part) * width * height
        aspect = MAX_ASPECT ** (2 * shape - 1)
        columns = round(math.sqrt(area * aspect))
        rows = round(math.sqrt(area / aspect))
        if 0 < columns <= width and 0 < rows <= height:
            left = int(across * (width - columns + 1))
            top = int(down * (height - rows + 1))
            break
    else:
        columns = min(width, round(height * MAX_ASPECT))
        rows = min(height, round(width * MAX_ASPECT))
        left = (width - columns) // 2
        top = (height - rows) // 2
    return left, top, left + columns, top + rows


def random_resized_crop_and_flip(inputs: Tensor, generator: torch.Generator) -> Tensor:
    """Crop each image at random, scale it to 224 x 224 pixels, and flip it with probability 1/2.

    A crop has 8 to 100 % of the area of the image, and an aspect ratio of 3:4 to 4:3. This function is for batches that
    have already been read. The trainer takes the crop in `Photographs.fetch_augmented`, except with recipe version 1.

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
