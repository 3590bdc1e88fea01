"""The parameters that a distributed optimizer trains."""

from __future__ import annotations

import weakref
from collections.abc import Mapping
from contextlib import AbstractContextManager
from operator import is_
from typing import Any

import torch
from torch import Tensor

from hvd_gossip.algorithms.feedback.trained import wholes_of
from hvd_gossip.algorithms.kept_weights import KeptWeights
from hvd_gossip.comm.runtime.collective_checks import collective_error
from hvd_gossip.comm.runtime.world import World
from hvd_gossip.mixing.layout import check_tensors, kinds_of
from hvd_gossip.torch.engine.pairing import check_unnamed, sort_groups_that_differ
from hvd_gossip.torch.engine.trained_parameters import TrainedParameters, parameters_of
from hvd_gossip.utils.tensors import FormCache

__all__ = ["OptimizerParameters"]


class OptimizerParameters:
    """Follows the trained parameters of an optimizer, while the script freezes, adds or converts them.

    Args:
        optimizer: The optimizer. It is not kept alive, so that dropping it frees its memory at once.
        names: The parameters' names by id.
        world: The ranks, which must all have the same parameters.

    Attributes:
        trained: Finds the parameters of the next step.
        tensors: The parameters that `select` has found.
        wholes: These parameters as the script knows them, which is not as shards.
        ids: The ids of `tensors`. This stays the same object.
        whole_ids: The ids of `wholes`.
        positions: Their positions in the optimizer.
        kept_weights: The weights that the optimizer keeps besides the parameters. They follow the averages.
        sorts_new_groups: Whether `select` may sort the groups that the script has added.
    """

    def __init__(self, optimizer: torch.optim.Optimizer, names: Mapping[int, str], world: World) -> None:
        self.optimizer_reference = weakref.ref(optimizer)
        self.names = names
        self._world = world
        self.trained = TrainedParameters(optimizer)
        self.tensors: list[Tensor] = []
        self.wholes: list[Tensor] = []
        self.ids: set[int] = set()
        self.whole_ids: set[int] = set()
        self.positions: list[int] = []
        self.kept_weights = KeptWeights(None)
        self.sorts_new_groups = True
        self._is_averaged = False
        self._kinds: list[Any] | None = None
        self._kind_cache = FormCache[list[Any]]()

    def set_averaged(self, is_averaged: bool) -> None:
        """Note whether averages change the parameters. They do not if gradients are averaged instead."""
        if is_averaged != self._is_averaged:
            self._is_averaged = is_averaged
            self.kept_weights = KeptWeights(self.optimizer if is_averaged else None)

    @property
    def optimizer(self) -> torch.optim.Optimizer:
        """The optimizer whose parameters are trained."""
        optimizer = self.optimizer_reference()
        assert optimizer is not None
        return optimizer

    def find_trained(self) -> list[Tensor]:
        """Return the parameters that the next step averages, each once. Others are neither moved nor sent."""
        return self.trained.find(self.optimizer)

    def have_changed(self) -> bool:
        """Return whether the next step has other parameters than `tensors`, or other shapes, dtypes or devices."""
        found = self.find_trained()
        if not all(map(is_, found, self.tensors)):
            return True
        return kinds_of(found, self._kind_cache) != self._kinds

    def select(self) -> None:
        """Continue with the parameters of the next step, on all ranks together.

        Raises:
            ValueError: on every rank, when the parameters differ between ranks in shape, dtype or order.
        """
        if self._kinds is not None and self.sorts_new_groups:
            sort_groups_that_differ(self._world, self.optimizer, self.names)
        tensors = self.trained.initial(self.optimizer) if self._kinds is None else self.find_trained()
        self._world.run_collectively(lambda: check_tensors(tensors))
        name = "a parameter added later"
        # A rank that lacks a parameter would average other values than its neighbors, and nobody would notice.
        described = [(self.names.get(id(p), name), tuple(p.shape), str(p.dtype)) for p in tensors]
        self._check_same(described)
        check_unnamed(self._world, [p for p in tensors if id(p) not in self.ids], self.names)
        self.tensors = tensors
        self.wholes = wholes_of(tensors)
        self.whole_ids = set(map(id, self.wholes))
        self._kinds = kinds_of(tensors, self._kind_cache)
        self.ids.clear()
        self.ids.update(map(id, tensors))
        self.positions = [index for index, p in enumerate(parameters_of(self.optimizer)) if id(p) in self.ids]

    def _check_same(self, described: list[tuple[str, tuple[int, ...], str]]) -> None:
        what = "the list of trained parameters (name, shape, dtype)"
        if self._world.is_same(described, f"compare {what}"):
            return
        if self._world.is_same(sorted(described), f"compare {what}"):
            raise collective_error(
                "The order of the optimizer's parameters differs between ranks, as when they come from a set. Sort "
                "them by name."
            )
        self._world.check_same(what, described)

    def following_average(self) -> AbstractContextManager[None]:
        """Return a context for an average between two steps, which the optimizer's own weights have to follow."""
        return self.kept_weights.following(self.optimizer_reference())

    def state_dict(self) -> dict[str, Any]:
        """Return this object's entries of the runner's state."""
        state: dict[str, Any] = {}
        if self.trained.unaveraged:
            state["unaveraged"] = dict(self.trained.unaveraged)
        if self.kept_weights.is_custom:
            state["kept_weights"] = self.kept_weights.state_dict()
        return state

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Load these entries."""
        self.trained.unaveraged = dict(state.get("unaveraged", {}))
        if "kept_weights" in state and self.kept_weights.is_custom:
            self.kept_weights.load_state_dict(state["kept_weights"])
