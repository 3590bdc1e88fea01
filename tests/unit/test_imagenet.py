"""Photographs in folders: what is read and handed out, crops, and folders that are refused."""

from __future__ import annotations

import pickle
from pathlib import Path

import numpy as np
import pytest
import torch
from PIL import Image

from hvd_gossip.tasks import hold_out, load
from hvd_gossip.tasks.datasets import fetch_augmented
from hvd_gossip.tasks.folder import PathList
from hvd_gossip.tasks.imagenet import DEVIATION, MEAN, center_crop, random_box, random_resized_crop_and_flip as augment


def photograph(path: Path, width: int, height: int, color: tuple[int, int, int]) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    Image.new("RGB", (width, height), color).save(path)


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    for part, count in (("train", 3), ("val", 2)):
        for label, name in enumerate(("n01", "n02")):
            for i in range(count):
                photograph(tmp_path / part / name / f"{i}.png", 300 + 20 * i, 280, (200 * label, 90, 30))
    return tmp_path


def test_folders_are_classes_and_images_are_read_when_asked_for(folder: Path) -> None:
    task = load("imagenet", str(folder))
    assert (len(task.train), len(task.test), task.model) == (6, 4, "resnet50")
    assert task.labels is not None and task.labels.tolist() == [0, 0, 0, 1, 1, 1]
    inputs, labels = task.test.__getitems__([1, 2])
    assert inputs.shape == (2, 3, 224, 224) and labels.tolist() == [0, 1]
    expected = (np.array([[0, 90, 30], [200, 90, 30]]) / 255 - MEAN) / DEVIATION
    np.testing.assert_allclose(inputs[:, :, 100, 100].numpy(), expected, atol=1e-5)
    training, _ = task.train.__getitems__([0])
    assert task.augment is not None
    assert task.augment(training, torch.Generator().manual_seed(1)).shape == (1, 3, 224, 224)
    # Photographs that are held out for validation are cropped as those of the test set.
    assert hold_out(task, 0.5, 1).test.__getitems__([0])[0].shape == (1, 3, 224, 224)


def test_the_center_of_a_photograph_is_returned(tmp_path: Path) -> None:
    """Twice as wide as high: the left and right quarters, in another color, are cut off."""
    photo = Image.new("RGB", (1024, 512), (255, 0, 0))
    photo.paste((0, 0, 255), (256, 0, 768, 512))
    photo.save(tmp_path / "a.png")
    square = center_crop(tmp_path / "a.png", 224)
    blue = torch.from_numpy((np.array([0, 0, 1], np.float32) - MEAN) / DEVIATION)
    torch.testing.assert_close(square, blue[:, None, None].expand(3, 224, 224))


def test_crops_depend_on_the_generator_alone_and_stay_inside_the_image() -> None:
    images = torch.rand(8, 3, 256, 256)
    one, again, other = (augment(images, torch.Generator().manual_seed(seed)) for seed in (1, 1, 2))
    assert torch.equal(one, again) and not torch.equal(one, other)
    flat = torch.ones(4, 3, 256, 256)
    torch.testing.assert_close(augment(flat, torch.Generator().manual_seed(3)), torch.ones(4, 3, 224, 224))


def test_what_is_missing_or_damaged_is_named(folder: Path) -> None:
    (folder / "val" / "n02" / "0.png").write_bytes(b"no image")
    with pytest.raises(ValueError, match=r"0\.png is not a readable image"):
        load("imagenet", str(folder)).test.__getitems__([2])
    photograph(folder / "val" / "n03" / "0.png", 300, 300, (0, 0, 0))
    with pytest.raises(ValueError, match=r"val has 3 classes and train has 2\. Not in both: \['n03'\]"):
        load("imagenet", str(folder))
    with pytest.raises(ValueError, match="train is missing"):
        load("imagenet", str(folder / "val"))


RAMP = np.tile(np.arange(0, 256, 4, dtype=np.uint8), (48, 1))
TWINS = {
    "16.png": RAMP.astype(np.uint16) * 257,
    "16.tif": RAMP.astype(np.uint16) * 257,
    "big_endian.tiff": (RAMP.astype(np.uint16) * 257 + 9).astype(">u2"),
    "16.pgm": RAMP.astype(np.int32) * 257,
    "float.tif": RAMP / np.float32(255),
    "alpha.png": np.dstack([RAMP, np.full_like(RAMP, 255)]),
    **dict.fromkeys(("a.BMP", "a.gif", "a.webp"), RAMP),
}


@pytest.mark.parametrize("name", TWINS)
def test_depth_and_format_do_not_change_an_image(tmp_path: Path, name: str) -> None:
    Image.fromarray(RAMP).save(tmp_path / "clean.png")
    Image.fromarray(TWINS[name]).save(tmp_path / name, lossless=True)
    assert torch.equal(center_crop(tmp_path / name, 224), center_crop(tmp_path / "clean.png", 224))


@pytest.mark.parametrize("name", ["a.jpg", "a.png", "a.tif", "a.webp"])
def test_an_image_is_turned_upright(tmp_path: Path, name: str) -> None:
    exif = Image.Exif()
    exif[0x0112] = 6
    Image.fromarray(RAMP).save(tmp_path / "clean.png")
    Image.fromarray(np.rot90(RAMP)).save(tmp_path / name, exif=exif, quality=100)
    assert (center_crop(tmp_path / name, 224) - center_crop(tmp_path / "clean.png", 224)).abs().max() < 0.05


