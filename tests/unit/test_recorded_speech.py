"""Folders of recordings with label files become tasks."""

from __future__ import annotations

import os
import pickle
import shutil
import sys
import tracemalloc
from multiprocessing.reduction import ForkingPickler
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


def load_folder(folder, **options):
    return load("acoustic", str(folder), **options)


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
    for seed, name in enumerate(("SA1", "SA2")):
        write_audio(folder / audio.format(name), seed=seed, **options)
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


def test_one_speaker_is_normalized_alike_in_both_sets(folder):
    write_audio(write_corpus(folder, "ab") / "b.wav", samples=sound() / 10)
    task = load_folder(folder)
    train, test = (part.inputs[part.labels != PADDING].mean() for part in (task.train, task.test))
    assert train > 0.1
    torch.testing.assert_close(train, -test)


def test_unlabeled_frames_are_excluded_with_a_warning_on_every_load(folder):
    write_corpus(folder, "ab")
    write_text(folder / "a.lab", columns(10**7, [(0, 0.05, "sil"), (0.05, 0.1, "a"), (0.45, 0.5, "i")]))
    for _ in range(2):
        with pytest.warns(UserWarning, match=r"recordings in which unlabeled frames.* are skipped: 1 \('a.wav'\)"):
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
    ],
)
def test_skipped_files_are_named(folder, name, message):
    write_corpus(folder, ["test/a"])
    write_audio(folder / "train/wav/a.wav", seed=1)
    write_text(folder / "train/lab/a.lab", festival())
    write_audio(folder / name, seed=2, format="WAV")
    with pytest.warns(UserWarning, match=f"{message}.*: 1 .'train/"):
        assert len(load_folder(folder).train) == 3


@pytest.mark.parametrize("copy", [os.symlink, shutil.copytree])
def test_test_recordings_that_are_also_trained_on_are_refused_on_every_load(folder, copy):
    write_corpus(folder, ["anna/1", "ben/1"])
    copy(folder / "ben", folder / "test")
    for _ in range(2):
        with pytest.raises(
            ValueError, match="test/1.wav is held out, but the training set has a copy of it, ben/1.wav"
        ):
            load_folder(folder)


def test_of_the_folders_beside_wav_and_lab_only_those_of_festival_are_skipped(folder):
    write_corpus(folder, ["more/c", "more/d", "test/e", "prompt-wav/a", "wav/a"])
    (folder / "lab").mkdir()
    (folder / "wav/a.lab").rename(folder / "lab/a.lab")
    assert len(load_folder(folder).train) == 9


def test_a_textgrid_is_preferred_to_the_transcript_beside_it(folder):
    write_corpus(folder, "ab")
    write_text(folder / "a.lab", "the words that were spoken")
    write_text(folder / "a.TextGrid", textgrid())
    write_text(folder / "._a.wav", "left by macOS")
    assert load_folder(folder).train.labels.flatten().tolist() == WINDOW_LABELS


@pytest.mark.parametrize(
    ("damage", "message"),
    [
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


def test_labels_and_tier_can_be_chosen_and_are_cached_apart(folder, tmp_path):
    for name in "ab":
        write_text(tmp_path / f"outside/{name}.TextGrid", textgrid())
    write_corpus(folder, "ab")
    phones = load_folder(folder, labels="../outside")
    words = load_folder(folder, labels=str(tmp_path / "outside"), tier="words")
    assert (phones.summary.classes, words.summary.classes) == (("a", "i", "sil"), ("ai",))
    assert words.digest != phones.digest == load_folder(folder).digest != load_folder(folder, test="a.wav").digest
    with pytest.raises(ValueError, match="--data.tier applies to TextGrid files"):
        load_folder(folder, tier="words")


def test_the_digest_is_that_of_released_runs(folder):
    for period, name in enumerate(("a/1", "a/2", "b/1"), start=50):
        write_audio(folder / f"{name}.wav", samples=(np.arange(8000) % period).astype(np.int16))
        write_text(folder / f"{name}.lab", festival())
    assert load_folder(folder).digest == "dbcc6a003b1c9a44"


def test_validation_holds_out_all_chapters_of_a_speaker(folder):
    task = load_folder(write_corpus(folder, ["1/5/1-5-0", "1/6/1-6-0", "2/7/2-7-0", "3/8/3-8-0"]))
    assert task.groups.tolist() == [0] * 6 + [1] * 3


@pytest.mark.parametrize(("rate", "label_rate"), [(22_050, 16_000), (8000, 16_000), (48_000, 44_100), (48_000, 16_000)])
def test_resampled_audio_is_recognized(folder, rate, label_rate):
    for name in "ab":
        write_audio(folder / f"{name}.wav", rate)
        write_text(folder / f"{name}.phn", columns(label_rate))
    with pytest.raises(ValueError, match=f"{label_rate:,} Hz"):
        load_folder(folder)


def test_a_flac_file_without_a_length_is_named(folder):
    path = write_corpus(folder, "a") / "b.flac"
    write_audio(path)
    write_text(folder / "b.lab", festival())
    data = path.read_bytes()
    path.write_bytes(data[:22] + bytes(20) + data[42:])
    with pytest.raises(ValueError, match=r"b\.flac has no length in its header"):
        load_folder(folder)


def test_features_are_neither_held_in_memory_nor_copied_to_workers(folder):
    write_audio(folder / ".long.wav", samples=np.tile(sound(), 4))
    for number in range(40):
        write_text(folder / f"{number}.lab", "#\n2 125 a\n")
        (folder / f"{number}.wav").symlink_to(".long.wav")
    write_corpus(folder, ["test/a"])
    write_text(folder / "test/a.lab", "#\n0.5 125 a\n")
    read_features(folder / "0.wav")
    # The first folder of a process imports modules, whose memory would count.
    load_folder(write_corpus(folder.with_name("first"), ["a", "test/a"]))
    tracemalloc.start()
    try:
        train = load_folder(folder).train
        assert tracemalloc.get_traced_memory()[1] < train.inputs.numpy().nbytes
    finally:
        tracemalloc.stop()
    for dumps in (ForkingPickler.dumps, pickle.dumps):
        assert torch.equal(pickle.loads(dumps(train)).inputs, train.inputs)
    assert not train.inputs.is_shared()


@pytest.mark.exhaustive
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


@pytest.mark.parametrize(("phone", "encoding"), [("あ", "shift_jis"), ("č", "cp1250"), ("ж", "cp1251")])
def test_labels_in_a_legacy_encoding_are_refused(folder, phone, encoding):
    (write_corpus(folder, "ab") / "b.lab").write_text(columns(10**7).replace("a", phone), encoding=encoding)
    with pytest.raises(ValueError, match=r"b\.lab is not UTF-8 text.*iconv"):
        load_folder(folder)
