"""Lets torch.distributed.checkpoint restore the whole state of an optimizer that has not taken a step yet.

`dcp.load` fills in a template, which is the state dict of the new optimizer, and silently skips all other entries.
Horovod's `broadcast_optimizer_state` takes a step with zero gradients, so its optimizers have complete templates. Ours
takes no such step, because it would change the training.
"""

from __future__ import annotations

import sys
import weakref
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from torch import Tensor
from torch.optim import Optimizer

from hvd_gossip.torch.distributed_checkpoint import LACKS_STATE
from hvd_gossip.torch.engine.trained_parameters import parameters_of
from hvd_gossip.torch.saved_checkpoint import Path, SavedCheckpoint, create_in_main_memory, find_dicts, open_checkpoint
from hvd_gossip.torch.sharded.mesh import local
from hvd_gossip.torch.sharded.resuming import create_state_tensor
from hvd_gossip.utils.torch_internals import (
    CheckpointLoad,
    create_optimizer_state,
    is_called_by_checkpoint,
    wrap_checkpoint_loads,
)
from hvd_gossip.utils.user_warning import warn_user

__all__ = ["prepare_template"]

_optimizers: weakref.WeakSet[Optimizer] = weakref.WeakSet()
"""The optimizers whose state dicts may be used as templates."""


def prepare_template(optimizer: Optimizer) -> None:
    """Call this before an optimizer returns its state dict."""
    if "torch.distributed.checkpoint" not in sys.modules:
        return
    if is_called_by_checkpoint():
        create_missing_state(optimizer)
    else:
        _optimizers.add(optimizer)
        wrap_checkpoint_loads(completing_templates)


def create_missing_state(optimizer: Optimizer) -> None:
    """Create the state that `get_state_dict` has left out, because it has found gradients of zeros."""
    if getattr(optimizer, "state", True):
        return
    gradients = [(p, p.grad) for p in parameters_of(optimizer) if p.grad is not None]
    if not gradients or any(local(gradient).any() for _, gradient in gradients):
        return
    for parameter, _ in gradients:
        parameter.grad = None
    try:
        create_optimizer_state(optimizer)
    finally:
        for parameter, gradient in gradients:
            parameter.grad = gradient


@contextmanager
def completing_templates(load: CheckpointLoad) -> Iterator[None]:
    """After a load, add the saved entries that the result of `optimizer.state_dict()` had no place for."""
    found = [(path, tree, owner) for path, tree in find_dicts(load.state_dict) if (owner := find_owner(tree))]
    checkpoint = open_checkpoint(load.reader) if found else None
    if checkpoint is None:
        yield
        return
    found = [entry for entry in found if checkpoint.paths_below(entry[0])]
    # The keys of this entry change during training, so dcp.load would miss some of those in the template.
    are_distributed = [template.pop("hvd_gossip", None) is not None for _, template, _ in found]
    yield
    for (path, template, optimizer), is_distributed in zip(found, are_distributed, strict=True):
        if not template["state"]:
            create = partial(create_for_position, parameters_of(optimizer))
            template["state"] = restore_integer_keys(checkpoint.read_below((*path, "state"), create))
        if entry := read_gossip_state(checkpoint, path):
            template["hvd_gossip"] = entry
        elif is_distributed:
            warn_user(LACKS_STATE)


def find_owner(tree: dict[Any, Any]) -> Optimizer | None:
    """Return an optimizer whose own state dict has this structure, or None."""
    groups = tree.get("param_groups")
    if "state" not in tree or not isinstance(groups, list) or not all(isinstance(group, dict) for group in groups):
        return None
    positions = [group.get("params") or () for group in groups]
    # `get_state_dict` has names in their place, and creates the state itself.
    if not all(isinstance(position, int) for group in positions for position in group):
        return None
    lengths = list(map(len, positions))
    return next((o for o in _optimizers if [len(group["params"]) for group in o.param_groups] == lengths), None)


def read_gossip_state(checkpoint: SavedCheckpoint, path: Path) -> dict[str, Any]:
    """Return the entry "hvd_gossip" of a saved optimizer, which is empty if there is none."""
    entry = restore_integer_keys(checkpoint.read_below((*path, "hvd_gossip"), create_in_main_memory))
    if "shard" in entry and entry["shard"][1] > 1:
        # Each value is saved only once, by any of the shards.
        entry["shard"] = []
    return entry


def restore_integer_keys(tree: Any) -> Any:
    if isinstance(tree, list):
        return list(map(restore_integer_keys, tree))
    if not isinstance(tree, dict):
        return tree
    return {int(key) if str(key).isdigit() else key: restore_integer_keys(value) for key, value in tree.items()}


def create_for_position(parameters: list[Tensor], path: Path, saved: Tensor) -> Tensor:
    position = int(path[0])
    return create_state_tensor(parameters[position] if position < len(parameters) else None, saved)
