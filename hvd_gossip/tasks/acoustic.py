"""The phone or its state in each frame of speech: synthetic speech, Kaldi's files, or recordings with labels."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import torch
from torch import Tensor

from hvd_gossip.tasks.base import Recipe, Task
from hvd_gossip.tasks.folder import find_folder
from hvd_gossip.tasks.hmm import bayes_accuracy, phone_model
from hvd_gossip.tasks.kaldi import ALIGNMENTS, FEATURES, SPEAKERS, normalize_speakers, read_utterances
from hvd_gossip.tasks.recorded_speech import recorded_speech
from hvd_gossip.tasks.recordings import find_recordings
from hvd_gossip.tasks.speech import WINDOW_LENGTH, Windows, cut_windows, speech_task

__all__ = ["acoustic", "best_accuracy"]

SPEECH = phone_model(phones=5, features=13, distance=0.5, seed=0)
"""The model that draws the bundled speech."""
UTTERANCES, TEST_UTTERANCES = 4400, 400
UTTERANCE_LENGTH = 10 * WINDOW_LENGTH


def acoustic(folder: str | None = None) -> Task:
    """Load speech in windows of 21 frames, whose frames are classified.

    Without a folder, 40,000 + 4,000 windows are drawn from a hidden Markov model with five phones of three states.
    `best_accuracy` tells how well they can be classified. They are the same every time.

    Args:
        folder: a folder of audio files with label files (.lab, .phn or .TextGrid), or a folder in Kaldi's format. The
            latter has `train` and `test`, each with features (feats.scp or feats.ark) and the class of each frame
            (ali.scp or ali.ark). Where both have utt2spk, features are normalized for each speaker.

    Raises:
        ValueError: a file is missing or damaged, files do not belong together, or a library is not installed.

    Source: Zhang et al., Improving Efficiency in Large-Scale Decentralized Distributed Training (2020),
    arXiv:2002.01119, for the model, the windows, the epochs and the warm-up for Kaldi's files, in our reading. The
    learning rate, the other recipes and the target of the drawn speech are our own.
    """
    if folder is None:
        return drawn_speech()
    path = find_folder("acoustic", folder, "WAV files and their labels, or Kaldi files in train and test")
    if not has_kaldi_files(path) and (recordings := find_recordings(path)):
        return recorded_speech(path, recordings)
    return kaldi_speech(path)


def has_kaldi_files(folder: Path) -> bool:
    """Return whether a folder has Kaldi's features or alignments, which take precedence over audio files in it."""
    names = [f"{table}.{suffix}" for table in (FEATURES, ALIGNMENTS) for suffix in ("scp", "ark")]
    return any((folder / split / name).exists() for split in ("train", "test") for name in names)


def drawn_speech() -> Task:
    """Return the task of speech that is drawn from a hidden Markov model."""
    train, test = draw_windows()
    return speech_task(
        "acoustic",
        train,
        test,
        "blstm_small",
        "drawn from a hidden Markov model; recipe and target: our own",
        target=0.88,
        labels=train.labels[:, WINDOW_LENGTH // 2],
        groups=torch.arange(len(train)) // (UTTERANCE_LENGTH // WINDOW_LENGTH),
        recipe=Recipe(epochs=5, batch_size=32, lr=0.1),
    )


def draw_windows() -> tuple[Windows, Windows]:
    """Draw utterances, and return the windows of the training set and of the test set."""
    frames, states = SPEECH.draw(UTTERANCES, UTTERANCE_LENGTH, np.random.Generator(np.random.PCG64(1)))
    train, test = (
        cut_windows(frames[part].reshape(-1, frames.shape[-1]), states[part].flatten())
        for part in (slice(TEST_UTTERANCES, None), slice(TEST_UTTERANCES))
    )
    return train, test


def best_accuracy() -> float:
    """Return the accuracy on the test set of the drawn speech that no model exceeds, except by chance.

    It is the accuracy that the most probable state of each frame has on average, given the 21 frames of its window.

    Example:
        >>> round(best_accuracy(), 3)
        0.908
    """
    _, test = draw_windows()
    return bayes_accuracy(SPEECH, test.inputs.numpy())


def kaldi_speech(folder: Path) -> Task:
    """Return the task of speech in Kaldi's files; arguments and errors as in `acoustic`."""
    check_subfolders(folder)
    (train, speakers), (test, _) = (read_windows(folder / name) for name in ("train", "test"))
    if (features := test.inputs.shape[2]) != train.inputs.shape[2]:
        raise ValueError(f"{folder / 'test'} has {features} features per frame, but train has {train.inputs.shape[2]}.")
    return speech_task(
        "acoustic",
        train,
        test,
        "blstm",
        "Kaldi's files; recipe: our reading of arXiv:2002.01119, learning rate our own",
        labels=speakers,
        groups=speakers,
        recipe=Recipe(epochs=16, batch_size=128, lr=0.02, warmup_epochs=10.0),
    )


def check_subfolders(folder: Path) -> None:
    """Check that training and test set exist, and that the speakers of both are known, or of none."""
    train, test = folder / "train", folder / "test"
    for path in (train, test):
        if not path.is_dir():
            raise ValueError(
                f"{path} is missing. Task 'acoustic' expects feats.scp and ali.scp in it, or else a folder of WAV "
                "files with label files."
            )
    if (train / SPEAKERS).exists() != (test / SPEAKERS).exists():
        raise ValueError(f"{folder}: only one of train and test has {SPEAKERS}. Add it to both or to neither.")


def read_windows(folder: Path) -> tuple[Windows, Tensor]:
    """Read the windows of a training or test set, and the number of the speaker of each window."""
    utterances = read_utterances(folder)
    if (folder / SPEAKERS).exists():
        utterances = normalize_speakers(utterances)
    parts = [cut_windows(utterance.features, utterance.labels) for utterance in utterances]
    windows = Windows(torch.cat([part.inputs for part in parts]), torch.cat([part.labels for part in parts]))
    _, numbers = np.unique([utterance.speaker for utterance in utterances], return_inverse=True)
    return windows, torch.from_numpy(numbers).repeat_interleave(torch.tensor([len(part) for part in parts]))
