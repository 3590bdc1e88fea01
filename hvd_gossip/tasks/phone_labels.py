"""Time-aligned phone labels in the formats of Festival, HTK, TIMIT and Praat."""

from __future__ import annotations

import math
import re
import unicodedata
from pathlib import Path
from typing import Any, NamedTuple

from hvd_gossip.tasks.filterbank import AudioHeader
from hvd_gossip.tasks.libraries import require
from hvd_gossip.tasks.text_encodings import examine

__all__ = ["LABEL_SUFFIXES", "TOLERANCE", "Segment", "read_segments"]

LABEL_SUFFIXES = (".textgrid", ".phn", ".lab")
"""In order of preference: beside a TextGrid, a .lab file is usually the transcript that the aligner was given."""
HTK_UNITS_PER_SECOND = 10**7
TOLERANCE = 0.1
"""Seconds by which labels and audio may differ in length. Aligners round times to their own frames."""
MAX_OVERLAP = 0.001
"""Seconds by which rounding may make neighboring segments overlap."""
SILENCE = "sil"
"""The phone of a TextGrid interval without text."""
PHONE_TIER = re.compile(r"(.* - )?phon(e|eme)?s?", re.IGNORECASE)
"""The Montreal Forced Aligner may put the speaker in front, as in "anna - phones"."""
IN_CONTEXT = re.compile(r"[^-+]+-([^-+]+)\+.+")
"""A phone with its neighbors, as in the triphones of HTK and the full-context labels of HTS."""


class Segment(NamedTuple):
    """A phone with its start and end, in seconds.

    Attributes:
        place: the line or interval of the label file, for error messages.
    """

    start: float
    end: float
    phone: str
    place: str


def read_segments(path: Path, audio: AudioHeader) -> list[Segment]:
    """Read a label file, and check that it fits its recording.

    Args:
        path: a file with one of `LABEL_SUFFIXES`, in upper or lower case.
        audio: the header of the recording.

    Returns:
        At least one segment, in the order of time. There may be gaps between segments.

    Raises:
        ValueError: the file is damaged or does not fit the recording, or a TextGrid needs praatio.
    """
    text = unicodedata.normalize("NFC", "".join(examine(path).pieces()))
    suffix = path.suffix.lower()
    if suffix == ".textgrid":
        segments = parse_textgrid(path, text)
    elif suffix == ".phn":
        segments = in_seconds(parse_columns(path, numbered_lines(text)), audio.sample_rate)
    else:
        segments = parse_lab(path, numbered_lines(text), audio.duration)
    check_order(path, segments)
    check_length(path, segments, audio.duration)
    return segments


def numbered_lines(text: str) -> dict[int, str]:
    """Return the lines that are not blank, by their numbers."""
    return {number: line.strip() for number, line in enumerate(text.split("\n"), start=1) if line.strip()}


def parse_lab(path: Path, lines: dict[int, str], duration: float) -> list[Segment]:
    """Parse a .lab file of Festival, whose header ends with a line `#`, or else of HTK."""
    header_end = next((number for number, line in lines.items() if line == "#"), None)
    if header_end is not None:
        return parse_festival(path, {number: line for number, line in lines.items() if number > header_end})
    segments = [without_context(segment) for segment in parse_columns(path, lines)]
    # Many tools write HTK's columns in seconds. In HTK's own unit, such times would end within the first frame.
    if all(segment.end <= 10 * duration for segment in segments):
        return segments
    return in_seconds(segments, HTK_UNITS_PER_SECOND)


def parse_festival(path: Path, lines: dict[int, str]) -> list[Segment]:
    """Parse lines `END COLOR PHONE`. Each segment starts where the previous one ends."""
    segments = []
    start = 0.0
    for number, line in lines.items():
        end, _, phone = parse_line(path, number, line, "END COLOR PHONE")
        segments.append(Segment(start, end, phone, f"line {number}"))
        start = end
    return segments


