"""The labels of ImageNet's validation images, from the ILSVRC 2012 devkit or from Kaggle's table."""

from __future__ import annotations

import io
import re
import tarfile
import zlib
from collections.abc import Sequence
from pathlib import Path, PurePosixPath

import scipy.io

from hvd_gossip.utils.text_files import read_lines

__all__ = ["DEVKIT_ARCHIVE", "KAGGLE_TABLE", "find_labels", "read_labels"]

DEVKIT = "ILSVRC2012_devkit_t12"
DEVKIT_ARCHIVE = f"{DEVKIT}.tar.gz"
KAGGLE_TABLE = "LOC_val_solution.csv"
SYNSETS = "meta.mat"
GROUND_TRUTH = "ILSVRC2012_validation_ground_truth.txt"
COLUMNS = ("ImageId", "PredictionString")
WORDNET_ID = re.compile(r"\bn\d{8}\b")
MAX_MEMBER_BYTES = 2**24
"""Both files of the devkit have less than 1 MB. The limit keeps a wrong archive from filling the memory."""


def find_labels(folders: Sequence[Path]) -> Path | None:
    """Return Kaggle's table or the devkit in the first of these folders that has one."""
    # Some browsers decompress what they download.
    names = (KAGGLE_TABLE, DEVKIT_ARCHIVE, f"{DEVKIT}.tar", DEVKIT)
    paths = (folder / name for folder in folders for name in names)
    return next((path for path in paths if path.exists()), None)


def read_labels(path: Path) -> dict[str, str]:
    """Return the WordNet ID of each validation image, by the name of its file without the extension.

    Args:
        path: the result of `find_labels`.

    Raises:
        ValueError: a file is missing or damaged.
    """
    if path.name == KAGGLE_TABLE:
        return read_kaggle_table(path)
    files = read_devkit(path)
    classes = parse_synsets(files[SYNSETS], path)
    labels = {}
    # The number of a line is that of its image, so no line may be skipped.
    for number, line in enumerate(files[GROUND_TRUTH].decode("utf-8-sig", "replace").rstrip().splitlines(), start=1):
        if line.strip() not in classes:
            raise ValueError(
                f"{path}: line {number} of {GROUND_TRUTH} should be the ILSVRC2012_ID of a class, but is "
                f"{line[:40]!r}. Download the devkit again."
            )
        labels[f"ILSVRC2012_val_{number:08}"] = classes[line.strip()]
    return labels


def read_devkit(path: Path) -> dict[str, bytes]:
    """Return the two files that define the labels, from the devkit's folder or archive."""
    names = (SYNSETS, GROUND_TRUTH)
    files = {}
    try:
        if path.is_dir():
            return {name: (path / "data" / name).read_bytes() for name in names}
        with tarfile.open(path) as archive:
            for member in archive:
                name = PurePosixPath(member.name).name
                if name in names and member.isfile() and member.size <= MAX_MEMBER_BYTES:
                    file = archive.extractfile(member)
                    assert file is not None
                    files[name] = file.read()
    except (OSError, EOFError, tarfile.TarError, zlib.error) as error:
        reason = str(error).splitlines()[0].rstrip(":")
        raise ValueError(f"{path} cannot be read ({reason}). Download the devkit again.") from error
    if missing := [name for name in names if name not in files]:
        raise ValueError(f"{path} does not contain {missing[0]}. Download the devkit for tasks 1 and 2.")
    return files


def parse_synsets(content: bytes, devkit: Path) -> dict[str, str]:
    """Return the WordNet ID of each class by its ILSVRC2012_ID. The two are not in the same order."""
    try:
        synsets = scipy.io.loadmat(io.BytesIO(content), squeeze_me=True)["synsets"]
        # The other entries are the inner nodes of WordNet's hierarchy.
        leaves = [synset for synset in synsets if synset["num_children"] == 0]
        return {str(int(synset["ILSVRC2012_ID"])): str(synset["WNID"]) for synset in leaves}
    except Exception as error:
        # SciPy raises errors of many types for a damaged file.
        raise ValueError(f"{devkit}: {SYNSETS} cannot be read ({error}). Download the devkit again.") from error


def read_kaggle_table(path: Path) -> dict[str, str]:
    """Return the labels in Kaggle's table, which gives a WordNet ID and four coordinates for each object."""
    # Spreadsheets may separate cells with semicolons or tabs. No cell contains one of these, or a quote.
    rows = ((number, [cell.strip('" ') for cell in re.split("[,;\t]", line)]) for number, line in read_lines(path))
    filled = ((number, cells) for number, cells in rows if any(cells))
    _, header = next(filled, (0, []))
    names = [name.lower() for name in header]
    if not all(column.lower() in names for column in COLUMNS):
        raise ValueError(
            f"{path} should begin with the header {','.join(COLUMNS)}, but begins with {','.join(header)[:60]!r}. Use "
            "the file as Kaggle provides it."
        )
    labels: dict[str, str] = {}
    for number, cells in filled:
        row = dict(zip(names, cells, strict=False))
        image, objects = (row.get(column.lower(), "") for column in COLUMNS)
        classes = set(WORDNET_ID.findall(objects))
        if image in labels:
            classes.add(labels[image])
        if not image or len(classes) != 1:
            raise ValueError(
                f"{path}, line {number} should give an image one class, such as n01440764, but gives {image[:40]!r} "
                f"the classes {sorted(classes)}. Use the file as Kaggle provides it."
            )
        labels[image] = classes.pop()
    return labels
