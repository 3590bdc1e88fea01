"""The state of a training run, from whose last commit the ranks continue when others come or go."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

import torch
from torch import nn

from hvd_gossip.comm.collectives.operation import HorovodInternalError
from hvd_gossip.comm.runtime import world
from hvd_gossip.membership import link
from hvd_gossip.torch.collective_ops.allreduce import allreduce
from hvd_gossip.torch.collective_ops.objects import broadcast_object, dump, load_object
from hvd_gossip.torch.collective_ops.reduce_op import Max, Sum
from hvd_gossip.torch.elastic.attributes import put_back, save_and_collect
from hvd_gossip.torch.elastic.handlers import (
    ModelStateHandler,
    OptimizerStateHandler,
    SamplerStateHandler,
    StateDictHandler,
    StateHandler,
    find_handler,
    get_handler_registry,
    set_handler_registry,
)
from hvd_gossip.torch.elastic.snapshots import Snapshots
from hvd_gossip.torch.gossip_optimizer import GossipOptimizer
from hvd_gossip.utils.signals import handle_pending
from hvd_gossip.utils.user_warning import warn_user

__all__ = [
    "HostsUpdatedInterrupt",
    "ModelStateHandler",
    "ObjectState",
    "OptimizerStateHandler",
    "SamplerStateHandler",
    "State",
    "StateHandler",
    "TorchState",
    "get_handler_registry",
    "set_handler_registry",
]

HOSTS_REMOVED = 1
"""The value of Horovod's `HostUpdateResult.removed`."""


class HostsUpdatedInterrupt(RuntimeError):  # noqa: N818
    """Raised on all ranks by `commit` and `check_host_updates` when the hosts change. `run` handles it.

    Args:
        skip_sync: Whether the ranks need not synchronize their states afterwards.
    """

    def __init__(self, skip_sync: bool = False) -> None:
        super().__init__("The hosts of the job have changed. Call commit() inside a function with @hvd.elastic.run.")
        self.skip_sync = skip_sync


class Tracking:
    """What `run` and a state know about each other.

    Attributes:
        snapshots: of the state.
        callbacks: to call after a reset.
        updates: the changes of hosts that `on_hosts_updated` has been told of since the last check.
        deaths: the number of recoveries that the state has been reset for, or None outside of `run`.
        number: of the last commit.
        is_preempted: whether this rank has received a signal to leave.
        publish: lets a commit outlive this process, given the attributes that a subclass has saved, or None.
        source: the number of the call whose state this was last, or None.
        is_frozen: whether commits do nothing, because the call has returned in an earlier attempt.
    """

    def __init__(self) -> None:
        self.snapshots = Snapshots()
        self.callbacks: list[Callable[[], Any]] = []
        self.updates: list[int] = []
        self.deaths: int | None = None
        self.number = 0
        self.is_preempted = False
        self.publish: Callable[[Any], None] | None = None
        self.source: int | None = None
        self.is_frozen = False

    def vote(self) -> HostsUpdatedInterrupt | None:
        """Wait for all ranks, and return what they have to raise if the hosts change.

        Raises:
            HorovodInternalError: a rank has died, so the steps since the last commit lack its samples.
        """
        handle_pending()
        must_leave = self.deaths is not None and (self.is_preempted or link.is_asked_to_leave())
        needs_sync = must_leave or any(update != HOSTS_REMOVED for update in self.updates)
        own = torch.tensor([must_leave or bool(self.updates), needs_sync, self.number], device="cpu")
        has_changed, needs_sync, self.number = allreduce(own, op=Max, name="hvd.elastic.commit").tolist()
        if has_changed:
            # Ranks in `hvd.join` add zeros and cannot be interrupted, so the change waits for them.
            voters = allreduce(torch.ones(1, device="cpu"), op=Sum, name="hvd.elastic.voters")
            has_changed = int(voters) == world.current().size
        if has_changed:
            self.updates = []
        if self.deaths is not None and self.deaths != count_deaths():
            raise HorovodInternalError("A rank has died since the last commit.")
        return HostsUpdatedInterrupt(not needs_sync) if has_changed else None


def is_accumulating(value: Any) -> bool:
    """Return whether a value is a distributed optimizer between two backward passes of one step."""
    if not isinstance(value, GossipOptimizer):
        return False
    return value.backward_passes_per_step > 1 and value.gossip.backward_passes.have_begun