def parse_columns(path: Path, lines: dict[int, str]) -> list[Segment]:
    """Parse lines `START END PHONE`, and keep the time unit of the file."""
    segments = []
    for number, line in lines.items():
        start, end, phone = parse_line(path, number, line, "START END PHONE")
        segments.append(Segment(start, end, phone, f"line {number}"))
    return segments


def parse_line(path: Path, number: int, line: str, form: str) -> tuple[float, float, str]:
    """Return the two numbers and the phone of a line. Further columns hold scores and words, which are not needed."""
    words = line.split()
    if len(words) < 3 or not all(map(is_number, words[:2])):
        raise ValueError(f"{path}, line {number}: expected {form}, but got {line[:80]!r}.")
    return float(words[0]), float(words[1]), words[2]


def is_number(word: str) -> bool:
    """Return whether a word is a finite number."""
    try:
        return math.isfinite(float(word))
    except ValueError:
        return False


def without_context(segment: Segment) -> Segment:
    """Reduce a label such as `k-ae+t` to its central phone."""
    found = IN_CONTEXT.fullmatch(segment.phone)
    return segment._replace(phone=found[1]) if found else segment


def in_seconds(segments: list[Segment], units_per_second: int) -> list[Segment]:
    """Convert the times of segments to seconds."""
    return [
        segment._replace(start=segment.start / units_per_second, end=segment.end / units_per_second)
        for segment in segments
    ]


def parse_textgrid(path: Path, text: str) -> list[Segment]:
    """Parse the phone tier of a TextGrid in Praat's long or short text format."""
    parser = require("praatio.utilities.textgrid_io", "Reading TextGrid files")
    try:
        # praatio drops the last interval of the short format unless a line break follows it.
        tiers = parser.parseTextgridStr(text.lstrip() + "\n", includeEmptyIntervals=True)["tiers"]
    except Exception as error:  # praatio reports damage with whatever error its parser meets
        raise ValueError(f"{path} is not a valid TextGrid. Save it from Praat as a text file.") from error
    tier = find_phone_tier(path, tiers)
    segments = []
    for number, (start, end, phone) in enumerate(tier["entries"], start=1):
        if not (is_number(start) and is_number(end)):
            raise ValueError(f"{path}, interval {number}: expected two times, but got {start!r} and {end!r}.")
        segments.append(Segment(float(start), float(end), phone or SILENCE, f"interval {number}"))
    return segments


def find_phone_tier(path: Path, tiers: list[dict[str, Any]]) -> dict[str, Any]:
    """Return the interval tier that is named after phones, or else the only one, unless it holds words."""
    interval_tiers = [tier for tier in tiers if tier["class"] == "IntervalTier"]
    named = [tier for tier in interval_tiers if PHONE_TIER.fullmatch(tier["name"].strip())]
    if len(named) == 1:
        return named[0]
    names = [tier["name"] for tier in interval_tiers]
    if len(names) == 1 and "word" not in names[0].lower():
        return interval_tiers[0]
    raise ValueError(f"{path} needs exactly one interval tier named 'phones', but its interval tiers are {names}.")


def check_order(path: Path, segments: list[Segment]) -> None:
    """Check that time only moves forward."""
    previous_end = 0.0
    for start, end, phone, place in segments:
        if end < start:
            raise ValueError(f"{path}, {place}: {phone!r} ends at {end:g} s, before its start at {start:g} s.")
        if start < previous_end - MAX_OVERLAP:
            raise ValueError(
                f"{path}, {place}: {phone!r} starts at {start:g} s, but must not start before {previous_end:g} s."
            )
        previous_end = end


def check_length(path: Path, segments: list[Segment], duration: float) -> None:
    """Check that the labels end in the second half of the recording. A wrong file or time unit rarely does."""
    if not segments:
        raise ValueError(f"{path} contains no labels. Add them, or remove the file and its recording.")
    end = segments[-1].end
    if not duration / 2 <= end <= duration + TOLERANCE:
        raise ValueError(
            f"{path} ends at {end:g} s, but its recording lasts {duration:g} s. Check that the files belong together "
            "and are complete."
        )
