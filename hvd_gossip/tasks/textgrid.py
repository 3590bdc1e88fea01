"""Praat's TextGrid files, in the long, short and chronological text formats.

Praat reads such a file as a sequence of numbers, quoted strings and flags, and skips all other words. This module does
the same. praatio expects one layout of lines instead: it rejects times with an exponent, and drops minus signs.
"""

from __future__ import annotations

import fnmatch
import re
import unicodedata
from bisect import bisect
from collections import deque
from pathlib import Path
from typing import NamedTuple

from hvd_gossip.utils.text_files import open_bytes, read_pieces

__all__ = ["PAUSES", "Interval", "Tier", "find_phone_tier", "read_tiers", "speech_of_others"]

WORD = re.compile(r'(?P<value>"[^"]*(?:""[^"]*)*"(?![^\s!])|\.?[-+\d<"][^\s!]*)|!.*|[^\s=]*=|\S+')
"""A value, a comment, or a word such as `xmin` that only explains the next value."""
CHRONOLOGICAL = "Praat chronological TextGrid text file"
PHONE_TIERS = (
    re.compile(r"(.* - )?phon(e|eme)?s?", re.IGNORECASE),
    re.compile(r"(.*[\W_])?(phon(e|eme?|etic|ème|o)?s?|phn|segments?)([\W\d_].*)?|MAU", re.IGNORECASE),
)
"""In order of preference. The Montreal Forced Aligner writes "phones" or "anna - phones", and MAUS writes "MAU"."""
TEXT_TIER = re.compile(r"word|sentence|utterance|syllable|ortho|^ORT\b", re.IGNORECASE)
MAX_PHONE_LENGTH = 6
"""Longer labels are usually words or sentences."""
MAX_PHONE_SECONDS = 0.3
PAUSES = frozenset(("", "sil", "SIL", "<sil>", "silence", "silent", "sp", "pau", "pause", "h#", "<p:>"))


class Interval(NamedTuple):
    """A labeled interval, with times in seconds."""

    start: float
    end: float
    text: str


class Tier(NamedTuple):
    """A tier of a TextGrid. The points of a point tier are not kept."""

    name: str
    has_intervals: bool
    intervals: list[Interval]


class Values:
    """The values of a TextGrid file, to be taken one after the other."""

    def __init__(self, path: Path, text: str) -> None:
        self._path = path
        self.left = deque(word for word in WORD.finditer(text) if word["value"])

    def take(self, expected: str, pattern: str) -> str:
        """Return the next value, which must match a pattern."""
        if not self.left:
            raise ValueError(f"{self._path} ends where {expected} should follow. Restore the complete file.")
        value = self.left.popleft()
        if not re.fullmatch(pattern, value[0], re.DOTALL):
            line = 1 + value.string.count("\n", 0, value.start())
            raise ValueError(f"{self._path}, line {line}: expected {expected}, but got {value[0][:80]!r}.")
        return value[0]

    def string(self) -> str:
        """Return the next string, in which two quotation marks stand for one."""
        return self.take("text in quotation marks", '".*"')[1:-1].replace('""', '"').strip()

    def count(self) -> int:
        """Return the next whole number."""
        return int(self.take("a whole number", r"\+?\d{1,9}"))

    def time(self) -> float:
        """Return the next time."""
        return float(self.take("a time such as 0.25", r"[-+]?(\d{1,20}(\.\d*)?|\.\d+)([eE][-+]?0?\d\d?)?"))

    def skip_time_range(self) -> None:
        """Skip the start and the end of a TextGrid or a tier."""
        self.time()
        self.time()


def read_tiers(path: Path) -> list[Tier]:
    """Return the interval tiers of a TextGrid.

    Raises:
        ValueError: the file is damaged, binary or not a TextGrid.
    """
    with open_bytes(path) as file:
        if file.read(12) == b"ooBinaryFile":
            raise ValueError(f"{path} is a binary TextGrid. Save it from Praat as a text file.")
    text = unicodedata.normalize("NFC", "".join(read_pieces(path)))
    values = Values(path, text)
    if CHRONOLOGICAL in text[:100]:
        tiers = parse_chronological(values)
    elif "ooTextFile" in text[:100] and '"TextGrid' in text[:200]:
        tiers = parse_by_tier(values)
    else:
        raise ValueError(f"{path} is not a valid TextGrid. Save it from Praat as a text file.")
    return [tier for tier in tiers if tier.has_intervals]


def parse_by_tier(values: Values) -> list[Tier]:
    """Parse the long or the short format, which list one tier after the other."""
    values.string()
    values.string()
    values.skip_time_range()
    values.take("<exists>", "<exists>")
    tiers = []
    for _ in range(values.count()):
        tier = parse_tier_header(values)
        for _ in range(values.count()):
            parse_entry(values, tier)
        tiers.append(tier)
    return tiers


