"""What the ranks tell each other when they meet for the mean gradient, and the mistakes that this reveals."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from enum import Enum, auto
from typing import NamedTuple

__all__ = ["Call", "Clipping", "Flags", "Mistake", "Occasion", "Step", "Tally", "find_mistake"]


class Occasion(Enum):
    """Why a rank meets the others."""

    PASS = auto()
    """Its last declared backward pass ends."""
    CALL = auto()
    """Its script needs the mean of gradients that are still local."""
    IDLE = auto()
    """It has joined, and other ranks need it."""
    STEP = auto()


class Call(NamedTuple):
    """The function that a script is in."""

    name: str = "optimizer.synchronize"
    occasion: Occasion = Occasion.CALL


class Clipping(NamedTuple):
    """After how many backward passes a rank has last clipped, and whether it has clipped the mean."""

    passes: int
    is_mean: bool


class Step(NamedTuple):
    """What a rank brings to a step.

    Attributes:
        replica: a fingerprint of its parameters, or None if they are not compared.
        compares: whether that covers their values.
        options: a fingerprint of its learning rates and other hyperparameters.
        has_scaler: whether a `GradScaler` has called the step.
        scale: the loss scale, if it is known.
        overflow: whether the scaler has found an overflow.
        unscale: divides the gradients by the loss scale, if that has not been done.
        clipping: what it has clipped without calling `synchronize`.
        has_short_group: whether it has clipped its own gradients where other steps clip the mean.
        has_replaced_mean: whether it has clipped several means, and then replaced the last one.
    """

    replica: int | None = None
    compares: bool = False
    options: int | None = None
    has_scaler: bool = False
    scale: float | None = None
    overflow: bool = False
    unscale: Callable[[], object] = lambda: None
    clipping: Clipping | None = None
    has_short_group: bool = False
    has_replaced_mean: bool = False


class Flags(NamedTuple):
    """What a rank says of itself. The last six are those of its `Step`.

    Attributes:
        is_before_step: it has not reached the step.
        ends_pass: it is at the end of a backward pass.
        has_own: it has a gradient that is not averaged yet.
        is_outdated: that has changed since copies of it were sent.
        holds_mean: it has the last mean, and has run no pass since.
        adds_to_mean: it has run a pass on top of the unchanged mean.
        has_touched: it has edited or discarded the last mean.
        has_discarded: it has discarded the last mean.
        has_assigned: it has assigned gradients since the last mean. They may be its own, or made from that mean.
        has_overwritten: it has done so without calling `optimizer.zero_grad` first.
        is_waiting: it has had no gradient, and its script has not seen the last mean.
    """

    is_before_step: bool = False
    ends_pass: bool = False
    has_own: bool = False
    is_outdated: bool = False
    holds_mean: bool = False
    adds_to_mean: bool = False
    has_touched: bool = False
    has_discarded: bool = False
    has_assigned: bool = False
    has_overwritten: bool = False
    is_waiting: bool = False
    compares: bool = False
    has_scaler: bool = False
    lacks_scaler: bool = False
    overflow: bool = False
    has_short_group: bool = False
    has_replaced_mean: bool = False


class Tally(NamedTuple):
    """The result of a vote, which is the same on all ranks.

    Attributes:
        anyone: the flags that at least one rank has set.
        kinds: the bits of `Reducer.kinds` that at least one rank has set.
        checksum: of all that was said.
    """

    anyone: Flags = Flags()
    writes_differ: bool = False
    scales_differ: bool = False
    replicas_differ: bool = False
    options_differ: bool = False
    clipping_differs: bool = False
    kinds: Sequence[bool] = ()
    checksum: int = 0


class Mistake(Enum):
    """A way in which the scripts of the ranks break the contract."""

    UNEVEN_PASSES = auto()
    UNEVEN_DISCARD = auto()
    UNEVEN_EDIT = auto()


def find_mistake(anyone: Flags) -> Mistake | None:
    """Return the mistake that the flags of a meeting show, if any."""
    # A local pass on top of an unchanged mean is averaged correctly.
    if anyone.has_own and anyone.holds_mean and (anyone.ends_pass or anyone.has_touched):
        return Mistake.UNEVEN_PASSES
    if anyone.has_discarded and (anyone.holds_mean or anyone.adds_to_mean):
        return Mistake.UNEVEN_DISCARD
    return None
