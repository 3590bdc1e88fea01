"""What `ada` without options means in a run whose length is known: it starts dense, and ends as a ring."""

from __future__ import annotations

from typing import NamedTuple

from hvd_gossip.utils import spec_string

__all__ = ["ADA", "DENSE_START", "SCRIPT_SPEC", "Length", "dense_start", "fitted_ada", "is_unfitted", "length_of"]

ADA = "ada"
DENSE_START = "dense"
"""The value of `k0` that stands for `dense_start`."""
SCRIPT_SPEC = f"{ADA}:k0={DENSE_START},over=EPOCHS"
"""What a script writes for the graphs of `hvd-gossip train --graph ada`."""
MAX_START = 112
"""The number of neighbors that Ada's paper starts with on its largest job."""


class Length(NamedTuple):
    """The length of a run, as the options of `ada`.

    Attributes:
        by: its unit, "epoch" or "round".
        over: the number of epochs or rounds.
    """

    by: str
    over: int


def length_of(epochs: int | None, rounds: int | None) -> Length | None:
    """Return the length in epochs if a run has several whole ones, and else in rounds. None stands for unknown.

    Example:
        >>> length_of(20, 1000), length_of(1, 50), length_of(1, None)
        (Length(by='epoch', over=20), Length(by='round', over=50), None)
    """
    if epochs is not None and epochs > 1:
        return Length("epoch", epochs)
    return None if rounds is None else Length("round", max(2, rounds))


def is_unfitted(spec: str) -> bool:
    """Return whether a spec string names Ada, but neither its start nor its pace. That is a ring up to 35 replicas.

    Example:
        >>> is_unfitted("ada"), is_unfitted("ada:weights=lazy"), is_unfitted("ada:over=20"), is_unfitted("ring")
        (True, True, False, False)
    """
    if spec.partition(":")[0].strip() != ADA:
        return False
    return {"k0", "gamma", "over"}.isdisjoint(spec_string.parse(spec)[1])


def dense_start(n: int) -> int:
    """Return the first number of neighbors on a graph of n replicas, or groups of them. A lattice has at least 2."""
    return max(2, min(n - 1, MAX_START))


def fitted_ada(k0: int | None, length: Length) -> str:
    """Return the spec string that goes from k0 neighbors, or from the default of `ada`, to a ring within a run.

    Example:
        >>> fitted_ada(dense_start(96), Length("epoch", 20))
        'ada:k0=95,over=20'
    """
    return spec_string.label(ADA, k0=k0, by=None if length.by == "epoch" else length.by, over=length.over)
