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
    "single.textgrid": textgrid(["MAU"]),
}


def read(path, text, encoding="utf-8", newline="\n"):
    if path.suffix.lower() == ".textgrid":
        pytest.importorskip("praatio")
    path.write_text(text, encoding=encoding, newline=newline)
    return tuple(segment[:3] for segment in read_segments(path, AudioHeader(8000, 0.5)))


@pytest.mark.parametrize("name", FILES)
@pytest.mark.parametrize(("encoding", "newline"), [("utf-8", "\n"), ("utf-8-sig", "\r\n"), ("utf-16", "\r")])
def test_every_format_gives_the_same_segments(tmp_path, name, encoding, newline):
    assert read(tmp_path / name, FILES[name], encoding, newline) == SEGMENTS


@pytest.mark.parametrize(("phone", "encoding"), [("é", "utf-8"), ("e\u0301", "utf-8"), ("é", "cp1252")])
def test_an_accented_phone_has_one_spelling(tmp_path, phone, encoding):
    assert read(tmp_path / "a.lab", f"#\n0.5 125 {phone}\n", encoding) == ((0, 0.5, "é"),)


def test_a_hyphen_alone_is_no_context(tmp_path):
    assert read(tmp_path / "a.lab", "0 5000000 ax-h") == ((0, 0.5, "ax-h"),)


@pytest.mark.parametrize(
    ("name", "text", "message"),
    [
        ("a.lab", "", " contains no labels"),
        ("a.lab", "she had your suit", ", line 1: expected START END PHONE, but got 'she had your suit'"),
        ("a.lab", "#\n0.2 125 a\n\n0,5 125 i", ", line 4: expected END COLOR PHONE"),
        ("a.lab", "#\nnan 125 a", ", line 2: expected END COLOR PHONE"),
        ("a.lab", "#\n0.4 125 a\n0.3 125 i", ", line 3: 'i' ends at 0.3 s, before its start at 0.4 s"),
        ("a.phn", "0 2400 a\n1600 4000 i", ", line 2: 'i' starts at 0.2 s, but must not start before 0.3 s"),
        ("a.phn", "0 8000 a", " ends at 1 s, but its recording lasts 0.5 s"),
        ("a.lab", "0 4000 a", " ends at 0.0004 s, but its recording lasts 0.5 s"),
        ("a.lab", "\0\1\2\3\4\5", ", line 1 is binary data"),
        ("a.TextGrid", "hello", " is not a valid TextGrid"),
        ("a.TextGrid", textgrid(["words"]), " needs exactly one interval tier named 'phones'"),
        ("a.TextGrid", textgrid(["a - phones", "b - phones"]), " needs exactly one interval tier named 'phones'"),
        ("a.TextGrid", textgrid(short=True).replace("0.3", "0,3"), ", interval 2: expected two times"),
    ],
)
def test_a_mistake_is_named_in_one_line(tmp_path, name, text, message):
    with pytest.raises(ValueError) as caught:
        read(tmp_path / name, text)
    assert str(caught.value).startswith(f"{tmp_path / name}{message}")
    assert "\n" not in str(caught.value)
