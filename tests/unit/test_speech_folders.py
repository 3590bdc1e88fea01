"""The names in a folder of recordings decide which labels belong to which audio file, and what the test set is."""

from __future__ import annotations

import pytest
from speech_files import write_text

from hvd_gossip.tasks.recordings import find_recordings
from hvd_gossip.tasks.speakers import split_recordings
from hvd_gossip.tasks.splits import outermost


def write(folder, names):
    """Write files that hold a label with times, except for the transcripts in a folder named corpus."""
    for name in names:
        write_text(folder / name, "some words" if name.startswith("corpus") else "0 1 a")
    return folder


def pairs(folder, labels=None):
    return {
        str(found.audio): str((folder / found.labels).relative_to(folder)) for found in find_recordings(folder, labels)
    }


def held_out(folder, names, test=()):
    """Return the folders and files of the test and validation sets."""
    write(folder, [f"{name}.{suffix}" for name in names.split() for suffix in ("wav", "lab")])
    recordings = find_recordings(folder)
    members, _ = split_recordings(folder, recordings, test)
    places = [recording.place for recording in recordings]
    found = (outermost((member.place for member in members.get(split, ())), places) for split in ("test", "validation"))
    return " | ".join(" ".join(names) for names in found if names)


@pytest.mark.parametrize(
    ("audio", "labels"),
    [
        ("LibriSpeech/{speaker}/u", "librispeech_alignments/{speaker}/u"),
        ("{speaker}/u", "out/mfa/{speaker}/u"),
        ("{speaker}/sound/u", "{speaker}/phones/u"),
        ("{speaker}_wav/u", "{speaker}_labels/u"),
        ("wav48/{speaker}/{speaker}1", "grids/{speaker}1"),
        ("clips/{speaker}1", "grids/{speaker}/{speaker}1"),
        ("vctk/{speaker}/u", "aligned/vctk/{speaker}/u"),
    ],
)
def test_a_parallel_folder_of_labels_is_found(tmp_path, audio, labels):
    expected = {f"{audio}.wav".format(speaker=name): f"{labels}.phn".format(speaker=name) for name in ("anna", "ben")}
    assert pairs(write(tmp_path, [*expected, *expected.values()])) == expected
    assert len({recording.group for recording in find_recordings(tmp_path)}) == 2


@pytest.mark.parametrize("other", ["orig/a_mic1.wav", "wav/a_mic2.wav"])
def test_another_version_of_a_labeled_recording_is_not_missed(tmp_path, other):
    assert pairs(write(tmp_path, ["wav/a_mic1.wav", "lab/a_mic1.lab", other])) == {"wav/a_mic1.wav": "lab/a_mic1.lab"}


def test_transcripts_are_no_labels_and_recordings_without_labels_are_counted(tmp_path):
    write(tmp_path, ["corpus/a.wav", "corpus/a.lab", "corpus/b.wav", "corpus/b.lab", "aligned/a.TextGrid"])
    with pytest.raises(ValueError, match=r"recordings without labels: 1 \('corpus/b.wav'\). At most 5% of the 2"):
        pairs(tmp_path)
    write(tmp_path, [name for number in range(18) for name in (f"corpus/{number}.wav", f"aligned/{number}.TextGrid")])
    with pytest.warns(UserWarning, match=r"skipping recordings without labels: 1 \('corpus/b.wav'\)"):
        found = pairs(tmp_path)
    assert (len(found), found["corpus/a.wav"]) == (19, "aligned/a.TextGrid")


@pytest.mark.parametrize(("audio", "labels"), [("wav", "lab"), ("clips", "grids")])
def test_a_recording_never_gets_the_labels_of_another_speaker(tmp_path, audio, labels):
    write(tmp_path, [f"{audio}/{name}/u.wav" for name in "abc"] + [f"{labels}/{name}/u.phn" for name in "ad"])
    with pytest.raises(ValueError, match=f"without labels: 2 .'{audio}/b/u.wav', '{audio}/c/u.wav'"):
        pairs(tmp_path)


def test_two_folders_of_labels_need_the_option(tmp_path):
    write(tmp_path, ["clips/a.wav", "manual/a.phn", "mfa/a.phn"])
    with pytest.raises(ValueError, match="manual/a.phn and mfa/a.phn. Set --data.labels"):
        pairs(tmp_path)
    assert pairs(tmp_path, "mfa") == {"clips/a.wav": "mfa/a.phn"}
    with pytest.raises(ValueError, match="--data.labels auto is not a folder"):
        pairs(tmp_path, "auto")


@pytest.mark.parametrize(
    ("names", "message"),
    [
        (["a.wav", "a.txt"], r"a\.wav has no label file, .* --data\.labels"),
        (["a.wav", "a_aligned.lab"], r"The names of the label files, such as a_aligned\.lab, differ"),
        (["a.ogg", "a.lab", "b.wav", "b.lab"], r"unsupported format: 1 \('a\.ogg'\)"),
        (["anna/u.wav", "ben/u.wav", "grids/u.phn"], "could belong to anna/u.wav or ben/u.wav"),
    ],
)
def test_a_folder_without_pairs_is_explained(tmp_path, names, message):
    with pytest.raises(ValueError, match=message):
        pairs(write(tmp_path, names))


