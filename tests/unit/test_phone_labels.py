"""Label files of Festival, HTK, TIMIT and Praat give the same segments, and mistakes in them are named."""

from __future__ import annotations

import pytest
from speech_files import SEGMENTS, columns, festival, textgrid

from hvd_gossip.tasks.filterbank import AudioHeader
from hvd_gossip.tasks.phone_labels import read_segments

FILES = {
    "festival.lab": festival(),
    "htk.lab": columns(10**7),
    "seconds.lab": "0.0\t0.1\tsil\n0.1\t0.3\ta\n0.3\t0.5\ti\n",
    "scores.lab": "0 1000000 sil -71.5\n1000000 3000000 a -80.25 AI\n3000000 5000000 i -9\n",
    "context.lab": "0 1000000 x^x-sil+a=i@x_x/A:0-0+1\n1000000 3000000 sil-a+i\n3000000 5000000 a-i+x\n",
    "TIMIT.PHN": columns(8000),
    "long.TextGrid": textgrid(),
    "short.TextGrid": textgrid(short=True),
    "speaker.TextGrid": textgrid(["anna - words", "anna - phones"]),
    "single.textgrid": textgrid(["anna"]),
    "maus.TextGrid": textgrid(["ORT-MAU", "KAN-MAU", "MAU"]),
    "phonetic.TextGrid": textgrid(["syllables", "Phonetic_1"]),
    "exponents.TextGrid": textgrid().replace("= 0.1", "= 1e-01").replace("= 0.3", "= +3E-1"),
    "comments.TextGrid": textgrid(short=True).replace("0.3\n", '0.3 ! the 2nd "end"\n'),
    "no_spaces.TextGrid": textgrid().replace(" = ", "="),
    "one_line.TextGrid": textgrid(short=True).replace("\n", " "),
    "keywords.TextGrid": textgrid().replace('"ai"', '"item [2]:\nxmin = 3 ! ""ai"""'),
    "points.TextGrid": textgrid().replace("size = 2", "size = 3") + '\n"TextTier" "phones" 0 0.5 1 time = 0.2 "H*"',
    "chronological.TextGrid": '"Praat chronological TextGrid text file" 0 0.5 2 "TextTier" "tones" 0 0.5\n'
    '"IntervalTier" "phones" 0 0.5\n2 0 0.1 ""\n2 0.1 0.3 "a"\n1 0.2 "H*"\n2 0.3 0.5 "i"',
    "fields.lab": festival().replace("sil", "sil; noisy"),
    "separator.lab": festival().replace(";", "|").replace("sil", "sil|noisy"),
    "period.lab": columns(10**7) + ".\n",
    "word_internal.lab": "0 1000000 sil\n1000000 3000000 a+i\n3000000 5000000 a-i\n",
    "left_context.lab": "0 1000000 sil\n1000000 3000000 sil-a\n3000000 5000000 a-i\n",
}


def grid(**tiers):
    text = f'"ooTextFile" "TextGrid" 0 0.5 <exists> {len(tiers)}\n'
    for name, intervals in tiers.items():
        text += f'"IntervalTier" "{name}" 0 0.5 {len(intervals)}\n'
        text += "".join(f'{start} {end} "{label}"\n' for start, end, label in intervals)
    return text


def read(path, text, encoding="utf-8", newline="\n", tier=None):
    path.write_text(text, encoding=encoding, newline=newline)
    return tuple(segment[:3] for segment in read_segments(path, AudioHeader(8000, 0.5), tier))


@pytest.mark.parametrize("name", FILES)
@pytest.mark.parametrize(("encoding", "newline"), [("utf-8", "\n"), ("utf-8-sig", "\r\n"), ("utf-16", "\r")])
def test_every_format_gives_the_same_segments(tmp_path, name, encoding, newline):
    assert read(tmp_path / name, FILES[name], encoding, newline) == SEGMENTS


@pytest.mark.parametrize(("phone", "encoding"), [("é", "utf-8"), ("e\u0301", "utf-8")])
def test_an_accented_phone_has_one_spelling(tmp_path, phone, encoding):
    assert read(tmp_path / "a.lab", f"#\n0.5 125 {phone}\n", encoding) == ((0, 0.5, "é"),)


def test_a_hyphen_alone_is_no_context(tmp_path):
    phones = ["ax", "ax-h", "t-s", "+NOISE+", "a+"]
    text = "".join(f"{place / 10} {(place + 1) / 10} {phone}\n" for place, phone in enumerate(phones))
    assert [phone for _, _, phone in read(tmp_path / "a.lab", text)] == phones


@pytest.mark.parametrize(
    "labels", [("s2 -7.5 a -9 EYE", "s3 -1", "s2 -3 a-i"), ("a[2]", "a[3]", "i[2]"), ("a_s2", "a_s3", "i_s2")]
)
def test_states_are_reduced_to_their_phones(tmp_path, labels):
    text = "0 0.1 {}\n0.1 0.3 {}\n0.3 0.5 {}".format(*labels)
    assert [phone for _, _, phone in read(tmp_path / "a.lab", text)] == ["a", "a", "i"]


