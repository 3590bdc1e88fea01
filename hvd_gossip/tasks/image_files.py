"""Image files of any common format and depth, read upright and with 8 bits of red, green and blue."""

from __future__ import annotations

import contextlib
import warnings
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np

from hvd_gossip.tasks.base import SampleError
from hvd_gossip.tasks.libraries import require

if TYPE_CHECKING:
    from PIL.Image import Image

__all__ = ["check_header", "image_suffixes", "read_image"]

FORMATS = ("JPEG", "PNG", "WEBP", "BMP", "TIFF", "GIF", "PPM", "JPEG2000", "AVIF")
"""Pillow goes by the content of a file, and would start Ghostscript for one with PostScript if it were let."""
ORIENTATION = 0x0112


def image_suffixes() -> dict[str, str]:
    """Return the formats that the installed Pillow reads, by the suffixes of their files.

    Raises:
        ValueError: Pillow is not installed.
    """
    extensions = require("PIL.Image", "Task 'imagenet'", "pillow").registered_extensions()
    return {suffix: name for suffix, name in extensions.items() if name in FORMATS}


@contextlib.contextmanager
def open_image(path: Path) -> Iterator[Image]:
    """Open an image, and name its file in any error while it is open."""
    import PIL.Image

    formats = tuple(dict.fromkeys(image_suffixes().values()))
    try:
        # Pillow warns, without naming the file, of metadata that is not used and of sizes below its limit.
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", module="PIL")
            # Given a name, Pillow maps a TIFF into memory, and mixes up the rows of one that is to be turned.
            with Path(path).open("rb") as file, PIL.Image.open(file, formats=formats) as image:
                yield image
    except PIL.Image.DecompressionBombError as error:
        limit = 2 * (PIL.Image.MAX_IMAGE_PIXELS or 0)
        raise SampleError(f"{path} exceeds the limit of {limit:,} pixels. Scale it down.") from error
    except PIL.UnidentifiedImageError as error:
        raise SampleError(f"{path} is not a readable image. Supported formats: {', '.join(formats)}") from error
    except Exception as error:
        raise SampleError(f"{path} is not a readable image: {error}") from error


def check_header(path: Path) -> None:
    """Check that a file begins as an image that is not too large, without decoding it."""
    with open_image(path):
        pass


def read_image(path: Path) -> Image:
    """Read the first frame of an image in the mode RGB, turned as its EXIF orientation says.

    Raises:
        ValueError: the file is damaged, too large, or no image.
    """
    from PIL.ImageOps import exif_transpose

    with open_image(path) as image:
        image.load()
        is_tiff = image.format == "TIFF"
        # Cameras write damaged EXIF beside sound pixels, also in ImageNet.
        with contextlib.suppress(Exception):
            if image.getexif().get(ORIENTATION, 1) != 1:
                image = exif_transpose(image) or image
        return image if image.mode == "RGB" else with_8_bits(image, is_tiff).convert("RGB")


def with_8_bits(image: Image, is_tiff: bool) -> Image:
    """Scale gray values of more than 8 bits, which Pillow's conversion would clip at 255."""
    from PIL.Image import fromarray

    if not image.mode.startswith(("I", "F")):
        return image
    values = np.asarray(image)
    # Outside of TIFF, the mode I holds 16 bits.
    if image.mode.startswith("I;16") or (image.mode == "I" and not is_tiff):
        return fromarray((values // 257).astype(np.uint8))
    if image.mode == "F" and values.min() >= 0 and values.max() <= 1:
        return fromarray(np.rint(255 * values).astype(np.uint8))
    raise ValueError(
        f"its {values.dtype} values from {values.min():g} to {values.max():g} have no known white level. Save it with "
        "unsigned 8-bit or 16-bit integers, or with floats from 0 to 1."
    )
