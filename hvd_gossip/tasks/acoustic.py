"""The phone or its state in each frame of speech: synthetic speech, Kaldi's files, or recordings with labels."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence

import numpy as np
import torch

from hvd_gossip.tasks.base import Task
from hvd_gossip.tasks.folder import find_folder
from hvd_gossip.tasks.hmm import phone_model
from hvd_gossip.tasks.kaldi import has_kaldi_files, kaldi_speech
from hvd_gossip.tasks.recorded_speech import RECIPE, recorded_speech
from hvd_gossip.tasks.recordings import find_recordings
from hvd_gossip.tasks.speech import WINDOW_LENGTH, cut_windows, speech_task

__all__ = ["acoustic"]

SPEECH = phone_model(phones=5, features=13, distance=0.5, seed=0)
"""The model that draws the bundled speech."""
UTTERANCES, TEST_UTTERANCES = 4400, 400
UTTERANCE_LENGTH = 10 * WINDOW_LENGTH


def acoustic(
    folder: str | None = None, *, labels: str | None = None, tier: str | None = None, test: Sequence[str] = ()
) -> Task:
    """Load speech in windows of 21 frames, whose frames are classified.

    Without a folder, 40,000 + 4,000 windows are drawn from a hidden Markov model with five phones of three states.
    They are the same every time.

    Args:
        folder: a folder of audio files with label files (.lab, .phn or .TextGrid), or a folder in Kaldi's format. The
            latter has `train` and `test`, each with features (feats.scp or feats.ark) and the class of each frame
            (ali.scp or ali.ark). Where both have utt2spk, features are normalized for each speaker.
        labels: the folder with the label files (default: beside the audio files or in a parallel folder).
        tier: the TextGrid tier with the classes (default: the tier of phones).
        test: the folders, speakers or files that form the test set (default: chosen by folder name or by speaker).

    Raises:
        ValueError: a file is missing or damaged, files do not belong together, or a library is not installed.

    Source: Zhang et al., Improving Efficiency in Large-Scale Decentralized Distributed Training (2020),
    arXiv:2002.01119, for the model, the windows, the epochs and the warm-up for Kaldi's files, in our reading. The
    learning rate, the other recipes and the target of the drawn speech are our own.
    """
    if folder is None:
        return drawn_speech()
    path = find_folder("acoustic", folder, "WAV files and their labels, or Kaldi files in train and test")
    if not has_kaldi_files(path) and (recordings := find_recordings(path, labels)):
        return recorded_speech(path, recordings, labels, tier, test)
    if labels or tier:
        raise ValueError(f"--data.labels and --data.tier apply to recordings, but {path} has Kaldi files or no audio.")
    return kaldi_speech(path, test)


def drawn_speech() -> Task:
    """Return the task of speech that is drawn from a hidden Markov model."""
    frames, states = SPEECH.draw(UTTERANCES, UTTERANCE_LENGTH, np.random.Generator(np.random.PCG64(1)))
    train, test = (
        cut_windows(frames[part].reshape(-1, frames.shape[-1]), states[part].flatten())
        for part in (slice(TEST_UTTERANCES, None), slice(TEST_UTTERANCES))
    )
    return speech_task(
        train,
        test,
        "blstm_small",
        "drawn from a hidden Markov model; recipe and target: our own",
        classes=len(SPEECH.initial),
        target=0.88,
        labels=train.labels[:, WINDOW_LENGTH // 2],
        groups=torch.arange(len(train)) // (UTTERANCE_LENGTH // WINDOW_LENGTH),
        recipe=dataclasses.replace(RECIPE, epochs=5),
    )
