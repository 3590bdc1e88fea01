"""Folders of recordings with label files become tasks."""

from __future__ import annotations

import os
import shutil
import sys
from pathlib import Path

import numpy as np
import pytest
import torch
from speech_files import (
    FRAME_LABELS,
    columns,
    festival,
    skip_without_libraries,
    sound,
    textgrid,
    write_audio,
    write_corpus,
    write_text,
)

from hvd_gossip.tasks import hold_out, load
from hvd_gossip.tasks.base import skew_labels
from hvd_gossip.tasks.filterbank import read_features
from hvd_gossip.tasks.recordings import find_recordings, split_recordings
from hvd_gossip.tasks.speech import PADDING

FESTVOX_RU = Path("/usr/share/festival/voices/russian/msu_ru_nsh_clunits")
WINDOW_LABELS = FRAME_LABELS + [PADDING] * 15
"""The labels of the three windows of an utterance."""


@pytest.fixture(autouse=True)
def _own_cache(tmp_path, monkeypatch):
    skip_without_libraries()
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))


@pytest.fixture
def folder(tmp_path):
    return tmp_path / "data"


def load_folder(folder):
    return load("acoustic", str(folder))


@pytest.mark.parametrize(
    ("audio", "labels", "text", "options"),
    [
        ("wav/{}.wav", "lab/{}.lab", festival(), {}),
        ("{}.flac", "{}.lab", columns(10**7), {"rate": 44_100}),
        ("DR1/FCJF0/{}.WAV", "DR1/FCJF0/{}.PHN", columns(16_000), {"format": "NIST"}),
        ("{}.sph", "{}.phn", columns(8000), {"format": "NIST", "rate": 8000}),
        ("anna/{}.wav", "anna/{}.TextGrid", textgrid(), {"rate": 48_000, "subtype": "PCM_24"}),
        ("audio/anna/{}.wav", "alignments/anna/{}.TextGrid", textgrid(short=True), {"subtype": "FLOAT"}),
    ],
    ids=["festival", "htk", "timit", "telephone", "textgrid", "parallel"],
)
def test_each_frame_gets_the_phone_that_sounds_in_it(folder, audio, labels, text, options):
    for name in ("SA1", "SA2"):
        write_audio(folder / audio.format(name), **options)
        write_text(folder / labels.format(name), text)
    task = load_folder(folder)
    assert task.train.labels.flatten().tolist() == WINDOW_LABELS
    assert task.test.labels.flatten().tolist() == WINDOW_LABELS
    assert task.models[task.model]()(task.train.inputs).shape == (3, 21, 3)
    frames = task.train.inputs.flatten(0, 1)
    # The filters 7 and 26 cover 500 Hz and 3,000 Hz. Frames that span two phones are left out.
    assert frames[10:28, 7].min() > 0 > max(frames[:8, 7].max(), frames[30:48, 7].max())
    assert frames[30:48, 26].min() > 0 > max(frames[:8, 26].max(), frames[10:28, 26].max())


@pytest.mark.parametrize("rate", [8000, 16_000, 22_050, 44_100])
def test_a_tone_has_the_same_energy_at_every_sample_rate(folder, rate):
    write_audio(folder / "reference.wav")
    write_audio(folder / "other.wav", rate)
    reference = read_features(folder / "reference.wav")
    features = read_features(folder / "other.wav")
    assert features.shape == (48, 40)
    assert features[[20, 40]].argmax(axis=1).tolist() == [7, 26]
    np.testing.assert_allclose(features[[20, 40], [7, 26]], reference[[20, 40], [7, 26]], atol=0.02)


def test_channels_are_averaged(folder):
    write_audio(folder / "mono.wav", subtype="FLOAT")
    write_audio(folder / "stereo.wav", samples=np.outer(sound(), [0, 2]), subtype="FLOAT")
    assert np.array_equal(read_features(folder / "stereo.wav"), read_features(folder / "mono.wav"))


