"""merged.pt, the `state_dict` of the averaged model, and merged.json, its score."""

from __future__ import annotations

import copy
import json
from collections import OrderedDict
from collections.abc import Mapping
from itertools import count
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from hvd_gossip.tasks import Metric
from hvd_gossip.train.records.entries import describe_others, loss_name
from hvd_gossip.train.records.log import describe_sample, finite
from hvd_gossip.utils.files import replace, write

__all__ = ["MERGED", "describe_score", "is_current", "portable_state", "write_merged"]

MERGED = "merged.pt"


def portable_state(state: Mapping[str, Any]) -> dict[str, Any]:
    """Return a copy of a `state_dict` with contiguous tensors on the CPU. Tied weights stay one tensor."""
    # A copy keeps the version numbers that modules have attached to the dictionary.
    result = copy.copy(state) if isinstance(state, OrderedDict) else dict(state)
    copies: dict[tuple[Any, ...], Tensor] = {}
    for name, value in state.items():
        if isinstance(value, Tensor) and value.layout == torch.strided and not value.is_quantized:
            key = (value.data_ptr(), value.dtype, value.shape, value.stride())
            if key not in copies:
                copies[key] = value.detach().to("cpu", memory_format=torch.contiguous_format, copy=True)
            result[name] = copies[key]
        else:
            result[name] = copy.deepcopy(value)
    return result


def is_current(path: Path, epoch: int) -> bool:
    """Return whether a file holds the scored model of this epoch. Up to 0.5.0, it had no epoch and could be wrong."""
    try:
        record = json.loads(path.with_suffix(".json").read_bytes())
        return path.exists() and record["epoch"] == epoch and "metric" in record
    except (OSError, ValueError, KeyError, TypeError, RecursionError):
        return False


def write_merged(path: Path, state: Mapping[str, Any], record: Mapping[str, Any]) -> str:
    """Write a model, and its record beside it. Return the line that says where it is, and where an older one went."""
    places = (path, path.with_suffix(".json"))
    numbered = ([old.with_stem(f"{old.stem}.{number}") for old in places] for number in count(1))
    backups = next(new for new in numbered if not any(map(Path.exists, new)))
    renamed = {old: new for old, new in zip(places, backups, strict=True) if old.exists()}
    moved = "".join(f"; the previous {old.name} is now {new.name}" for old, new in renamed.items())
    with replace(path) as file:
        torch.save(state, file)
        for old, new in renamed.items():
            old.rename(new)
    write(places[1], (json.dumps(finite(dict(record)), indent=1) + "\n").encode())
    return f"model: {path}{moved}"


def describe_score(record: Mapping[str, Any], metric: Metric) -> str:
    """Return the record of the merged model in one line."""
    name = metric.name
    loss = loss_name(metric)
    text = f"merged: {name} {metric.text(record[name])}"
    text += describe_others(record, metric)
    if name != "loss" and loss in record:
        text += f", {loss} {record[loss]:.4f}"
    if record.get(f"{name}_mean") is None or record.get(f"{name}_worst") is None:
        return text
    mean, worst = (metric.text(record[name + end]) for end in ("_mean", "_worst"))
    return f"{text}; replicas before {mean} (worst {worst}){describe_sample(record)}"
