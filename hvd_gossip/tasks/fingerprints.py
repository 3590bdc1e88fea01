"""Fingerprints of datasets, by which a run notices that its samples have changed.

A fingerprint has *rounds*, each of which doubles the number of fixed samples that were read. Slow datasets get fewer
rounds. A round sums up each *part* of the batches, such as the inputs or an entry of a dict. Integers and text have to
match exactly, and floats up to rounding, which differs between processors.
"""

from __future__ import annotations

import contextlib
import gc
import math
import os
import random
import time
import warnings
import zlib
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from types import FunctionType, ModuleType
from typing import Any

import numpy as np
import torch
from torch import Tensor

from hvd_gossip.tasks.base import Samples
from hvd_gossip.utils.model_state import GENERATORS, IMMUTABLE, is_users_module, read, write
from hvd_gossip.utils.seeding import seeded

__all__ = ["Fingerprint", "fingerprint", "is_same_data", "spread_indices", "summarize"]

Fingerprint = dict[str, Any]
"""The "length" of a dataset, and its "rounds"."""
Round = dict[str, str | None]
"""The text of each part's `Summary`, or None if two reads gave different values."""

FIRST_SAMPLES = 8
MAX_ROUNDS = 12
BATCH_SIZE = 32
SECONDS = 0.5
"""No further round begins after this time."""
CHECK_SECONDS = 3.0
"""The same for a comparison with a stored fingerprint, which may have been taken from a warm cache."""
TOLERANCE = 1e-4
MAX_ITEMS = 1000
MAX_OBJECTS = 20_000
"""The search for generators skips containers with more items, and ends after this many objects."""
GOLDEN_RATIO = (math.sqrt(5) - 1) / 2


def fingerprint(samples: Samples, stored: Fingerprint | None = None) -> Fingerprint:
    """Read fixed samples and return their fingerprint. All random number generators keep their states.

    Args:
        samples: the dataset.
        stored: the fingerprint that the result will be compared with, if any.
    """
    length = len(samples)
    deadline = time.monotonic() + (CHECK_SECONDS if stored else SECONDS)
    generators = own_generators(samples)
    rounds: list[Round] = []
    start = 0
    for number in range(len(stored["rounds"]) if stored else MAX_ROUNDS):
        end = min(FIRST_SAMPLES << number, length)
        indices = spread_indices(length, range(start, end))
        first = read_round(samples, indices, generators)
        second = read_round(samples, indices, generators)
        rounds.append({part: first[part] if first.get(part) == second.get(part) else None for part in first | second})
        if end == length or time.monotonic() > deadline:
            break
        start = end
    return {"length": length, "rounds": rounds}


def is_same_data(first: Fingerprint, second: Fingerprint) -> bool:
    """Return whether two fingerprints agree in the rounds that both have, apart from parts that are random."""
    if first["length"] != second["length"]:
        return False
    # A rare augmentation may leave both reads of a small round alone, so one round speaks for all.
    ignored = {part for own in first["rounds"] + second["rounds"] for part, text in own.items() if text is None}
    for before, now in zip(first["rounds"], second["rounds"], strict=False):
        for part in (before.keys() | now.keys()) - ignored:
            if part not in before or part not in now or not is_close(before[part], now[part]):
                return False
    return True


def spread_indices(length: int, positions: range) -> list[int]:
    """Return a section of a permutation whose every beginning is spread evenly over a dataset.

    Example:
        >>> spread_indices(10, range(10))
        [9, 6, 3, 0, 7, 4, 1, 8, 5, 2]
    """
    stride = round(length * GOLDEN_RATIO)
    while math.gcd(stride, length) != 1:
        stride += 1
    return [(position * stride - 1) % length for position in positions]


@dataclass
class Summary:
    """One part of some batches.

    Attributes:
        exact: a checksum of its shapes, integers and text.
        total: a sum of its floats with random weights.
        variance: the square of the error that rounding may cause in `total`.
    """

    exact: int = 0
    total: float = 0.0
    variance: float = 0.0

    def add(self, value: Any) -> None:
        """Add a dense tensor or a plain value."""
        if not isinstance(value, Tensor):
            self._add_bytes(ascii(value).encode())
            return
        self._add_bytes(str(tuple(value.shape)).encode())
        if not value.is_floating_point():
            self._add_bytes(value.long().numpy().astype("<i8").tobytes())
            return
        # Large numbers, such as timestamps, must not hide changes of small ones.
        numbers = np.arcsinh(np.nan_to_num(value.double().numpy().ravel(), nan=-math.pi, posinf=1e9, neginf=-1e9))
        # NumPy promises the stream of this generator for all its versions.
        weights = np.random.RandomState(self.exact).uniform(-1, 1, len(numbers))
        tolerance = max(TOLERANCE, 2 * torch.finfo(value.dtype).eps)
        self.total += float((numbers * weights).sum())
        self.variance += tolerance**2 * float(np.square(numbers).sum())

    def _add_bytes(self, data: bytes) -> None:
        self.exact = zlib.crc32(data, self.exact)

    def __str__(self) -> str:
        return f"{self.exact:08x} {self.total:.9g} {math.sqrt(self.variance):.2g}"


def is_close(first: str, second: str) -> bool:
    """Return whether the texts of two summaries agree up to rounding."""
    exact, total, error = first.split()
    other_exact, other_total, other_error = second.split()
    return exact == other_exact and abs(float(total) - float(other_total)) <= max(float(error), float(other_error))