@pytest.mark.parametrize("names", [("anna - phones", "ben - phones"), ("phones", "interviewer"), ("anna", "ben")])
def test_the_speech_of_another_speaker_is_not_silence(tmp_path, names):
    own = [(0, 0.1, "a"), (0.1, 0.5, "")]
    other = [(0, 0.2, ""), (0.2, 0.3, "how are"), (0.3, 0.4, "you"), (0.4, 0.5, "sil")]
    text = grid(**{names[0]: own, names[1]: other}, sentence=[(0, 0.5, "a ia")])
    assert read(tmp_path / "a.TextGrid", text, tier=names[0]) == ((0, 0.1, "a"), (0.1, 0.2, "sil"), (0.4, 0.5, "sil"))


def test_a_textgrid_may_leave_the_start_of_its_recording_unlabeled(tmp_path):
    assert read(tmp_path / "a.TextGrid", grid(phones=[(0.09, 0.5, "a")])) == ((0.09, 0.5, "a"),)


def test_a_label_between_tabs_may_contain_a_space(tmp_path):
    text = "0\t0.1\tt s\tWORD\n0.1\t0.3\tt -7.5\n0.3 0.4 s WORD\n0.4\t0.5\ta 2"
    assert [phone for _, _, phone in read(tmp_path / "a.lab", text)] == ["t s", "t", "s", "a 2"]


def test_a_tier_is_chosen_by_name_or_pattern(tmp_path):
    text = textgrid(["words", "anna - phones", "Ben - phones"])
    assert read(tmp_path / "a.TextGrid", text, tier="words") == ((0, 0.5, "ai"),)
    assert read(tmp_path / "a.TextGrid", text, tier="ben*") == SEGMENTS[1:]
    with pytest.raises(ValueError, match="--data.tier 'x' must match exactly one .* 'anna - phones'"):
        read(tmp_path / "a.TextGrid", text, tier="x")


@pytest.mark.parametrize(
    ("name", "text", "message"),
    [
        ("a.lab", "", " contains no labels"),
        ("a.lab", "she had your suit", " has no times, so it seems to be a transcript"),
        ("a.lab", "0 0.2 a\n0.5 i", ", line 2: expected START END PHONE, but got '0.5 i'"),
        ("a.lab", "0.1 sil\n0.5 a", ", line 1: expected START END PHONE, but got '0.1 sil'"),
        ("a.lab", "sil 0 0.1\na 0.1 0.5", ", line 1: expected START END PHONE, but got 'sil 0 0.1'"),
        ("a.lab", "10 dollars", " has no times"),
        ("a.lab", "0.2 125 a\n0.5 125 i", " seems to have Festival's columns END COLOR PHONE. Add a line"),
        ("a.lab", "#\n" + FILES["seconds.lab"], ", line 1: '#' ends the header of Festival's format, but the labels"),
        ("a.lab", "signal a\n#\n" + FILES["htk.lab"], ", line 2: '#' ends the header"),
        ("a.TextGrid", grid(anna=[(0, 0.1, ""), (0.1, 0.5, "no")]), ": the only tier, 'anna', holds a transcript"),
        ("a.TextGrid", grid(anna=[(0, 0.2, "the"), (0.2, 0.5, "cat")]), ": the only tier, 'anna', holds a transcript"),
        ("a.TextGrid", grid(phones=[(0.09, 0.59, "a")]), " starts at 0.09 s and ends at 0.59 s, but its recording"),
        ("a.TextGrid", grid(phones=[(7, 7.5, "a")]), " starts at 7 s"),
        ("a.lab", "0 0.2 s2\n0.2 0.5 s3", ", line 1: 's2' is an HMM state"),
        ("a.lab", "0 500 a", " ends at 5e-05 s, but its recording lasts 0.5 s. Check the time unit"),
        ("a.lab", "#\n0.2 125 a\n\n0,5 125 i", ", line 4: expected END COLOR PHONE"),
        ("a.lab", "#\nnan 125 a", ", line 2: expected END COLOR PHONE"),
        ("a.lab", "#\n0.4 125 a\n0.3 125 i", ", line 3: 'i' ends at 0.3 s, before its start at 0.4 s"),
        ("a.phn", "0 2400 a\n1600 4000 i", ", line 2: 'i' starts at 0.2 s, but must not start before 0.3 s"),
        ("a.phn", "0 8000 a", " ends at 1 s, but its recording lasts 0.5 s. If the audio was resampled"),
        ("a.lab", "0 4000 a", " ends at 0.0004 s, but its recording lasts 0.5 s"),
        ("a.lab", "\0\1\2\3\4\5", " is not UTF-8 text"),
        ("a.TextGrid", "hello", " is not a valid TextGrid"),
        ("a.TextGrid", textgrid(["words"]), ": the only tier, 'words', holds a transcript"),
        ("a.TextGrid", textgrid(["anna"]).replace('"a"', '"a b"').replace('"i"', '"我们今天走路回家"'), ": the only"),
        ("a.TextGrid", "ooBinaryFile\x08TextGrid\0\0", " is a binary TextGrid"),
        ("a.TextGrid", textgrid()[:-11], " ends where text in quotation marks should follow"),
        ("a.TextGrid", textgrid(["a - phones", "b - phones"]), " needs exactly one interval tier named 'phones'"),
        (
            "a.TextGrid",
            textgrid(short=True).replace("0.3", "0,3"),
            ", line 25: expected a time such as 0.25, but got '0,3'",
        ),
    ],
)
def test_a_mistake_is_named_in_one_line(tmp_path, name, text, message):
    with pytest.raises(ValueError) as caught:
        read(tmp_path / name, text)
    assert str(caught.value).startswith(f"{tmp_path / name}{message}")
    assert "\n" not in str(caught.value)