@pytest.mark.parametrize(
    ("names", "expected"),
    [
        ([f"{i:02}" for i in range(21)], {"test": ["09", "19"]}),
        (["test", "train", "z"], {"test": ["z"]}),
        (["a/1", "a/2", "b/1", "c/1", "c/2"], {"test": ["c/1", "c/2"]}),
        (["train/1", "train/2"], {"test": ["train/2"]}),
        (["TEST/DR1/MDAB0/1", "TRAIN/DR1/FCJF0/1", "TRAIN/DR2/FAEM0/1"], {"test": ["TEST/DR1/MDAB0/1"]}),
        (["dev/1", "train/1"], {"test": ["dev/1"]}),
        (["dev/1", "test/1", "train/1"], {"test": ["test/1"], "validation": ["dev/1"]}),
        (["test/1", "z/1"], {"test": ["test/1"]}),
    ],
)
def test_folders_speakers_or_utterances_decide_the_split(folder, names, expected):
    splits = split_recordings(folder, find_recordings(write_corpus(folder, names)))
    found = {name: [str(member.audio.with_suffix("")) for member in members] for name, members in splits.items()}
    held_out = [name for members in expected.values() for name in members]
    assert found == {**expected, "train": [name for name in names if name not in held_out]}


def test_a_validation_folder_is_the_validation_set(folder):
    task = load_folder(write_corpus(folder, ["dev/1", "dev/2", "test/1", "train/1"]))
    assert len(hold_out(task, 0.1, seed=0).test) == 6


def test_one_speaker_is_grouped_by_utterance_and_skewed_by_phone(folder):
    task = load_folder(write_corpus(folder, "abcd"))
    assert task.groups.tolist() == [0, 0, 0, 1, 1, 1, 2, 2, 2]
    assert skew_labels(task).tolist() == [0, 1, 1] * 3
    assert len(hold_out(task, 0.1, seed=0).test) == 3


def test_several_speakers_are_grouped_skewed_and_normalized_by_speaker(folder):
    write_corpus(folder, ["a/1", "a/2", "b/1", "c/1"])
    write_audio(folder / "b/1.wav", samples=sound() / 10)
    task = load_folder(folder)
    assert task.groups.tolist() == [0] * 6 + [1] * 3
    assert skew_labels(task).tolist() == task.groups.tolist()
    for speaker in (0, 1):
        frames = task.train.inputs[(task.groups == speaker)[:, None] & (task.train.labels != PADDING)]
        torch.testing.assert_close(frames.mean(dim=0), torch.zeros(40))
        torch.testing.assert_close(frames.std(dim=0, correction=0), torch.ones(40))


def test_unlabeled_frames_are_excluded_with_a_warning_on_every_load(folder):
    write_corpus(folder, "ab")
    write_text(folder / "a.lab", columns(10**7, [(0, 0.05, "sil"), (0.05, 0.1, "a"), (0.45, 0.5, "i")]))
    for _ in range(2):
        with pytest.warns(UserWarning, match=r"skipping unlabeled frames in recordings: 1 \('a.wav'\)"):
            task = load_folder(folder)
        assert task.train.labels.tolist() == [
            [2] * 4 + [0] * 5 + [PADDING] * 12,
            [PADDING] * 2 + [1] * 4 + [PADDING] * 15,
        ]


def test_a_phone_that_only_the_test_set_has_is_named(folder):
    write_text(write_corpus(folder, "ab") / "b.lab", "#\n0.5 125 zh\n")
    with pytest.warns(UserWarning, match=r"phones that do not occur in the training set: 1 \('zh'\)"):
        assert load_folder(folder).test.labels[0].tolist() == [3] * 21


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("train/lab/b.lab", "label files without a WAV, FLAC or SPHERE file"),
        ("train/wav/a.WAV.wav", "already have a file of this kind"),
        ("train/prompt-wav/a.wav", "folders beside wav and lab"),
    ],
)
def test_skipped_files_are_named(folder, name, message):
    write_corpus(folder, ["test/a"])
    write_audio(folder / "train/wav/a.wav")
    write_text(folder / "train/lab/a.lab", festival())
    write_audio(folder / name, format="WAV")
    with pytest.warns(UserWarning, match=f"{message}: 1 .'train/"):
        assert len(load_folder(folder).train) == 3


def test_recordings_outside_the_splits_are_named(folder):
    with pytest.warns(UserWarning, match=r"outside the folders of the splits: 1 \('doc/a.wav'\)"):
        assert len(load_folder(write_corpus(folder, ["doc/a", "test/a", "train/a"])).train) == 3


def test_a_textgrid_is_preferred_to_the_transcript_beside_it(folder):
    write_corpus(folder, "ab")
    write_text(folder / "a.lab", "the words that were spoken")
    write_text(folder / "a.TextGrid", textgrid())
    write_text(folder / "._a.wav", "left by macOS")
    with pytest.warns(UserWarning, match=r"1 \('a.lab'\)"):
        assert load_folder(folder).train.labels.flatten().tolist() == WINDOW_LABELS


