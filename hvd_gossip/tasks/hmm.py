"""Hidden Markov models that draw speech."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

__all__ = ["HiddenMarkovModel", "phone_model", "stationary_distribution"]

STATES_PER_PHONE = 3
"""A phone begins, lasts and ends."""


@dataclass(frozen=True)
class HiddenMarkovModel:
    """A stationary Markov chain whose states emit frames from Gaussian distributions.

    Attributes:
        initial: probability of each state in the first frame, float64 of shape [states].
        transitions: `transitions[i, j]` is the probability that state j follows state i; of shape [states, states].
        means: mean frame of each state, of shape [states, features].
        deviation: standard deviation of each feature around the means, of shape [features].
    """

    initial: np.ndarray
    transitions: np.ndarray
    means: np.ndarray
    deviation: np.ndarray

    def draw(self, count: int, length: int, generator: np.random.Generator) -> tuple[np.ndarray, np.ndarray]:
        """Draw utterances.

        Args:
            count: number of utterances.
            length: frames of each.
            generator: the source of randomness.

        Returns:
            Float32 frames of shape [count, length, features], and the int64 states behind them, [count, length].
        """
        states = np.empty((count, length), np.int64)
        uniform = generator.random((length, count, 1))
        probabilities = np.broadcast_to(self.initial, (count, len(self.initial)))
        for time in range(length):
            # Rounding can leave the last sum just below 1, and below the random number.
            states[:, time] = (uniform[time] >= probabilities.cumsum(axis=1)[:, :-1]).sum(axis=1)
            probabilities = self.transitions[states[:, time]]
        noise = generator.standard_normal((*states.shape, len(self.deviation)))
        return (self.means[states] + self.deviation * noise).astype(np.float32), states


def phone_model(phones: int, features: int, distance: float, seed: int) -> HiddenMarkovModel:
    """Build a model whose phones have three states from left to right, each of which lasts 3 frames on average.

    Which phone follows another is random but not uniform, as in a language. Each feature has mean 0 and variance 1.

    Args:
        phones: number of phones; the model has three times as many states.
        features: features of a frame.
        distance: standard deviation of the states' means, in units of that of the frames around them.
        seed: determines the model.

    Example:
        >>> phone_model(phones=10, features=13, distance=0.5, seed=0).transitions.shape
        (30, 30)
    """
    generator = np.random.Generator(np.random.PCG64(seed))
    count = STATES_PER_PHONE * phones
    transitions = 2 / 3 * np.eye(count) + 1 / 3 * np.eye(count, k=1)
    ends = np.arange(STATES_PER_PHONE - 1, count, STATES_PER_PHONE)
    transitions[ends] = 2 / 3 * np.eye(count)[ends]
    transitions[np.ix_(ends, ends - STATES_PER_PHONE + 1)] = generator.dirichlet(np.full(phones, 0.5), phones) / 3
    initial = stationary_distribution(transitions)
    means = distance * generator.standard_normal((count, features))
    means -= initial @ means
    deviation = 1 / np.sqrt(1 + initial @ means**2)
    return HiddenMarkovModel(initial, transitions, means * deviation, deviation)


def stationary_distribution(transitions: np.ndarray) -> np.ndarray:
    """Return the distribution p with `p = p T`, which a Markov chain keeps.

    Args:
        transitions: the matrix T of an irreducible chain, with rows that sum to 1.

    Example:
        >>> stationary_distribution(np.array([[0.9, 0.1], [0.3, 0.7]])).round(3).tolist()
        [0.75, 0.25]
    """
    count = len(transitions)
    equations = np.vstack([transitions.T - np.eye(count), np.ones(count)])
    return np.linalg.lstsq(equations, np.eye(count + 1)[count], rcond=None)[0].clip(min=0)
