"""Small recordings with label files, in which each phone is a pure tone."""

from __future__ import annotations

import numpy as np
import pytest

PITCHES = {"a": 500, "i": 3000, "sil": 0}
SEGMENTS = ((0.0, 0.1, "sil"), (0.1, 0.3, "a"), (0.3, 0.5, "i"))
FRAME_LABELS = [2] * 9 + [0] * 20 + [1] * 19
"""The classes of the 48 frames, whose centers are at 12.5 ms, 22.5 ms and so on."""


def skip_without_libraries():
    for name in ("soundfile", "soxr", "kaldi_native_fbank"):
        pytest.importorskip(name)


def sound(rate=16_000, seed=0):
    times = np.arange(rate // 2) / rate
    samples = np.random.default_rng(seed).normal(0, 0.001, len(times))
    for start, end, phone in SEGMENTS:
        samples += 0.3 * np.sin(2 * np.pi * PITCHES[phone] * times) * (start <= times) * (times < end)
    return samples


def write_audio(path, rate=16_000, seed=0, samples=None, **options):
    soundfile = pytest.importorskip("soundfile")
    path.parent.mkdir(parents=True, exist_ok=True)
    soundfile.write(path, sound(rate, seed) if samples is None else samples, rate, **options)


def write_text(path, text):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text, encoding="utf-8")


def festival(segments=SEGMENTS):
    return "separator ;\nnfields 1\n#\n" + "".join(f"{end:.5f} 125 {phone}\n" for _, end, phone in segments)


def columns(units, segments=SEGMENTS):
    return "".join(f"{round(start * units)} {round(end * units)} {phone}\n" for start, end, phone in segments)


def textgrid(tiers=("words", "phones"), short=False):
    """Return a TextGrid whose last tier has the phones, with an empty interval for silence."""
    lines = ["xmin = 0", "xmax = 0.5", "tiers? <exists>", f"size = {len(tiers)}", "item []:"]
    for number, name in enumerate(tiers, start=1):
        segments = SEGMENTS if number == len(tiers) else [(0, 0.5, "ai")]
        lines += [f"item [{number}]:", 'class = "IntervalTier"', f'name = "{name}"', "xmin = 0", "xmax = 0.5"]
        lines.append(f"intervals: size = {len(segments)}")
        for index, (start, end, phone) in enumerate(segments, start=1):
            text = phone.replace("sil", "")
            lines += [f"intervals [{index}]:", f"xmin = {start}", f"xmax = {end}", f'text = "{text}"']
    if short:
        lines = [line.split(" = ")[-1].removeprefix("tiers? ") for line in lines if not line.endswith(":")]
    return "\n".join(['File type = "ooTextFile"', 'Object class = "TextGrid"', "", *lines])


def write_corpus(folder, names):
    """Write NAME.wav and NAME.lab for each name, with different noise in each recording."""
    for seed, name in enumerate(names):
        write_audio(folder / f"{name}.wav", seed=seed)
        write_text(folder / f"{name}.lab", festival())
    return folder