@pytest.mark.parametrize(
    ("damage", "message"),
    [
        (lambda path: path.with_suffix(".lab").unlink(), r"a\.wav has no label file\. Add a\.lab, \.phn or"),
        (lambda path: path.write_text("no audio"), r"a\.wav cannot be read as audio"),
        (lambda path: path.write_bytes(path.read_bytes()[:8044]), r"a\.lab ends at 0.5 s, but its .* lasts 0.25 s"),
        (lambda path: write_audio(path, samples=sound() * np.nan, subtype="FLOAT"), r"a\.wav .* not finite"),
        (lambda path: write_text(path.with_suffix(".lab"), "0.4 0.401 a"), r"a\.lab labels no frame"),
    ],
)
def test_a_bad_file_is_named(folder, damage, message):
    damage(write_corpus(folder, "ab") / "a.wav")
    with pytest.raises(ValueError, match=message):
        load_folder(folder)


@pytest.mark.parametrize(("names", "message"), [("a", "only one recording"), (["test/a", "val/a"], "named train")])
def test_a_folder_without_a_training_set_is_refused(folder, names, message):
    with pytest.raises(ValueError, match=message):
        load_folder(write_corpus(folder, names))


@pytest.mark.parametrize("module", ["soundfile", "soxr", "kaldi_native_fbank"])
def test_a_missing_library_is_named(folder, monkeypatch, module):
    write_audio(write_corpus(folder, "a") / "b.wav", rate=8000)
    write_text(folder / "b.TextGrid", textgrid())
    monkeypatch.setitem(sys.modules, module, None)
    package = module.partition(".")[0].replace("_", "-")
    with pytest.raises(ValueError, match=rf"requires {package}\. Run: pip install {package}$"):
        load_folder(folder)


def test_kaldi_files_take_precedence(folder):
    write_corpus(folder, ["test/a", "train/a"])
    (folder / "train/feats.ark").touch()
    pytest.importorskip("kaldiio")
    with pytest.raises(ValueError, match=r"ali\.scp is missing"):
        load_folder(folder)


def test_a_second_load_comes_from_the_cache(folder, capsys):
    files = sorted(write_corpus(folder, "ab").iterdir())
    first = load_folder(folder)
    second = load_folder(folder)
    assert capsys.readouterr().err == "Computing features of 2 recordings\n"
    assert torch.equal(first.train.inputs, second.train.inputs)
    assert torch.equal(first.test.labels, second.test.labels)
    assert sorted(folder.iterdir()) == files


@pytest.mark.parametrize("name", ["a.wav", "a.lab"])
def test_a_change_is_noticed_even_with_the_same_size_and_date(folder, name):
    before = load_folder(write_corpus(folder, "ab"))
    status = (folder / name).stat()
    if name == "a.wav":
        write_audio(folder / name, seed=7)
    else:
        write_text(folder / name, festival().replace("0.30000", "0.40000"))
    os.utime(folder / name, ns=(status.st_atime_ns, status.st_mtime_ns))
    assert load_folder(folder).digest != before.digest


def test_a_copy_has_the_same_digest(folder, tmp_path):
    copy = shutil.copytree(write_corpus(folder, "ab"), tmp_path / "copy")
    assert load_folder(copy).digest == load_folder(folder).digest


@pytest.mark.slow
@pytest.mark.skipif(not FESTVOX_RU.is_dir(), reason="Debian's package festvox-ru is not installed")
def test_the_russian_festival_voice_is_read():
    task = load_folder(FESTVOX_RU)
    assert task.train.inputs.shape == (25_713, 21, 40)
    assert task.test.inputs.shape == (2951, 21, 40)
    assert len(task.groups.unique()) == 558
    assert len(task.labels.unique()) == 51
    # ru_0001.lab begins with "pau" until 0.342 s, "k" until 0.392 s and "ay" until 0.422 s.
    assert task.train.labels.flatten()[:41].tolist() == [31] * 33 + [21] * 5 + [3] * 3
    # The nearest class mean beats the most frequent phone (22 %) only if features and labels are aligned.
    means = torch.stack([task.train.inputs[task.train.labels == phone].mean(dim=0) for phone in range(51)])
    is_labeled = task.test.labels != PADDING
    nearest = torch.cdist(task.test.inputs[is_labeled], means).argmin(dim=1)
    assert (nearest == task.test.labels[is_labeled]).float().mean() > 0.35
