"""Checks of single options, with one form of message: whose option, what was got, what was expected.

A further keyword says whose option it is, such as `graph="ring"` or `algorithm="choco"`. NumPy's scalars count as
numbers; true and false do not.
"""

from __future__ import annotations

from collections.abc import Callable
from numbers import Integral, Real

import numpy as np

__all__ = ["check_flag", "check_integer", "check_number", "check_range"]


def check_integer(option: str, value: object, minimum: int = 1, **owner: str) -> int:
    """Return an option as an int.

    Raises:
        ValueError: the value is no integer of at least `minimum`.

    Example:
        >>> check_integer("k", 0.5, graph="base_k")
        Traceback (most recent call last):
        ValueError: graph 'base_k': got k = 0.5, expected an integer of at least 1
    """
    if isinstance(value, bool) or not isinstance(value, (int, Integral)) or int(value) < minimum:
        raise refusal(option, value, f"an integer of at least {minimum}", owner)
    return int(value)


def check_number(option: str, value: object, is_valid: Callable[[float], bool], expected: str, **owner: str) -> float:
    """Return an option as a float.

    Args:
        option: the name of the option.
        value: the value to check.
        is_valid: whether a float lies in the range of the option.
        expected: that range in words, for the error message.
        owner: whose option it is.

    Raises:
        ValueError: the value is no real number, or out of range.
    """
    try:
        if isinstance(value, Real) and not isinstance(value, bool) and is_valid(float(value)):
            return float(value)
    except OverflowError:
        pass  # An integer beyond all floats is in no range.
    raise refusal(option, value, expected, owner)


def check_range(option: str, value: object, minimum: float, maximum: float, **owner: str) -> float:
    """Return an option as a float.

    Raises:
        ValueError: the value is no number from `minimum` to `maximum`, both included.
    """
    expected = f"a number from {minimum:g} to {maximum:g}"
    return check_number(option, value, lambda number: minimum <= number <= maximum, expected, **owner)


def check_flag(option: str, value: object, **owner: str) -> bool:
    """Return an option as a bool.

    Raises:
        ValueError: the value is neither true nor false.
    """
    if not isinstance(value, bool | np.bool_):
        raise refusal(option, value, "true or false", owner)
    return bool(value)


def refusal(option: str, value: object, expected: str, owner: dict[str, str]) -> ValueError:
    """Return the error for a value that does not fit."""
    prefix = "".join(f"{kind} {name!r}: " for kind, name in owner.items())
    return ValueError(f"{prefix}got {option} = {value!r}, expected {expected}")
