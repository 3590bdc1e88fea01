"""merged.pt, the `state_dict` of the averaged model, and merged.json, its score."""

from __future__ import annotations

import copy
import json
import shutil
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


def read_score(path: Path) -> dict[str, Any]:
    """Return the record beside a model, or nothing if that file is missing or holds something else."""
    try:
        record = json.loads(path.with_suffix(".json").read_bytes())
        # A model that could not be evaluated has only its epoch.
        return record if record.keys() == {"epoch"} or record["metric"] in record else {}
    except OSError, ValueError, KeyError, TypeError, AttributeError, RecursionError:
        return {}


def is_current(path: Path, epoch: int) -> bool:
    """Return whether a file holds the scored model of this epoch."""
    record = read_score(path)
    return path.exists() and record.get("epoch") == epoch and "metric" in record


def write_merged(path: Path, model: Mapping[str, Any] | Path, record: Mapping[str, Any]) -> str:
    """Write a `state_dict` or copy its file, with any record beside it. Return the line that says where all went.

    An older model and its record are renamed. A JSON file of that name that is no such record stays as it is.
    """
    score = path.with_suffix(".json")
    is_foreign = score.exists() and path.name != MERGED and not read_score(path)
    places = [path] if is_foreign else [path, score]
    numbered = ([old.with_stem(f"{old.stem}.{number}") for old in places] for number in count(1))
    backups = next(new for new in numbered if not any(map(Path.exists, new)))
    renamed = {old: new for old, new in zip(places, backups, strict=True) if old.exists()}
    notes = "".join(f"; the previous {old.name} is now {new.name}" for old, new in renamed.items())
    with replace(path) as file:
        if isinstance(model, Path):
            with model.open("rb") as source:
                shutil.copyfileobj(source, file)
        else:
            torch.save(model, file)
        # A full disk has to show before anything is renamed.
        file.flush()
        for old, new in renamed.items():
            old.rename(new)
    if record and is_foreign:
        notes += f"; its score is not saved, because {score.name} holds something else"
    elif record:
        write(score, (json.dumps(finite(dict(record)), indent=1) + "\n").encode())
    return f"model: {path}{notes}"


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