@pytest.mark.parametrize(
    ("names", "expected"),
    [
        (" ".join(f"{i:02}" for i in range(21)), "09.wav 19.wav"),
        ("a/1 a/2 b/1 c/1 c/2", "c"),
        ("train/1 train/2", "train/2.wav"),
        ("TEST/DR1/MDAB0/1 TRAIN/DR1/FCJF0/1 TRAIN/DR2/FAEM0/1", "TEST"),
        ("DR1/FCJF0/1 DR2/FAEM0/1 DR2/MARC0/1", "DR2/MARC0"),
        ("train-100/1/5/1-5-0 train-360/2/6/2-6-0 train-360/3/7/3-7-0", "train-360/3"),
        ("dev/1 train/1", "dev"),
        ("dev/1 test/1 train/1", "test | dev"),
        ("dev/1 eval/1 train/1", "dev eval"),
        ("test/1 z/1", "test"),
        ("test-other/1 train-clean-100/1 train-clean-360/1", "test-other"),
        ("core_test/1 train/1", "core_test"),
        ("test_dev93/1 test_eval92/1 train_si284/1", "test_eval92 | test_dev93"),
        ("HeldOut/1 Training/1", "HeldOut"),
        ("training_data/test/1 training_data/train/1", "training_data/test"),
        ("all/1/5/1-5-0 all/2/6/2-6-0 all/2/7/2-7-0", "all/2"),
        ("anna/session1/u ben/session1/u ben/session2/u", "ben"),
        ("day1/anna/u day1/ben/u day2/ben/u", "day1/ben day2"),
    ],
)
def test_folders_speakers_or_utterances_decide_the_split(tmp_path, names, expected):
    assert held_out(tmp_path, names) == expected


@pytest.mark.parametrize(
    ("names", "doubt"),
    [
        ("anna/1 core_test/1 zoe/1", "core_test"),
        ("test_1 train_1 train_2", "test_1.wav"),
        ("train/1 train/test/1 test/1", "train/test"),
        ("doc/1 test/1 train/1", "doc"),
        ("anna/happy/1 ben/angry/1 ben/sad/1", "ben"),
    ],
)
def test_a_doubtful_split_names_the_option(tmp_path, names, doubt):
    with pytest.raises(ValueError, match=rf"[ ']{doubt}[ '].*--data\.test"):
        held_out(tmp_path, names)


@pytest.mark.parametrize(
    ("names", "test", "expected"),
    [
        ("other/1 train/1", ["other"], "other"),
        ("dev/1 other/1 train-a/1 train-b/1", ["other"], "other | dev"),
        ("x/anna/1 x/ben/1 y/anna/1 y/eve/1", ["anna"], "x/anna y/anna"),
        ("a,b/1 c/1", ["a?b"], "a,b"),
        ("p1_a p1_b p2_a p3_a", ["p1_*", "p2_a.wav"], "p1_a.wav p1_b.wav p2_a.wav"),
        ("a/1 b/1", ["{folder}/a/"], "a"),
    ],
)
def test_the_test_set_can_be_chosen(tmp_path, names, test, expected):
    assert held_out(tmp_path, names, [name.format(folder=tmp_path) for name in test]) == expected


def test_other_test_folders_are_not_trained_on(tmp_path):
    with pytest.warns(UserWarning, match=r"test data that was not chosen: 1 \('test-clean'\)"):
        assert held_out(tmp_path, "test-clean/1 test-other/1 train/1", ["test-other"]) == "test-other"


@pytest.mark.parametrize(
    ("test", "message"), [("eve", "matches no text or labeled recording .* such as a, b"), ("*", "leaves no training")]
)
def test_a_wrong_test_set_is_refused(tmp_path, test, message):
    with pytest.raises(ValueError, match=message):
        held_out(tmp_path, "a/1 b/1", [test])


def test_a_test_recording_may_be_named_without_its_suffix(tmp_path):
    assert held_out(tmp_path, "a/a_1 a/a_2 b/b_1 b/b_2", ["*_1"]) == "a/a_1.wav b/b_1.wav"


def test_a_namesake_of_the_test_set_is_not_trained_on_silently(tmp_path):
    with pytest.raises(ValueError, match="extra/anna has the name of the test set"):
        held_out(tmp_path, "anna/1 ben/1 extra/anna/1", ["anna"])
    assert held_out(tmp_path, "", ["./anna"]) == "anna"
    assert held_out(tmp_path, "", ["anna", "extra/anna"]) == "anna extra"


def test_a_comma_in_the_name_of_the_test_set_is_explained(tmp_path):
    with pytest.raises(ValueError, match=r"write \? for a comma"):
        held_out(tmp_path, "Doe,Jo/1 ben/1", ["Doe", "Jo"])


@pytest.mark.parametrize("names", [["anna/u1.wav", "ben/u1.lab"], ["clips/anna/u1.wav", "aligned/ben/u1.lab"]])
def test_folders_that_may_be_two_speakers_are_not_paired_silently(tmp_path, names):
    with pytest.warns(UserWarning, match=f"may be different speakers.*{' with '.join(names)}"):
        pairs(write(tmp_path, names))
