"""ImageNet as it is downloaded gives the samples of the layout with one folder per class."""

import io
import re
import shutil
import subprocess
import tarfile

import numpy as np
import pytest
import scipy.io
import torch
from PIL import Image

from hvd_gossip.cli.main import main
from hvd_gossip.tasks import load

DEVKIT = "ILSVRC2012_devkit_t12"
GROUND_TRUTH = "ILSVRC2012_validation_ground_truth.txt"
TABLE = "LOC_val_solution.csv"
CLASSES = ["n02119789", "n02100735", "n02110185"]
"""The classes with the ILSVRC2012_IDs 1 to 3, which are not in alphabetical order."""
IDS = [3, 1, 2, 2, 3, 1, 1]
VAL = {f"ILSVRC2012_val_{number:08}": CLASSES[id - 1] for number, id in enumerate(IDS, start=1)}


def jpeg(shade):
    file = io.BytesIO()
    Image.new("RGB", (8, 6), (shade, 0, 255 - shade)).save(file, "JPEG")
    return file.getvalue()


def tar(files, mode="w"):
    file = io.BytesIO()
    with tarfile.open(fileobj=file, mode=mode) as archive:
        for name, content in files.items():
            member = tarfile.TarInfo(name)
            member.size = len(content)
            archive.addfile(member, io.BytesIO(content))
    return file.getvalue()


def write(folder, files):
    for name, content in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(content)
    return folder


def below(folder, files):
    return {f"{folder}/{name}": content for name, content in files.items()}


def devkit(ids=IDS):
    fields = [(name, object) for name in ("ILSVRC2012_ID", "WNID", "words", "gloss", "num_children")]
    rows = [(id, name, "words", "gloss", 0) for id, name in enumerate(CLASSES, start=1)]
    synsets = np.array([*rows, (4, "n00001740", "entity", "gloss", 3)], fields)
    file = io.BytesIO()
    scipy.io.savemat(file, {"synsets": synsets[:, None]}, do_compression=True)
    truth = "".join(f"{id}\n" for id in ids).encode()
    return below(f"{DEVKIT}/data", {"meta.mat": file.getvalue(), GROUND_TRUTH: truth})


def table(*extra):
    rows = [f"{image},{name} 1 2 3 4 {name} 5 6 7 8 " for image, name in reversed(VAL.items())]
    return {TABLE: "\n".join(["ImageId,PredictionString", *rows, *extra, ""]).encode()}


IMAGES = {name: {f"{name}_{i}.JPEG": jpeg(60 * id + 20 * i) for i in range(2)} for id, name in enumerate(CLASSES)}
VAL_IMAGES = {f"{image}.JPEG": jpeg(30 * number) for number, image in enumerate(VAL)}
TRAIN = {f"train/{name}/{file}": content for name in CLASSES for file, content in IMAGES[name].items()}
SORTED = {f"val/{name}/{image}.JPEG": VAL_IMAGES[f"{image}.JPEG"] for image, name in VAL.items()}
FLAT = below("val", VAL_IMAGES)
CLASS_TARS = {f"{name}.tar": tar(IMAGES[name]) for name in sorted(CLASSES)}
TRAIN_TAR = {"ILSVRC2012_img_train.tar": tar(CLASS_TARS)}
VAL_TAR = {"ILSVRC2012_img_val.tar": tar(VAL_IMAGES)}
DEVKIT_TAR = {f"{DEVKIT}.tar.gz": tar(devkit(), "w:gz")}
KAGGLE = below("ILSVRC/Data/CLS-LOC", TRAIN | FLAT) | table()


def samples(folder):
    task = load("imagenet", str(folder))
    return [part.__getitems__(list(range(len(part)))) for part in (task.train, task.test)]


@pytest.fixture(scope="module")
def expected(tmp_path_factory):
    found = samples(write(tmp_path_factory.mktemp("sorted"), TRAIN | SORTED))
    assert found[1][1].tolist() == [0, 0, 1, 1, 2, 2, 2]
    return found


LAYOUTS = {
    "devkit": (TRAIN | FLAT | devkit(), "."),
    "archive of the devkit": (TRAIN | FLAT | DEVKIT_TAR, "."),
    "decompressed archive": (TRAIN | FLAT | {f"{DEVKIT}.tar": tar(devkit())}, "."),
    "table": (TRAIN | FLAT | table(), "."),
    "table from Windows": (TRAIN | FLAT | {TABLE: b"\xef\xbb\xbf" + table(",")[TABLE].replace(b"\n", b"\r\n")}, "."),
    "table with semicolons": (TRAIN | FLAT | {TABLE: table()[TABLE].replace(b",", b";")}, "."),
    "Kaggle": (KAGGLE, "."),
    "inside Kaggle's folder": (KAGGLE, "ILSVRC"),
    "Kaggle's images": (KAGGLE, "ILSVRC/Data/CLS-LOC"),
}


@pytest.mark.parametrize("layout", LAYOUTS)
def test_a_flat_folder_gives_the_samples_of_the_sorted_one(tmp_path, monkeypatch, expected, layout):
    files, place = LAYOUTS[layout]
    monkeypatch.chdir(write(tmp_path, files) / place)
    torch.testing.assert_close(samples("."), expected, rtol=0, atol=0)