def summarize(batch: Any) -> dict[str, int]:
    """Return a checksum of the shapes, integers and text in each part of a batch."""
    summaries: dict[str, Summary] = {}
    for part, value in parts_of(batch, "", set()):
        summaries.setdefault(part, Summary()).add(value)
    return {part: summary.exact for part, summary in summaries.items()}


def read_round(samples: Samples, indices: list[int], generators: list[Any]) -> dict[str, str]:
    """Return the summary of each part of these samples."""
    summaries: dict[str, Summary] = {}
    with fixed_numbers(generators), warnings.catch_warnings(action="ignore"):
        for start in range(0, len(indices), BATCH_SIZE):
            try:
                batch = samples.__getitems__(indices[start : start + BATCH_SIZE])
                for part, value in parts_of(batch, "", set()):
                    summaries.setdefault(part, Summary()).add(value)
            except Exception:
                # Training reports a damaged sample, if it fails on its own batches too.
                summaries.setdefault("unreadable", Summary()).add(start)
    return {part: str(summary) for part, summary in summaries.items()}


def parts_of(value: Any, name: str, owners: set[int]) -> Iterator[tuple[str, Any]]:
    """Yield the dense tensors and plain values in a batch, each with the name of its part.

    Args:
        value: the batch, or something in it.
        name: the keys and positions that lead to the value. The items of a list share one name.
        owners: the objects of other classes that lead to it. Only their tensors and arrays count, since other
            attributes may describe the process.
    """
    if isinstance(value, list) and value and not owners and all(type(item) is float for item in value):
        value = np.array(value)
    if isinstance(value, np.ndarray | np.generic) and value.dtype.kind in "biuf":
        value = torch.from_numpy(np.array(value, np.float64 if value.dtype.kind == "f" else np.int64))
    if isinstance(value, Tensor):
        yield from ((name, tensor) for tensor in dense_tensors(value.detach().cpu()))
    elif isinstance(value, Mapping):
        for key, item in value.items():
            yield from parts_of(item, f"{name}/{without_folders(key) if isinstance(key, str) else ''}", owners)
    elif isinstance(value, tuple | list):
        for index, item in enumerate(value):
            yield from parts_of(item, name if isinstance(value, list) else f"{name}/{index}", owners)
    elif isinstance(value, str | bytes | int | float):
        if not owners:
            yield name, plain_value(value)
    elif isinstance(value, np.ndarray):
        yield from parts_of(value.tolist(), name, owners)
    elif hasattr(value, "__dict__") and not callable(value) and id(value) not in owners and len(owners) < 3:
        yield from parts_of(vars(value), name, owners | {id(value)})


def plain_value(value: str | bytes | float) -> Any:
    """Return a number or a text as a `Summary` takes it."""
    if isinstance(value, float):
        return torch.tensor(value, dtype=torch.float64, device="cpu")
    if isinstance(value, bytes):
        return zlib.crc32(value)
    return without_folders(value) if isinstance(value, str) else int(value)


def without_folders(text: str) -> str:
    """Return a text without the folders in its paths, which change when the data is moved.

    Example:
        >>> without_folders("line 3 of /scratch/data/a.txt")
        'line 3 of a.txt'
    """
    if "/" in text and os.path.exists(text):  # noqa: PTH110 (Path.exists fails on a long text.)
        return text.rpartition("/")[2]
    return " ".join(word.rpartition("/")[2] for word in text.split(" "))


def dense_tensors(tensor: Tensor) -> list[Tensor]:
    """Return ordinary real tensors that hold the content of any tensor."""
    if tensor.is_nested:
        return list(tensor.unbind())
    if tensor.layout != torch.strided:
        sparse = tensor.to_sparse_coo().coalesce()
        return [sparse.indices(), *dense_tensors(sparse.values())]
    if tensor.is_quantized:
        return [tensor.dequantize()]
    return [tensor.real, tensor.resolve_conj().imag] if tensor.is_complex() else [tensor]


def own_generators(samples: Samples) -> list[Any]:
    """Return the generators that a dataset can reach through its attributes and the user's global variables."""
    found: list[Any] = [samples]
    seen = {id(samples)}
    for value in found:
        if len(found) > MAX_OBJECTS:
            break
        for other in referents(value):
            if type(other) not in IMMUTABLE and id(other) not in seen:
                seen.add(id(other))
                found.append(other)
    return [value for value in found if issubclass(type(value), GENERATORS) and type(value) is not random.SystemRandom]


def referents(value: Any) -> list[Any]:
    """Return what an object refers to, unless it is bulk data or the code of a library."""
    # `isinstance` would run the code of lazy proxies.
    kind = type(value)
    if issubclass(kind, dict | list | tuple | set) and len(value) > MAX_ITEMS:
        return []
    if issubclass(kind, ModuleType):
        return [vars(value)] if kind is ModuleType and is_users_module(getattr(value, "__name__", "")) else []
    if issubclass(kind, type | FunctionType) and not is_users_module(value.__module__):
        return []
    return gc.get_referents(value)


@contextlib.contextmanager
def fixed_numbers(generators: list[Any]) -> Iterator[None]:
    """Seed the global generators and these inside, and restore all of them afterwards."""
    gpus = [torch.cuda.current_device()] if torch.cuda.is_initialized() else []
    with torch.random.fork_rng(gpus), seeded(0):
        states = list(map(read, generators))
        for generator, state in zip(generators, states, strict=True):
            if isinstance(generator, torch.Generator):
                generator.manual_seed(0)
            elif isinstance(generator, random.Random):
                generator.seed(0)
            else:
                write(generator, getattr(np.random, state["bit_generator"])(0).state)
        try:
            yield
        finally:
            for generator, state in zip(generators, states, strict=True):
                write(generator, state)
