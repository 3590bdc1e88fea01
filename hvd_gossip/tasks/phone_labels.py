"""Time-aligned phone labels in the formats of Festival, HTK, TIMIT and Praat."""

from __future__ import annotations

import math
import re
import unicodedata
from collections import Counter
from collections.abc import Collection, Mapping
from contextlib import suppress
from itertools import islice, pairwise, takewhile
from pathlib import Path
from typing import NamedTuple

from hvd_gossip.tasks.filterbank import AudioHeader
from hvd_gossip.tasks.textgrid import PAUSES, Interval, find_phone_tier, read_tiers, speech_of_others
from hvd_gossip.utils.text_files import read_lines

__all__ = ["LABEL_SUFFIXES", "TOLERANCE", "Segment", "check_sample_rates", "is_transcript", "read_segments"]

LABEL_SUFFIXES = (".textgrid", ".phn", ".lab")
"""In order of preference: beside a TextGrid, a .lab file is usually the transcript that the aligner was given."""
HTK_UNITS_PER_SECOND = 10**7
TOLERANCE = 0.1
"""Seconds by which labels and audio may differ in length. Aligners round times to their own frames."""
MAX_OVERLAP = 0.001
"""Seconds by which rounding may make neighboring segments overlap."""
MAX_SHIFT = 0.02
"""Seconds by which an aligner's window may shift a whole TextGrid."""
SILENCE = "sil"
"""The phone of a TextGrid interval without text."""
SAMPLE_RATES = (8000, 11_025, 16_000, 20_000, 22_050, 24_000, 32_000, 44_100, 48_000, 96_000)
UNIT_TOLERANCE = 0.04
"""Less than half the difference between the closest sample rates."""
STATE = re.compile(r"(?P<phone>.*?)(?:(?:^|_)s(?:tate)?_?\d{1,2}|\[\d{1,2}\])")
"""A state of a hidden Markov model, as in `s2`, `a_s2` or `a[2]`."""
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


def read_segments(path: Path, audio: AudioHeader, tier: str | None = None) -> list[Segment]:
    """Read a label file, and check that it fits its recording.

    Args:
        path: a file with one of `LABEL_SUFFIXES`, in upper or lower case.
        audio: the header of the recording.
        tier: the name of the tier to read from a TextGrid (default: the tier of phones).

    Returns:
        The segments in the order of time. There may be gaps between them, as where another speaker talks.

    Raises:
        ValueError: the file is damaged, holds no phones, or does not fit the recording.
    """
    suffix = path.suffix.lower()
    if suffix == ".textgrid":
        return read_textgrid(path, audio, tier)
    if suffix == ".phn":
        segments = parse_columns(path, numbered_lines(path))
        units_per_second = audio.sample_rate
    else:
        segments, units_per_second = parse_lab(path, numbered_lines(path), audio.duration)
    segments = [row._replace(start=row.start / units_per_second, end=row.end / units_per_second) for row in segments]
    check_order(path, segments)
    check_length(path, segments, audio)
    return segments


def is_transcript(path: Path) -> bool:
    """Return whether a .lab file holds words without times, like the files that a forced aligner is given."""
    # A file that cannot be read is reported when its labels are needed.
    with suppress(ValueError):
        if path.suffix.lower() == ".lab" and path.is_file():
            lines = [line for _, line in islice(read_lines(path), 100) if line.strip()]
            return bool(lines) and "#" not in map(str.strip, lines) and not has_times(lines)
    return False


def has_times(lines: Collection[str]) -> bool:
    """Return whether lines hold times, even in columns that no format has. A transcript may contain numbers too."""
    # The first two words are numbers, in any notation.
    if any(re.match(r"\s*[-+.]?\d[\d.,eE+-]*[\s,;]+[-+.]?\d", line) for line in lines):
        return True
    if len(lines) < 2:
        return False
    counts = [sum(map(is_number, line.split())) for line in lines]
    return all(count and len(line.split()) <= 2 * count for count, line in zip(counts, lines, strict=True))


def numbered_lines(path: Path) -> dict[int, str]:
    """Return the lines that are not blank, by their numbers."""
    return {number: unicodedata.normalize("NFC", line.strip()) for number, line in read_lines(path) if line.strip()}