def parse_chronological(values: Values) -> list[Tier]:
    """Parse the format that lists the entries of all tiers in the order of time."""
    values.string()
    values.skip_time_range()
    tiers = [parse_tier_header(values) for _ in range(values.count())]
    numbers = "|".join(str(number + 1) for number in range(len(tiers)))
    while values.left:
        parse_entry(values, tiers[int(values.take("the number of a tier", numbers)) - 1])
    return tiers


def parse_tier_header(values: Values) -> Tier:
    """Parse the class, the name and the time range of a tier."""
    kind = values.take("the class of a tier", '"(IntervalTier|TextTier)"')
    name = values.string()
    values.skip_time_range()
    return Tier(name, kind == '"IntervalTier"', [])


def parse_entry(values: Values, tier: Tier) -> None:
    """Parse an interval and add it to its tier, or skip a point."""
    start = values.time()
    end = values.time() if tier.has_intervals else start
    text = values.string()
    if tier.has_intervals:
        tier.intervals.append(Interval(start, end, text))


def find_phone_tier(path: Path, tiers: list[Tier], name: str | None) -> Tier:
    """Return the tier with the given name. Without a name, return the tier of phones, or else the only tier.

    Raises:
        ValueError: no tier or several tiers fit, or the only tier holds a transcript.
    """
    names = [tier.name for tier in tiers]
    if name is not None:
        name = unicodedata.normalize("NFC", name)
        found = [tier for tier in tiers if tier.name == name]
        found = found or [tier for tier in tiers if fnmatch.fnmatchcase(tier.name.lower(), name.lower())]
        if len(found) != 1:
            raise ValueError(f"--data.tier {name!r} must match exactly one interval tier of {path}, which has {names}.")
        return found[0]
    for pattern in PHONE_TIERS:
        found = [tier for tier in tiers if pattern.fullmatch(tier.name)]
        # A name other than "phones" is only a hint: segments can also be sentences.
        if len(found) == 1 and (pattern is PHONE_TIERS[0] or not is_transcript(found[0])):
            return found[0]
    if len(tiers) != 1:
        raise ValueError(
            f"{path} needs exactly one interval tier named 'phones', but has {names}. Choose one with --data.tier."
        )
    if is_transcript(tiers[0]):
        raise ValueError(
            f"{path}: the only tier, {names[0]!r}, holds a transcript instead of phones. Run a forced aligner and pass "
            "its output with --data.labels, or use this tier anyway with --data.tier."
        )
    return tiers[0]


def is_transcript(tier: Tier) -> bool:
    """Return whether a tier holds words or sentences, judging by its name and by most of its labels."""
    spoken = [interval for interval in tier.intervals if interval.text not in PAUSES]
    return bool(TEXT_TIER.search(tier.name)) or 2 * sum(map(is_like_a_word, spoken)) > len(spoken)


def is_like_a_word(interval: Interval) -> bool:
    """Return whether a label is longer than most phones, in letters or in time, or has a Chinese character."""
    start, end, text = interval
    if len(text) > MAX_PHONE_LENGTH or end - start > MAX_PHONE_SECONDS:
        return True
    return re.search(r" |[^\W\d_]{3}|[\u4e00-\u9fff]", text) is not None


def speech_of_others(tiers: list[Tier], chosen: Tier) -> list[Interval]:
    """Return the intervals in which the speakers of other tiers talk, in the order of time."""
    others = [tier for tier in tiers if tier is not chosen and is_other_speaker(tier, chosen)]
    return sorted(turn for tier in others for turn in find_turns(tier))


def find_turns(tier: Tier) -> list[Interval]:
    """Return the stretches of a tier between its pauses."""
    turns: list[Interval] = []
    for interval in sorted(tier.intervals):
        if interval.text in PAUSES:
            continue
        if turns and turns[-1].end >= interval.start:
            turns[-1] = turns[-1]._replace(end=interval.end)
        else:
            turns.append(interval)
    return turns


def is_other_speaker(tier: Tier, chosen: Tier) -> bool:
    """Return whether a tier names another speaker, as "ben - words" does, or is silent during most chosen phones."""
    speakers = {name.rpartition(" - ")[0] for name in (tier.name, chosen.name)}
    if "" not in speakers:
        return len(speakers) > 1
    edges = [time for turn in find_turns(tier) for time in (turn.start, turn.end)]
    centers = [(start + end) / 2 for start, end, text in chosen.intervals if text not in PAUSES]
    # A time lies within a turn if an odd number of edges come before it.
    covered = sum(bisect(edges, center) % 2 for center in centers)
    return 2 * covered <= len(centers)
