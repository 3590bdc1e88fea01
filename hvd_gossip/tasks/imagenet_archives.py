"""ImageNet's tar archives: finds those that are not unpacked yet, and gives the command that unpacks them."""

from __future__ import annotations

import shlex
import tarfile
from pathlib import Path

from hvd_gossip.tasks.folder import entries

__all__ = ["ARCHIVES", "check_unpacked", "is_unpacked_archive"]

ARCHIVES = {"train": "ILSVRC2012_img_train.tar", "val": "ILSVRC2012_img_val.tar"}
"""The archive of the validation set holds images, and that of the training set holds an archive for each class."""
CLASS_FOLDERS = "n[0-9]*"
CLASS_ARCHIVES = f"{CLASS_FOLDERS}.tar"


def check_unpacked(folder: Path) -> None:
    """Check that no images are still in archives.

    Raises:
        ValueError: some are. The message has a shell command that unpacks them, which may be interrupted and repeated.
    """
    train = find_archive(folder, "train")
    val = find_archive(folder, "val")
    is_sorted = any(path.is_dir() for path in (folder / "val").glob(CLASS_FOLDERS))
    needs_train = has_packed_classes(folder / "train") or (train and not contents(folder / "train"))
    needs_val = val and not contents(folder / "val")
    if not (needs_train or needs_val):
        return
    steps = [f"cd {shlex.quote(str(folder.absolute()))}", "mkdir -p train val"]
    # An earlier attempt may have stopped anywhere, so each archive is unpacked from its beginning.
    if val and not is_sorted:
        steps.append(f"tar -xf {val} -C val")
    if needs_train and train:
        steps.append(f"tar -xf {train} -C train")
    if needs_train:
        # Only archives of which the outer archive has a copy are deleted.
        removal = ' && rm -f "$f"' if train else ""
        unpack = f'mkdir -p "${{f%.tar}}" && tar -xf "$f" -C "${{f%.tar}}"{removal}'
        steps.append(f"for f in train/{CLASS_ARCHIVES}; do {unpack} || exit; done")
    raise ValueError(f"{folder} has images that are still in tar archives. Unpack them with `({' && '.join(steps)})`.")


def is_unpacked_archive(path: Path) -> bool:
    """Return whether a file in `train` or `val` is an archive that was kept after it had been unpacked."""
    return path.name in ARCHIVES.values() or (path.match(CLASS_ARCHIVES) and path.with_suffix("").is_dir())


def find_archive(folder: Path, part: str) -> str | None:
    """Return the relative path of the archive for `train` or `val`, which may have been moved into that folder."""
    names = (ARCHIVES[part], f"{part}/{ARCHIVES[part]}")
    return next((name for name in names if (folder / name).is_file()), None)


def contents(folder: Path) -> list[Path]:
    """Return the entries of a folder apart from the outer archives, and none if the folder does not exist."""
    return [Path(entry) for entry in entries(folder) if entry.name not in ARCHIVES.values()] if folder.is_dir() else []


def has_packed_classes(train: Path) -> bool:
    """Return whether the archive of a class is not completely unpacked."""
    archives = sorted(train.glob(CLASS_ARCHIVES))
    if not all(any(path.with_suffix("").glob("*")) for path in archives):
        return True
    # Listing all archives would take minutes. A loop that was interrupted before the last one has left it packed.
    return bool(archives) and not is_complete(archives[-1])


def is_complete(archive: Path) -> bool:
    """Return whether the folder of a class has all files of its archive."""
    try:
        with tarfile.open(archive) as opened:
            names = [member.name for member in opened if member.isfile()]
    except OSError, EOFError, tarfile.TarError:
        return False
    return all((archive.with_suffix("") / name).exists() for name in names)