def test_damaged_exif_and_a_long_strip_do_no_harm(tmp_path: Path) -> None:
    Image.new("L", (60_000, 1), 128).save(tmp_path / "a.jpg", exif=b"Exif\0\0II*\0\xff\xff")
    Image.new("L", (8, 8), 128).save(tmp_path / "clean.png")
    assert torch.equal(center_crop(tmp_path / "a.jpg", 224), center_crop(tmp_path / "clean.png", 224))


def test_values_without_a_known_white_are_refused(tmp_path: Path) -> None:
    Image.fromarray(RAMP * np.float32(3)).save(tmp_path / "a.tif")
    with pytest.raises(ValueError, match=r"a\.tif .* from 0 to 756"):
        center_crop(tmp_path / "a.tif", 224)


def test_litter_changes_nothing(folder: Path) -> None:
    clean = load("imagenet", str(folder)).train
    for name in ("n01/._0.png", ".DS_Store", "__MACOSX/a.png", ".ipynb_checkpoints/a", "n02/@eaDir/a.png", "Thumbs.db"):
        (folder / "train" / name).parent.mkdir(exist_ok=True)
        (folder / "train" / name).touch()
    littered = load("imagenet", str(folder)).train
    assert littered.paths == clean.paths and torch.equal(littered.labels, clean.labels)


def test_subfolders_are_read_and_what_is_left_out_is_told(folder: Path) -> None:
    photograph(folder / "train/n01/more/a.webp", 8, 8, (0, 0, 0))
    (folder / "train/n01/boxes.txt").touch()
    with pytest.warns(UserWarning, match=r"skipping files.*: 1 \('n01/boxes\.txt'\)"):
        assert load("imagenet", str(folder)).labels.tolist() == [0, 0, 0, 0, 1, 1, 1]


@pytest.mark.parametrize("name", ["n01/b.heic", "n01/more.zip", "n03/a.heic", "loose.png"])
def test_images_are_never_left_out(folder: Path, name: str) -> None:
    (folder / "train" / name).parent.mkdir(exist_ok=True)
    (folder / "train" / name).touch()
    with pytest.raises(ValueError, match=f"unsupported extension: 1 .'{name}'"):
        load("imagenet", str(folder))


def test_limits_are_told_at_the_start(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Image, "MAX_IMAGE_PIXELS", 45_000)
    with pytest.raises(ValueError, match=r"n01/2\.png exceeds the limit of 90,000 pixels"):
        load("imagenet", str(folder))
    (folder / "train/n02").joinpath(*"a" * 17).mkdir(parents=True)
    with pytest.raises(ValueError, match="deeper than the limit of 16"):
        load("imagenet", str(folder))
    (folder / "train/n01/loop").symlink_to("..")
    with pytest.raises(ValueError, match="loop links to one of its parent folders"):
        load("imagenet", str(folder))


@pytest.mark.parametrize("parts", [["train"], ["val"]])
def test_an_empty_folder_in_one_part_is_no_class(folder: Path, parts: list[str]) -> None:
    for part in parts:
        (folder / part / "New folder").mkdir()
    with pytest.warns(UserWarning, match="skipping folders without images.*New folder"):
        task = load("imagenet", str(folder))
    assert (task.labels.tolist(), task.test.labels.tolist()) == ([0, 0, 0, 1, 1, 1], [0, 0, 1, 1])


def test_training_crops_reach_the_edges_of_a_wide_photograph(folder):
    photo = Image.new("RGB", (200, 100), (255, 0, 0))
    photo.paste((0, 0, 255), (20, 0, 180, 100))
    for path in folder.glob("train/*/*"):
        photo.save(path)
    task = hold_out(load("imagenet", str(folder)), 0.2, 1)
    crops, _ = fetch_augmented(task.train, [0] * 40, task.augment, torch.Generator().manual_seed(1))
    assert crops.shape == (40, 3, 224, 224)
    assert 5 < (crops[:, 0].amax(dim=(1, 2)) > 2).sum() < 35
    # A user's own augmentation gets the central square.
    squares, _ = fetch_augmented(task.train, [0], lambda inputs, _: inputs, torch.Generator())
    assert squares.shape == (1, 3, 256, 256) and squares[:, 0].max() < 0


@pytest.mark.parametrize(("width", "height"), [(500, 375), (1, 1), (60_000, 1), (30, 900)])
def test_a_crop_lies_inside_its_photograph(width, height):
    generator = torch.Generator().manual_seed(0)
    for left, top, right, bottom in (random_box(width, height, generator) for _ in range(300)):
        assert 0 <= left < right <= width and 0 <= top < bottom <= height
        assert 0.73 < (right - left) / (bottom - top) < 1.36


def test_a_list_of_paths_is_small_and_keeps_any_name():
    names = [f"n{i // 1281:08}/n{i // 1281:08}_{i}.JPEG" for i in range(5000)] + ["ä\n/\udcff.png"]
    data = pickle.dumps(PathList(Path("train"), names))
    assert len(data) < 6 * len(names)
    assert list(pickle.loads(data)) == [Path("train", name) for name in names]
