"""Simulated replicas that take the places of dead ones."""

from __future__ import annotations

import copy
from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from hvd_gossip.sim.stack import mean

__all__ = ["add_replicas"]


def add_replicas(state: Mapping[str, Any], numbers: Sequence[int], n: int) -> dict[str, Any]:
    """Return the state of a simulator with more replicas: the new ones are the mean of the others.

    Each new replica has the optimizer of one of the others, and the algorithm begins anew.

    Args:
        state: what `Simulator.state_dict` has returned, with an optimizer for each replica.
        numbers: the numbers of its replicas when they began.
        n: the number of replicas that the new state has.
    """

    def extend(value: Tensor) -> Tensor:
        return torch.cat([value, mean(value).expand(n - len(numbers), *value.shape[1:])])

    return {
        **state,
        "parameters": [extend(buffer) for buffer in state["parameters"]],
        "state": {name: extend(value) for name, value in state["state"].items()},
        **{name: [state[name][i % len(numbers)] for i in range(n)] for name in ("own", "changes") if name in state},
        # An optimizer uses the tensors that it loads.
        "optimizers": [copy.deepcopy(state["optimizers"][replica % len(numbers)]) for replica in range(n)],
        "random": {i: state["random"][number] for i, number in enumerate(numbers) if number in state["random"]},
        "algorithm": None,
        "mean_gradients": {},
    }
