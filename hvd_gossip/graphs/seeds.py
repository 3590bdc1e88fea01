"""Random numbers that are the same on all ranks, machines and versions: functions of purpose, seed and round."""

from __future__ import annotations

import ctypes
import zlib
from functools import lru_cache

import numpy as np

from hvd_gossip.utils.compiled import load_library
from hvd_gossip.utils.option_checks import check_integer

__all__ = ["generator", "hash64", "permutations"]


def hash64(values: np.ndarray) -> np.ndarray:
    """Return the hash of each integer: the finalizer of the random number generator SplitMix64.

    Args:
        values: a uint64 array.

    Returns:
        A uint64 array of the same shape.

    Source: Steele, Lea and Flood, Fast Splittable Pseudorandom Number Generators (2014), doi:10.1145/2660193.2660195.
    """
    mixed = values + np.uint64(0x9E3779B97F4A7C15)
    mixed = (mixed ^ (mixed >> np.uint64(30))) * np.uint64(0xBF58476D1CE4E5B9)
    mixed = (mixed ^ (mixed >> np.uint64(27))) * np.uint64(0x94D049BB133111EB)
    return mixed ^ (mixed >> np.uint64(31))


def generator(purpose: str, seed: int, round: int = 0) -> np.random.RandomState:
    """Return a random number generator that is determined by its purpose, seed and round.

    Args:
        purpose: what the numbers are for; different purposes give independent numbers for the same seed.
        seed: an integer of at least 0.
        round: the round that the numbers are for.

    Raises:
        ValueError: seed is no integer of at least 0.

    Example:
        >>> generator("example", seed=1).permutation(5).tolist() == generator("example", seed=1).permutation(5).tolist()
        True
    """
    seed = check_integer("seed", seed, minimum=0)
    sequence = np.random.SeedSequence([zlib.crc32(purpose.encode()), seed, int(round)])
    # numpy guarantees the streams of RandomState for ever, but not those of the newer Generator. PCG64 as its source of
    # bits is seeded ten times as fast as the default one.
    return np.random.RandomState(np.random.PCG64(sequence))


def permutations(purpose: str, seed: int, n: int, rounds: range) -> np.ndarray:
    """Return `generator(purpose, seed, round).permutation(n)` of rounds that follow each other, one in each row."""
    functions = library()
    if functions is None or seed >> 32 or rounds[-1] >> 32:
        return np.stack([generator(purpose, seed, t).permutation(n) for t in rounds])
    drawn = np.empty((len(rounds), n), np.int64)
    functions.permutations(
        ctypes.c_void_p(drawn.ctypes.data), n, zlib.crc32(purpose.encode()), seed, rounds[0], len(rounds)
    )
    return drawn


@lru_cache(maxsize=1)
def library() -> ctypes.CDLL | None:
    """Return the compiled function of `permutation.c`, or None where there is none."""
    return load_library("hvd_gossip.graphs._permutation")
