"""The state of a distributed optimizer in torch.distributed.checkpoint.

`get_state_dict` and `set_state_dict` keep only the entries "state" and "param_groups" of an optimizer. A new entry
there would make `dcp.load` refuse every checkpoint that lacks it, so our state travels as an attribute of a
hyperparameter instead.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
import torch.distributed as dist

from hvd_gossip.utils.torch_internals import (
    is_called_by_checkpoint,
    is_flattening_optimizer_state,
    save_from_lowest_rank,
)
from hvd_gossip.utils.user_warning import warn_user

__all__ = ["LACKS_STATE", "OptionWithState", "attach_state", "detach_state", "save_first_replica"]

LACKS_STATE = "This checkpoint lacks the state of the algorithm and its step count, so both are reset."


class OptionWithState(float):
    """A hyperparameter with the entry "hvd_gossip" of a state dict; checkpoints store the name of this class."""

    state: dict[str, Any]


torch.serialization.add_safe_globals([OptionWithState])


def save_first_replica() -> None:
    """Let a checkpoint that keeps one copy of each tensor take all of them from the first replica.

    PyTorch assumes that replicas are equal, and spreads the writing over them. Adam would then resume with the momentum
    of one replica and the second moment of another, which can make its updates a million times too long.
    """
    if dist.is_available() and dist.is_initialized():
        save_from_lowest_rank()


def attach_state(state_dict: dict[str, Any]) -> None:
    """Let the entry "hvd_gossip" survive `get_state_dict`, if that is the caller."""
    if not is_called_by_checkpoint():
        return
    state = state_dict["hvd_gossip"]
    if is_flattening_optimizer_state():
        # A flat state dict repeats the hyperparameters for every parameter.
        del state["names"]
        if state["algorithm"]:
            warn_user(
                f"The state of algorithm {state['method']!r} is not saved with flatten_optimizer_state_dict=True. "
                "Remove that option, or save optimizer.state_dict()."
            )
            return
    group = state_dict["param_groups"][0]
    if name := next((name for name, value in group.items() if isinstance(value, float)), None):
        group[name] = OptionWithState(group[name])
        group[name].state = state


def detach_state(state_dict: Mapping[str, Any]) -> dict[str, Any]:
    """Return a state dict as the optimizer returned it, before `get_state_dict` dropped the entry "hvd_gossip"."""
    restored = dict(state_dict)
    # An optimizer that combines others may have a format of its own.
    if "param_groups" in state_dict:
        restored["param_groups"] = [dict(group) for group in state_dict["param_groups"]]
    for group in restored.get("param_groups", ()):
        for name, value in group.items():
            if isinstance(value, OptionWithState):
                group[name] = float(value)
                restored.setdefault("hvd_gossip", value.state)
    if "hvd_gossip" not in restored and is_called_by_checkpoint():
        warn_user(LACKS_STATE)
    return restored