def parse_lab(path: Path, lines: dict[int, str], duration: float) -> tuple[list[Segment], int]:
    """Parse a .lab file of Festival or HTK, and return its segments and the number of time units per second."""
    header_end = next((number for number, line in lines.items() if line == "#"), None)
    if header_end is not None:
        check_festival(path, lines, header_end)
        return parse_festival(path, lines, header_end), 1
    if lines and not has_times(lines.values()):
        raise ValueError(
            f"{path} has no times, so it seems to be a transcript. Run a forced aligner, and pass the folder of its "
            "output with --data.labels."
        )
    # A file that was cut out of a master label file ends with a period.
    if lines and lines[max(lines)] == ".":
        del lines[max(lines)]
    rows = parse_columns(path, lines)
    if len({row.end for row in rows}) == 1 < len({row.start for row in rows}) and rows[0].start > 0:
        raise ValueError(f"{path} seems to have Festival's columns END COLOR PHONE. Add a line '#' before them.")
    segments = without_context(without_states(path, rows, list(lines.values())))
    # Many tools write HTK's columns in seconds. In HTK's own unit, such times would end within the first frame.
    is_in_seconds = all(segment.end <= 10 * duration for segment in segments)
    return segments, 1 if is_in_seconds else HTK_UNITS_PER_SECOND


def check_festival(path: Path, lines: dict[int, str], header_end: int) -> None:
    """Check that a file with Festival's line `#` does not have HTK's columns, whose starts would be read as ends."""
    columns = [line.split()[:2] for line in lines.values()]
    rows = [tuple(map(float, words)) for words in columns if len(words) == 2 and all(map(is_number, words))]
    # Colors do not grow with time, and no label ends at 0.
    ends_grow = len(rows) > 1 and all(old[1] < new[1] and old[1] <= new[0] + MAX_OVERLAP for old, new in pairwise(rows))
    ends_meet = 2 * sum(old[1] == new[0] > 0 for old, new in pairwise(rows)) > len(rows)
    if ends_grow or ends_meet or (len(rows) == 1 and rows[0][0] == 0):
        raise ValueError(
            f"{path}, line {header_end}: '#' ends the header of Festival's format, but the labels have HTK's columns "
            "START END PHONE. Remove this line and any header."
        )


def parse_festival(path: Path, lines: dict[int, str], header_end: int) -> list[Segment]:
    """Parse the lines `END COLOR PHONE` after the header. Each segment starts where the previous one ends."""
    separator = ";"
    segments = []
    start = 0.0
    for number, line in lines.items():
        if number > header_end:
            end, _, fields = parse_line(path, number, line, "END COLOR PHONE")
            phone = fields.partition(separator)[0].strip() or fields
            segments.append(Segment(start, end, phone, f"line {number}"))
            start = end
        elif declared := re.fullmatch(r"separator\s+(\S)", line):
            separator = declared[1]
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
    fields = [field.split() for field in line.split("\t")]
    is_tabbed = len(fields) > 2 and fields[:2] == [words[:1], words[1:2]]
    # Between tabs, a label may contain spaces. A single digit is a tone, but other numbers are scores.
    rest = takewhile(lambda word: len(word) == 1 or not is_number(word), fields[2][1:]) if is_tabbed else ()
    return float(words[0]), float(words[1]), " ".join([words[2], *rest])


def is_number(word: str) -> bool:
    """Return whether a word is a finite number."""
    try:
        return math.isfinite(float(word))
    except ValueError:
        return False


def without_states(path: Path, segments: list[Segment], lines: list[str]) -> list[Segment]:
    """Label each segment of a state alignment with its phone, which HVite writes beside the first state."""
    states = [found for segment in segments if (found := STATE.fullmatch(segment.phone.split()[0]))]
    if len(states) < len(segments):
        return segments
    labeled = []
    phone = None
    for segment, state, line in zip(segments, states, lines, strict=True):
        names = [word for word in line.split()[3:] if not is_number(word)]
        phone = state["phone"] or next(iter(names), phone)
        if phone is None:
            raise ValueError(
                f"{path}, {segment.place}: {segment.phone!r} is an HMM state without its phone. Write the alignment "
                "with HVite -m."
            )
        labeled.append(segment._replace(phone=phone))
    return labeled


def without_context(segments: list[Segment]) -> list[Segment]:
    """Reduce labels such as `k-ae+t`, `ae+t` and `k-ae` to their central phone.

    A context on one side only counts if the neighboring label confirms it, because phones can contain these signs.
    """
    phones = [found[1] if (found := IN_CONTEXT.fullmatch(segment.phone)) else segment.phone for segment in segments]
    # Contexts reach across the short pauses between words.
    places = [place for place, phone in enumerate(phones) if phone != "sp"]
    for place, following in pairwise(places):
        phone, _, right = phones[place].partition("+")
        if phone and right and right in re.split("[-+]", phones[following]):
            phones[place] = phone
        left, _, phone = phones[following].partition("-")
        # TIMIT's phone ax-h can follow its phone ax.
        if phone and left == phones[place] and phones[following] != "ax-h":
            phones[following] = phone
    return [segment._replace(phone=phone) for segment, phone in zip(segments, phones, strict=True)]