def count_deaths() -> int:
    recovery = world.current().recovery
    return len(recovery.losses) if recovery else 0


class State:
    """The base class of states. A subclass implements `save`, `restore` and `sync`.

    Keep the saved copy in attributes. A restarted job gets these attributes back, and calls `restore`.

    Args:
        bcast_object: The function that sends an object from rank 0 to all ranks.
        get_rank: Accepted for compatibility with Horovod.
    """

    def __init__(self, bcast_object: Callable[[Any], Any] = broadcast_object, get_rank: Any = None) -> None:
        self._bcast_object = bcast_object
        self._rank = get_rank or (lambda: world.current().rank)
        self._tracking = Tracking()

    def register_reset_callbacks(self, callbacks: Iterable[Callable[[], Any]]) -> None:
        """Register functions to call after ranks have come or gone, for example to rescale the learning rate."""
        self._tracking.callbacks.extend(callbacks)

    def on_reset(self) -> None:
        """Call `reset`, and then the registered functions."""
        self._tracking.updates = []
        self.reset()
        for callback in self._tracking.callbacks:
            callback()

    def on_hosts_updated(self, timestamp: float, update_res: int) -> None:
        """Let the next `commit` or `check_host_updates` raise `HostsUpdatedInterrupt`."""
        self._tracking.updates.append(int(update_res))

    def commit(self) -> None:
        """Save the state in host memory, and check whether the hosts change. All ranks must call it.

        It waits for all ranks and copies the whole state once, so call it only every so many steps. A failure loses
        the steps since the last call.

        Raises:
            HostsUpdatedInterrupt: If the hosts change.
        """
        # No rank may overwrite its last commit but one while another rank may still need that.
        interrupt = self._tracking.vote()
        self._commit()
        if not self._tracking.is_frozen:
            link.count_commit()
        if interrupt:
            raise interrupt

    def _commit(self) -> None:
        tracking = self._tracking
        if tracking.is_frozen:
            return
        tracking.number += 1
        if tracking.publish and any(map(is_accumulating, self._values())):
            warn_user(
                "A commit holds no gradients, so a restart loses those that have accumulated since the last step. Call "
                "state.commit() and state.check_host_updates() only after optimizer.step()."
            )
        if tracking.publish is None:
            self.save()
        else:
            tracking.publish(save_and_collect(self, self.save, self._own_attributes()))

    def _own_attributes(self) -> set[str]:
        """Return the attributes that `_commit` leaves out."""
        return {"_bcast_object", "_rank", "_tracking"}

    def _resume(self, attributes: dict[str, Any]) -> None:
        """Continue from the commit of another process, whose snapshot has been loaded."""
        put_back(self, attributes)
        self.restore()

    def _named_values(self) -> dict[str, Any]:
        """Return the objects among which the models and the optimizers are."""
        return dict(vars(self))

    def _values(self) -> list[Any]:
        return list(self._named_values().values())

    def check_host_updates(self) -> None:
        """Check whether the hosts change, without the cost of a copy. All ranks must call it.

        Raises:
            HostsUpdatedInterrupt: If they do. No step is lost, since `run` then commits the state.
        """
        if interrupt := self._tracking.vote():
            raise interrupt

    def save(self) -> None:
        """Save the state in host memory."""
        raise NotImplementedError

    def restore(self) -> None:
        """Undo all changes since the last `commit` or `save`."""
        raise NotImplementedError

    def sync(self) -> None:
        """Give all ranks the state of rank 0."""
        raise NotImplementedError

    def reset(self) -> None:
        """Adapt to another number of ranks, before `sync`. By default this does nothing."""


