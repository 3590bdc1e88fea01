"""The accuracy that no classifier of the states of a hidden Markov model can exceed."""

import numpy as np

from hvd_gossip.tasks.hmm import HiddenMarkovModel


def likelihoods(model: HiddenMarkovModel, frames: np.ndarray) -> np.ndarray:
    """Return the likelihood of each frame in each state up to a factor for each frame, `[..., states]`."""
    offsets = np.asarray(frames, np.float64)[..., None, :] - model.means
    exponents = -((offsets / model.deviation) ** 2).sum(axis=-1) / 2
    return np.exp(exponents - exponents.max(axis=-1, keepdims=True))


def posteriors(model: HiddenMarkovModel, frames: np.ndarray) -> np.ndarray:
    """Return the probability of each state in each frame, given all frames of the window, by forward-backward.

    `P(s_t | x_1 … x_T) ∝ P(s_t, x_1 … x_t) P(x_(t+1) … x_T | s_t)`; both factors follow from those of their neighbors.

    Args:
        model: that has drawn the frames.
        frames: windows that begin anywhere in an utterance, of shape [windows, length, features].

    Returns:
        Float64 of shape [windows, length, states]; the last axis sums to 1.

    Source: Rabiner, A Tutorial on Hidden Markov Models and Selected Applications in Speech Recognition (1989),
    doi:10.1109/5.18626, section III.
    """
    emissions = likelihoods(model, frames)
    forward, backward = np.empty_like(emissions), np.ones_like(emissions)
    forward[:, 0] = normalized(model.initial * emissions[:, 0])
    length = emissions.shape[1]
    for time in range(1, length):
        forward[:, time] = normalized(forward[:, time - 1] @ model.transitions * emissions[:, time])
    for time in range(length - 2, -1, -1):
        backward[:, time] = normalized((backward[:, time + 1] * emissions[:, time + 1]) @ model.transitions.T)
    return normalized(forward * backward)


def normalized(values: np.ndarray) -> np.ndarray:
    """Return positive values divided by their sum over the last axis."""
    return values / values.sum(axis=-1, keepdims=True)


def bayes_accuracy(model: HiddenMarkovModel, frames: np.ndarray) -> float:
    """Return the frame accuracy that no classifier can exceed on average: the mean of the largest posterior.

    The classifier sees the same windows. Its accuracy on drawn states differs from its mean by chance.

    Args:
        model: that has drawn the frames.
        frames: as in `posteriors`.
    """
    return float(posteriors(model, frames).max(axis=-1).mean())
