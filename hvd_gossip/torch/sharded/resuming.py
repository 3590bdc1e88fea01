"""Loads the saved replicas of `ReplicaState` into a job that may have another number of replicas or shards.

A checkpoint has the sharded tensors under the keys "replica_I_of_N", and everything else under "rank_I_of_N". With the
same layout, each rank reads its own keys. Otherwise all replicas start from the mean of the saved ones. Each saved
tensor is then read only once, by one of the new replicas.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor

from hvd_gossip.algorithms.optimizer_state import ReplicaMean, is_averaged
from hvd_gossip.comm.runtime import world
from hvd_gossip.comm.runtime.collective_checks import collective_error
from hvd_gossip.comm.runtime.world import World
from hvd_gossip.comm.transport import allreduce
from hvd_gossip.mixing.dtypes import is_inexact
from hvd_gossip.torch.saved_checkpoint import (
    Path,
    SavedCheckpoint,
    create_in_main_memory,
    find_dicts,
    get_entry,
    open_checkpoint,
    set_entry,
)
from hvd_gossip.torch.sharded.mesh import find_sharding, is_sharded, local
from hvd_gossip.utils.logs import get_logger
from hvd_gossip.utils.torch_internals import CheckpointLoad
from hvd_gossip.utils.user_warning import warn_user

__all__ = ["create_state_tensor", "loading_replicas", "merged"]

logger = get_logger(__name__)

KEY = re.compile(r"(replica|rank)_(\d+)_of_(\d+)")


class Key(NamedTuple):
    """The key of a replica or of a rank."""

    kind: str
    number: int
    total: int

    def __str__(self) -> str:
        return f"{self.kind}_{self.number}_of_{self.total}"


class Layout(NamedTuple):
    """How a job divides its ranks into replicas."""

    ranks: int
    replicas: int
    is_sharded: bool

    @property
    def shards(self) -> int:
        """The number of ranks of each replica."""
        return self.ranks // self.replicas

    def __str__(self) -> str:
        replicas = f"{self.replicas} replica{'s' * (self.replicas > 1)}"
        return f"{replicas} of {self.shards} shard{'s' * (self.shards > 1)}" if self.is_sharded else replicas


def parse_key(key: Any) -> Key | None:
    found = KEY.fullmatch(str(key))
    return Key(found[1], int(found[2]), int(found[3])) if found else None


def own_keys(tree: dict[Any, Any]) -> dict[str, Key]:
    """Return the keys of a replica and of a rank in a dictionary, by their kind."""
    return {key.kind: key for key in map(parse_key, tree) if key}


@contextmanager
def loading_replicas(load: CheckpointLoad) -> Iterator[None]:
    """Adapt each state dict of a `ReplicaState` to the checkpoint that is loaded inside."""
    found = [(path, tree) for path, tree in find_dicts(load.state_dict) if len(own_keys(tree)) == 2]
    checkpoint = open_checkpoint(load.reader) if found else None
    if checkpoint is None:
        yield
        return
    resized = []
    for path, tree in found:
        replicas = SavedReplicas(checkpoint, path, tree, load)
        if replicas.prepare():
            resized.append(replicas)
    yield
    for replicas in resized:
        replicas.read_mean()


class SavedReplicas:
    """What a checkpoint holds for one `ReplicaState`.

    Args:
        checkpoint: is being loaded.
        prefix: the path of the state dict.
        template: the state dict of this rank, which receives the values.
        load: the call of `dcp.load`.
    """

    def __init__(
        self, checkpoint: SavedCheckpoint, prefix: Path, template: dict[str, Any], load: CheckpointLoad
    ) -> None:
        self._checkpoint = checkpoint
        self._prefix = prefix
        self._template = template
        self._load = load
        self._keys = own_keys(template)
        self._state = merged(*(template[str(key)] for key in self._keys.values()))
        self._holders: dict[Path, list[Key]] = {}
        for path in checkpoint.paths_below(prefix):
            if key := parse_key(path[0]):
                self._holders.setdefault(path[1:], []).append(key)
        for holders in self._holders.values():
            holders.sort()
        self._saved_keys = {key for holders in self._holders.values() for key in holders}

    def prepare(self) -> bool:
        """Prepare the template for `dcp.load`, and return whether `read_mean` has to follow.

        Raises:
            ValueError: the checkpoint lacks a replica or a tensor that is needed, or a tensor has another shape.
        """
        if not self._holders:
            # Without the option, dcp.load reports the missing keys.
            if self._load.allows_missing:
                self._warn("The checkpoint has no hvd.ReplicaState under this key, so none of it is restored.")
            return False
        is_resized = self._saved_layout != self._layout
        self._check_replicas(is_resized)
        self._compare_entries(is_resized)
        for key in self._keys.values():
            if is_resized:
                self._template[str(key)] = {}
            else:
                self._adopt_optimizers(key)
        return is_resized

    @property
    def _layout(self) -> Layout:
        has_shards = any(map(is_sharded, self._state["model"].values()))
        return Layout(self._keys["rank"].total, self._keys["replica"].total, has_shards)

    @property
    def _saved_layout(self) -> Layout:
        totals = {key.kind: key.total for key in self._saved_keys}
        return Layout(totals["rank"], totals.get("replica", totals["rank"]), "replica" in totals)

    def _check_replicas(self, is_resized: bool) -> None:
        total = self._saved_layout.ranks
        saved = {key.number for key in self._saved_keys if key.kind == "rank"}
        if len(saved) < total and (is_resized or self._keys["rank"].number not in saved):
            raise ValueError(
                f"The checkpoint holds only {len(saved)} of its {total} ranks. To save all of them into one folder, "
                "call hvd.init_device_mesh() first, and then dcp.save on every rank."
            )

    def _compare_entries(self, is_resized: bool) -> None:
        """Report the model's tensors and the optimizers that only the checkpoint or only this job has."""
        model = self._state["model"]
        saved = {path[1] if path[0] == "model" else path[0] for path in self._holders}
        own = {name for name, value in (model | self._state).items() if not is_empty(value)} - {"model"}
        if missing := sorted(own - saved):
            if self._load.allows_missing:
                self._warn(f"The checkpoint lacks {name_some(missing)}, which cannot be restored.")
            elif is_resized:
                raise collective_error(
                    f"The checkpoint lacks {name_some(missing)}. To load the rest, pass "
                    "planner=dcp.DefaultLoadPlanner(allow_partial_load=True)."
                )
        if unused := sorted(saved - own):
            self._warn(f"The checkpoint's {name_some(unused)} cannot be restored, because this job has no such entry.")
        for name, value in model.items() if is_resized else ():
            tensor = self._describe(("model", name))
            if isinstance(value, Tensor) and tensor is not None and tensor.shape != value.shape:
                raise collective_error(
                    f"{name!r} has shape {tuple(tensor.shape)} in the checkpoint, but {tuple(value.shape)} in the "
                    "model. Load the checkpoint into the model that saved it."
                )

    def _warn(self, text: str) -> None:
        if self._keys["rank"].number == 0:
            warn_user(text)

    def _describe(self, path: Path) -> Tensor | None:
        holders = self._holders.get(path)
        return self._checkpoint.describe(self._saved_path(holders[0], path)) if holders else None

    def _saved_path(self, holder: Key, path: Path) -> Path:
        return (*self._prefix, str(holder), *path)

    # The same layout

    def _adopt_optimizers(self, key: Key) -> None:
        """Give the optimizers in the template the saved entries: a parameter has no state before its first gradient."""
        own = self._template[str(key)]
        for name in self._saved_optimizers():
            own[name]["state"] = {}
            create = partial(self._create_own_target, key, name)
            for path, target in self._checkpoint.allocate(self._saved_path(key, (name,)), create).items():
                if self._has_place((name, *path)):
                    set_entry(own[name], path, target)

    def _create_own_target(self, key: Key, optimizer: str, path: Path, saved: Tensor) -> Tensor:
        return self._create_target((optimizer, *path), saved, may_shard=key.kind == "replica")

    def _saved_optimizers(self) -> list[str]:
        return sorted({path[0] for path in self._holders} & self._state.keys() - {"model"})

    def _has_place(self, path: Path) -> bool:
        """Return whether a saved entry belongs to a part of this job's model, or of one of its optimizers."""
        if path[0] == "model":
            return path[1] in self._state["model"]
        return path[0] in self._state and (path[1] != "state" or path[2] in self._state["model"])

    def _create_target(self, path: Path, saved: Tensor, may_shard: bool = True) -> Tensor:
        """Return the tensor that a saved one is read into: this rank's own if it has one, or else a new one."""
        own = get_entry(self._state, path)
        if isinstance(own, Tensor) and own.shape == saved.shape:
            return own
        if may_shard and path[1] == "state":
            return create_state_tensor(self._state["model"].get(path[2]), saved)
        return create_in_main_memory(path, saved)

    # Another layout

    @torch.no_grad()
    def read_mean(self) -> None:
        """Put the mean of the saved replicas into the template."""
        ranks = world.current() if self._load.is_collective else None
        sharding = ranks and find_sharding(ranks, filter(is_sharded, self._state["model"].values()))
        values = {}
        for path in sorted(filter(self._has_place, self._holders), key=str):
            saved = self._describe(path)
            target = None if saved is None else self._create_target(path, saved)
            if target is not None and self._is_averaged(path, target):
                self._average(path, target, ranks, sharding.peers if sharding and is_sharded(target) else ranks)
                values[path] = target
            else:
                source = self._saved_path(self._choose_holder(path), path)
                values[path] = self._checkpoint.read({source: target})[source]
        for name in self._saved_optimizers():
            self._state[name]["state"] = {}
        for path, value in values.items():
            set_entry(self._state, path, value)
        self._template[str(self._keys["rank"])] = {**self._state, "is_mean": True}
        if self._keys["rank"].number == 0:
            logger.info(f"the checkpoint has {self._saved_layout}; {self._layout} will continue from their mean")

    def _is_averaged(self, path: Path, tensor: Tensor) -> bool:
        if path[0] == "model":
            return is_inexact(tensor)
        is_plain_state = len(path) == 4 and path[1] == "state"
        return is_plain_state and is_averaged(str(path[3]), tensor, self._state["model"][path[2]].shape)

    def _choose_holder(self, path: Path) -> Key:
        """Return the first replica's holder of an entry. The state of the algorithm comes from the same shard."""
        holders = self._holders[path]
        shards = self._layout.shards
        if path[1] == "param_groups" and shards == self._saved_layout.shards:
            return holders[self._keys["rank"].number % shards]
        return holders[0]

    def _average(self, path: Path, target: Tensor, ranks: World | None, peers: World | None) -> None:
        """Write the mean of a tensor over the replicas that have it; the peers share the reading."""
        holders = self._holders[path]
        values = local(target)
        mean = ReplicaMean(values)

        def add(part: Sequence[Key]) -> None:
            for holder in part:
                self._checkpoint.read({self._saved_path(holder, path): target})
                mean.add(values)

        if ranks and peers:
            ranks.run_collectively(partial(add, holders[peers.rank :: peers.size]), RuntimeError)
            allreduce.sum_(peers, mean.total)
        else:
            add(holders)
        values.copy_(mean.result(len(holders)))


def create_state_tensor(parameter: Tensor | None, saved: Tensor) -> Tensor:
    """Return a target for a saved tensor in the state of a parameter, sharded as PyTorch's optimizers would do it."""
    if parameter is None or not is_sharded(parameter) or saved.dim() == 0:
        return create_in_main_memory((), saved)
    if saved.shape == parameter.shape:
        return torch.zeros_like(parameter.detach(), dtype=saved.dtype)
    return parameter.detach().new_zeros(saved.shape, dtype=saved.dtype)


def merged(first: dict[str, Any], second: dict[str, Any]) -> dict[str, Any]:
    """Return new nested dictionaries with the values of both."""
    result = {**first, **second}
    for key in first.keys() & second.keys():
        result[key] = merged(first[key], second[key])
    return result


def is_empty(value: Any) -> bool:
    """Return whether a value leaves no entry in a checkpoint."""
    return isinstance(value, dict) and all(map(is_empty, value.values()))


def name_some(names: Sequence[str]) -> str:
    """Return the first name, and how many more there are."""
    return repr(names[0]) if len(names) == 1 else f"{names[0]!r} and {len(names) - 1} more"