class ObjectState(State):
    """A state of picklable Python objects.

    Args:
        bcast_object: As for `State`.
        get_rank: As for `State`.
        kwargs: The objects, which become attributes of the state.

    Example:
        >>> state = ObjectState(epoch=0, losses=[])
        >>> state.losses.append(0.5)
        >>> state.restore()
        >>> state.losses
        []
    """

    def __init__(
        self, bcast_object: Callable[[Any], Any] = broadcast_object, get_rank: Any = None, **kwargs: Any
    ) -> None:
        super().__init__(bcast_object, get_rank)
        self._names = list(kwargs)
        for name, value in kwargs.items():
            setattr(self, name, value)
        self._take_snapshot()

    def _objects(self) -> dict[str, Any]:
        return {name: getattr(self, name) for name in self._names}

    def _set_objects(self, objects: dict[str, Any]) -> None:
        for name, value in objects.items():
            setattr(self, name, value)

    def _take_snapshot(self) -> None:
        self._tracking.snapshots.write({"objects": dump(self._objects())})

    def _own_attributes(self) -> set[str]:
        return {*super()._own_attributes(), "_names", *self._names}

    def save(self) -> None:
        self._take_snapshot()

    def restore(self) -> None:
        self._load_snapshot(self._tracking.snapshots.read())

    def _load_snapshot(self, snapshot: dict[str, Any]) -> None:
        self._set_objects(load_object(snapshot["objects"]))

    def sync(self) -> None:
        self._set_objects(self._bcast_object(self._objects()))
        self._take_snapshot()


class TorchState(ObjectState):
    """The state of a PyTorch training run.

    Args:
        model: A model, or None.
        optimizer: An optimizer, or None.
        kwargs: Further values, which become attributes of the state. Models, optimizers, samplers and other objects
            with `state_dict` and `load_state_dict` are restored in place. Any other value is pickled.

    Raises:
        ValueError: If a model is sharded, or a value cannot be pickled.

    Example:
        >>> import hvd_gossip.torch as hvd
        >>> hvd.init()
        >>> state = hvd.elastic.TorchState(nn.Linear(2, 1), batch=0)
        >>> state.batch = 10
        >>> state.commit()
        >>> state.batch = 11
        >>> state.restore()
        >>> state.batch
        10
    """

    def __init__(
        self, model: nn.Module | None = None, optimizer: torch.optim.Optimizer | None = None, **kwargs: Any
    ) -> None:
        # A scheduler is loaded after its optimizer.
        values = {"model": model, "optimizer": optimizer, **kwargs}
        handlers = {name: handler for name, value in values.items() if (handler := find_handler(value))}
        vars(self).update({name: handler.value for name, handler in handlers.items()})
        self._handlers = handlers
        self._is_resuming = False
        super().__init__(**{name: value for name, value in values.items() if name not in handlers})

    def __setattr__(self, name: str, value: Any) -> None:
        if handler := vars(self).get("_handlers", {}).get(name):
            handler.set_value(value)
        super().__setattr__(name, value)

    def _own_attributes(self) -> set[str]:
        return {*super()._own_attributes(), "_handlers", "_is_resuming", *self._handlers}

    def _named_values(self) -> dict[str, Any]:
        return {name: handler.value for name, handler in self._handlers.items()}

    def _take_snapshot(self) -> None:
        state_dicts = {}
        attributes = {}
        for name, handler in self._handlers.items():
            if isinstance(handler, StateDictHandler) and handler.needs_no_copy:
                state_dicts[name] = handler.value.state_dict()
                handler.saved = None
            elif self._tracking.publish is None:
                handler.save()
            else:
                attributes[name] = save_and_collect(handler, handler.save, {"value"})
        snapshot = {"objects": dump(self._objects()), "state_dicts": state_dicts, "handlers": dump(attributes)}
        self._tracking.snapshots.write(snapshot)

    def _resume(self, attributes: dict[str, Any]) -> None:
        self._is_resuming = True
        try:
            super()._resume(attributes)
        finally:
            self._is_resuming = False

    def _load_snapshot(self, snapshot: dict[str, Any]) -> None:
        state_dicts = snapshot["state_dicts"]
        attributes = load_object(snapshot["handlers"]) if self._is_resuming else {}
        if self._is_resuming and (odd := self._handlers.keys() ^ {*state_dicts, *attributes}):
            raise ValueError(f"The commit belongs to another script: only one of their states has {min(odd)!r}.")
        has_other_ranks = self._is_resuming or self._tracking.deaths not in (None, count_deaths())
        for name, handler in self._handlers.items():
            if name in attributes:
                put_back(handler, attributes[name])
            if isinstance(handler, StateDictHandler) and name in state_dicts and handler.saved is None:
                handler.load(state_dicts.pop(name), has_other_ranks)
            else:
                handler.restore()
        super()._load_snapshot(snapshot)

    def sync(self) -> None:
        for handler in self._handlers.values():
            handler.sync()
        super().sync()
