"""Pickles of plain containers and of arrays of numbers, read without running code."""

from __future__ import annotations

import codecs
import pickle
import re
from typing import Any

import numpy as np

__all__ = ["ArrayUnpickler", "PickledArray", "as_text"]


def as_text(value: Any) -> Any:
    """Return a string of Python 2 as text, and all else as it is."""
    return value.decode("latin-1") if isinstance(value, bytes) else value


class PickledType:
    """A dtype as a pickle describes it."""

    def __init__(self, code: str | bytes, *_: object) -> None:
        self._code, self._order = as_text(code), "|"

    def __setstate__(self, state: tuple[Any, ...]) -> None:
        self._order = as_text(state[1])

    def read(self, data: bytes) -> np.ndarray:
        """Return the numbers that these bytes stand for."""
        if not re.fullmatch(r"[<>|=][uif][1248]", code := self._order + self._code):
            raise ValueError(f"expected a numeric array, but got the type {code}")
        return np.frombuffer(data, code)


class PickledArray:
    """An array as a pickle describes it.

    Unpickled by numpy itself, a malicious file could pass bytes off as addresses of objects in memory.
    """

    def __init__(self, *_: object) -> None:
        self._state: tuple[Any, ...] = ()

    def __setstate__(self, state: tuple[Any, ...]) -> None:
        self._state = state

    def values(self) -> np.ndarray:
        """Return the array."""
        _, shape, dtype, is_fortran, data, *axes = self._state
        array = dtype.read(data).reshape(shape, order="F" if is_fortran else "C")
        return array.transpose(axes) if axes else array


def from_buffer(data: bytes, dtype: PickledType, shape: Any, order: str, axes: Any = None) -> PickledArray:
    """Return an array of protocol 5, which keeps the order that the axes had in memory."""
    array = PickledArray()
    array.__setstate__((1, shape, dtype, order == "F", data, *(axes or ())))
    return array


def scalar(dtype: PickledType, data: bytes) -> Any:
    """Return a single number of numpy as one of Python; other scalars, such as names of files, stay bytes."""
    try:
        return dtype.read(data).item()
    except ValueError:
        return data


ALLOWED = {
    ("numpy.core.multiarray", "_reconstruct"): PickledArray,
    ("numpy.core.multiarray", "scalar"): scalar,
    ("numpy.core.numeric", "_frombuffer"): from_buffer,
    ("numpy", "ndarray"): PickledArray,
    ("numpy", "dtype"): PickledType,
    ("_codecs", "encode"): codecs.encode,
}


class ArrayUnpickler(pickle.Unpickler):
    """An unpickler that accepts arrays and plain containers only, so that a data file cannot run code."""

    def find_class(self, module: str, name: str) -> Any:
        """Return what stands for an allowed class or function, and refuse all others."""
        if (key := (module.replace("._core.", ".core."), name)) not in ALLOWED:
            raise pickle.UnpicklingError(f"loading {module}.{name} is not allowed")
        return ALLOWED[key]
