"""Log-mel filterbank features of audio files."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from hvd_gossip.tasks.libraries import require

__all__ = ["FRAME_SHIFT", "MEL_BINS", "AudioHeader", "frame_centers", "read_features", "read_header"]

SAMPLE_RATE = 16_000
"""All audio is resampled to this rate, so that a feature covers the same frequencies in every file."""
FRAME_LENGTH = 0.025
FRAME_SHIFT = 0.01
MEL_BINS = 40
FULL_SCALE = 2**15
"""Kaldi computes its features from samples in the range of 16-bit integers."""
UNKNOWN_LENGTH = 2**62
"""libsndfile reports at least so many samples if the header does not give their number."""


class AudioHeader(NamedTuple):
    """The sample rate of an audio file in hertz, and its duration in seconds."""

    sample_rate: int
    duration: float


def read_header(path: Path) -> AudioHeader:
    """Return the sample rate and the duration of an audio file.

    Raises:
        ValueError: the file cannot be read, or soundfile is not installed.
    """
    with open_audio(path) as audio:
        if audio.frames >= UNKNOWN_LENGTH:
            raise ValueError(
                f"{path} has no length in its header, as happens when an encoder writes to a pipe. Encode it again, "
                "directly to a file."
            )
        return AudioHeader(audio.samplerate, audio.frames / audio.samplerate)


def read_features(path: Path) -> np.ndarray:
    """Return the features of an audio file, as float32 of shape [frames, 40]. Channels are averaged.

    Raises:
        ValueError: the file cannot be read or is shorter than a frame, or a library is not installed.
    """
    with open_audio(path) as audio:
        samples = audio.read(dtype="float32", always_2d=True).mean(axis=1)
        sample_rate = audio.samplerate
    if not np.isfinite(samples).all():
        raise ValueError(f"{path} contains samples that are not finite. Replace or remove the file.")
    if sample_rate != SAMPLE_RATE:
        soxr = require("soxr", f"Resampling {path}")
        samples = soxr.resample(samples, sample_rate, SAMPLE_RATE)
    if len(samples) < FRAME_LENGTH * SAMPLE_RATE:
        raise ValueError(f"{path} is shorter than one frame of {1000 * FRAME_LENGTH:g} ms. Remove the file.")
    return log_mel(samples)


def frame_centers(frames: int) -> np.ndarray:
    """Return the time of the center of each frame, in seconds.

    Example:
        >>> frame_centers(3).tolist()
        [0.0125, 0.0225, 0.0325]
    """
    # Without rounding, a boundary that lies exactly on a center would fall on either side of it.
    return np.round(FRAME_LENGTH / 2 + FRAME_SHIFT * np.arange(frames), 6)


@contextmanager
def open_audio(path: Path) -> Iterator[Any]:
    """Open a `soundfile.SoundFile`, and turn its errors into one line that names the file."""
    soundfile = require("soundfile", "Reading audio files")
    try:
        # libsndfile reports every reason why a file cannot be opened as "System error".
        with path.open("rb") as file, soundfile.SoundFile(file) as audio:
            yield audio
    except OSError as error:
        raise ValueError(f"{path} cannot be read: {error.strerror}") from error
    except soundfile.LibsndfileError as error:
        reason = error.error_string.rstrip(".")
        raise ValueError(f"{path} cannot be read as audio ({reason}). Convert it to PCM WAV.") from error


def log_mel(samples: np.ndarray) -> np.ndarray:
    """Return the features of mono audio at 16 kHz with samples between -1 and 1."""
    library = require("kaldi_native_fbank", "Computing speech features")
    options = library.FbankOptions()
    options.frame_opts.samp_freq = SAMPLE_RATE
    options.frame_opts.frame_length_ms = 1000 * FRAME_LENGTH
    options.frame_opts.frame_shift_ms = 1000 * FRAME_SHIFT
    # Dither is random, and all ranks and runs must see the same features.
    options.frame_opts.dither = 0.0
    options.mel_opts.num_bins = MEL_BINS
    fbank = library.OnlineFbank(options)
    # A list takes eight times the memory of the samples, and a recording can last hours.
    for start in range(0, len(samples), SAMPLE_RATE):
        fbank.accept_waveform(SAMPLE_RATE, (FULL_SCALE * samples[start : start + SAMPLE_RATE]).tolist())
    fbank.input_finished()
    return np.array([fbank.get_frame(index) for index in range(fbank.num_frames_ready)], np.float32)