def without(files, *parts):
    return {name: content for name, content in files.items() if not any(part in name for part in parts)}


PACKED = {
    "as downloaded": TRAIN_TAR | VAL_TAR,
    "moved into their folders": below("train", TRAIN_TAR) | below("val", VAL_TAR),
    "only val": TRAIN | VAL_TAR,
    "only train": TRAIN_TAR | SORTED,
    "a tar per class": below("train", CLASS_TARS) | FLAT,
    "one class is left": without(TRAIN, "n02110185") | {"train/n02110185.tar": CLASS_TARS["n02110185.tar"]} | SORTED,
    "stopped in the second class": below("train", CLASS_TARS) | without(TRAIN, "n02110185_1", "n02119789") | FLAT,
    "stopped in the last class": below("train", CLASS_TARS) | without(TRAIN, "n02119789_1") | FLAT,
    "stopped in the outer archive": TRAIN_TAR | {"train/n02100735.tar": CLASS_TARS["n02100735.tar"][:700]} | FLAT,
    "stopped in val": TRAIN_TAR | VAL_TAR | without(FLAT, "7"),
}


@pytest.mark.sampled(2)
@pytest.mark.parametrize("state", PACKED)
def test_the_command_in_the_message_unpacks_the_archives(tmp_path, capsys, expected, state):
    folder = write(tmp_path / "Anna's $data [1]", PACKED[state] | DEVKIT_TAR)
    with pytest.raises(SystemExit):
        main(["simulate", "-n=2", "--task=imagenet", f"--data.folder={folder}", f"--run={tmp_path / 'run'}"])
    (line,) = capsys.readouterr().err.splitlines()
    subprocess.run(["sh", "-c", re.search("`(.*)`", line)[1]], check=True, cwd=tmp_path)
    torch.testing.assert_close(samples(folder), expected, rtol=0, atol=0)
    if state != "stopped in the outer archive":
        assert all((folder / name).exists() for name in PACKED[state])


def test_a_class_that_is_still_packed_is_not_left_out(tmp_path):
    write(tmp_path, below("train", CLASS_TARS) | without(TRAIN | SORTED, "n02110185"))
    with pytest.raises(ValueError, match="still in tar archives"):
        load("imagenet", str(tmp_path))


MISTAKES = {
    rf"have no labels\. Put {DEVKIT}\.tar\.gz or Kaggle's {TABLE} into": {},
    r"has no label for .*val_00000007\.JPEG": devkit(IDS[:-1]),
    f"line 2 of {GROUND_TRUTH} should be the ILSVRC2012_ID of a class, but is ''": devkit([1, "", *IDS]),
    "line 7 .* but is '4'": devkit([*IDS[:-1], 4]),
    "line 1 .* but is '0'": devkit([0, *IDS[1:]]),
    r"meta\.mat cannot be read": devkit() | {f"{DEVKIT}/data/meta.mat": b"<html>"},
    r"cannot be read .*meta\.mat": without(devkit(), "meta"),
    r"does not contain meta\.mat": {f"{DEVKIT}.tar.gz": tar(without(devkit(), "meta"), "w:gz")},
    r"tar\.gz cannot be read": {f"{DEVKIT}.tar.gz": DEVKIT_TAR[f"{DEVKIT}.tar.gz"][:300]},
    r"gz cannot be read \(.*\)\. Download the devkit again": {f"{DEVKIT}.tar.gz": b"<html>"},
    "should begin with the header ImageId,PredictionString": {TABLE: b""},
    r"line 9 should give an image one class.* \[\]": table("ILSVRC2012_val_00000008,"),
    r"line 9 .* \['n02110185', 'n02119789'\]": table("ILSVRC2012_val_00000001,n02119789 1 2 3 4"),
}


@pytest.mark.parametrize("message", MISTAKES)
def test_missing_or_damaged_labels_are_refused_in_one_line(tmp_path, message):
    with pytest.raises(ValueError, match=message) as caught:
        load("imagenet", str(write(tmp_path, TRAIN | FLAT | MISTAKES[message])))
    assert "\n" not in str(caught.value)


def test_a_missing_image_is_reported_and_shifts_no_label(tmp_path):
    write(tmp_path, TRAIN | without(FLAT, "00000002") | devkit())
    with pytest.warns(UserWarning, match=r"missing images that .* lists: 1 \('ILSVRC2012_val_00000002'\)"):
        task = load("imagenet", str(tmp_path))
    found = {
        path.stem: task.summary.classes[label] for path, label in zip(task.test.paths, task.test.labels, strict=True)
    }
    assert found == without(VAL, "00000002")


def test_a_flat_folder_needs_the_classes_of_train(tmp_path):
    shutil.rmtree(write(tmp_path, TRAIN | FLAT | table()) / "train" / CLASSES[0])
    with pytest.raises(ValueError, match=r"val has 3 classes and train has 2\. Not in both: \['n02119789'\]"):
        load("imagenet", str(tmp_path))