def read_textgrid(path: Path, audio: AudioHeader, tier: str | None) -> list[Segment]:
    """Read and check the segments of one tier of a TextGrid."""
    tiers = read_tiers(path)
    chosen = find_phone_tier(path, tiers, tier)
    segments = [
        Segment(start, end, text or SILENCE, f"interval {number}")
        for number, (start, end, text) in enumerate(chosen.intervals, start=1)
    ]
    check_order(path, segments)
    check_shift(path, segments, audio)
    check_length(path, segments, audio)
    others = speech_of_others(tiers, chosen)
    return [part for segment in segments for part in without_speech(segment, others)]


def without_speech(segment: Segment, speech: list[Interval]) -> list[Segment]:
    """Return the parts of a pause in which nobody else speaks, or a phone as it is."""
    if segment.phone not in PAUSES or not speech:
        return [segment]
    parts = []
    start = segment.start
    for other in speech:
        if other.end > start and other.start < segment.end:
            parts.append(segment._replace(start=start, end=other.start))
            start = other.end
    parts.append(segment._replace(start=start))
    return [part for part in parts if part.end > part.start]


def check_shift(path: Path, segments: list[Segment], audio: AudioHeader) -> None:
    """Check that a TextGrid does not keep the times of a longer recording that it was cut from."""
    if not segments or abs(segments[0].start) <= MAX_SHIFT:
        return
    start = segments[0].start
    end = segments[-1].end
    if abs(end - start - audio.duration) < min(abs(end - audio.duration), TOLERANCE):
        raise ValueError(
            f"{path} starts at {start:g} s and ends at {end:g} s, but its recording lasts from 0 to {audio.duration:g} "
            "s. Shift its times so that it starts at 0."
        )


def check_order(path: Path, segments: list[Segment]) -> None:
    """Check that time only moves forward."""
    previous_end = -math.inf
    for start, end, phone, place in segments:
        if end < start:
            raise ValueError(f"{path}, {place}: {phone!r} ends at {end:g} s, before its start at {start:g} s.")
        if start < previous_end - MAX_OVERLAP:
            raise ValueError(
                f"{path}, {place}: {phone!r} starts at {start:g} s, but must not start before {previous_end:g} s."
            )
        previous_end = end


def check_length(path: Path, segments: list[Segment], audio: AudioHeader) -> None:
    """Check that the labels end in the second half of the recording. A wrong file or time unit rarely does."""
    if not segments:
        raise ValueError(f"{path} contains no labels. Add them, or remove the file.")
    end = segments[-1].end
    if audio.duration / 2 <= end <= audio.duration + TOLERANCE:
        return
    rate = fitting_rate(end * audio.sample_rate, audio.duration)
    if path.suffix.lower() == ".phn" and rate:
        advice = f"If the audio was resampled, restore its sample rate of {rate:,} Hz or rescale the labels."
    else:
        advice = "Check the time unit, and that the files belong together and are complete."
    raise ValueError(f"{path} ends at {end:g} s, but its recording lasts {audio.duration:g} s. {advice}")


def fitting_rate(end: float, duration: float) -> int | None:
    """Return the usual sample rate at which labels that count samples end where their recording does, if any."""
    return next((rate for rate in SAMPLE_RATES if math.isclose(end / rate, duration, rel_tol=UNIT_TOLERANCE)), None)


def check_sample_rates(ends: Mapping[Path, tuple[float, AudioHeader]]) -> None:
    """Check that .phn files count samples at the rate of their audio, which no longer holds after resampling.

    A single file may end early by chance, so most of the files with one sample rate must suggest the same other rate.

    Args:
        ends: for each .phn file, the end of its last label in seconds and the header of its recording.
    """
    rates = {
        path: (audio.sample_rate, fitting_rate(end * audio.sample_rate, audio.duration))
        for path, (end, audio) in ends.items()
    }
    totals = Counter(actual for actual, _ in rates.values())
    pairs = Counter(rates.values())
    for path, (actual, fitting) in rates.items():
        is_other = fitting and not math.isclose(fitting, actual, rel_tol=UNIT_TOLERANCE)
        if is_other and pairs[actual, fitting] > 0.75 * totals[actual]:
            raise ValueError(
                f"{path} seems to count samples at {fitting:,} Hz, but its recording has a sample rate of {actual:,} "
                "Hz. Use the original audio, or rescale the labels."
            )
