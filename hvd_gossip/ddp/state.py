"""What the hooks keep from step to step: a mean for each bucket, which follows the buckets when they are rebuilt."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import cache, partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.futures import Future
from torch.nn import Module
from torch.optim.optimizer import Optimizer
from torch.utils.weak import WeakIdKeyDictionary

from hvd_gossip.algorithms.method_choice import needs_exact_means
from hvd_gossip.balance.monitor import REMEDIES, Obstacle, Remedy, StepMonitor, StepTimes
from hvd_gossip.comm.transport.batches import BatchBackend
from hvd_gossip.comm.transport.maxima import GroupMaxima
from hvd_gossip.comm.transport.script_group import ScriptGroup
from hvd_gossip.compression.fingerprints import checksums
from hvd_gossip.ddp.fusion import Fusion
from hvd_gossip.ddp.means import Members, VectorMean, average_parts, match_means
from hvd_gossip.mean_gradients import payoff
from hvd_gossip.mean_gradients.exchange import Compression, Network
from hvd_gossip.mixing.dtypes import INT4, as_real
from hvd_gossip.mixing.traffic import Traffic
from hvd_gossip.utils import accelerator
from hvd_gossip.utils.logs import get_logger
from hvd_gossip.utils.timer import Blocked, timer
from hvd_gossip.utils.torch_internals import (
    broadcast_buffers_early,
    call_after_backward,
    disable_dynamo,
    find_data_parallel,
    is_in_backward,
    local_tensor,
    observe_steps,
    sparse_entries,
    waits_only_at_end,
)
from hvd_gossip.utils.user_warning import warn_user

__all__ = ["Int4State"]

logger = get_logger(__name__)

FORMAT = 2
"""Format 1 has no fused buckets."""
COMPRESSIONS: dict[str, Compression] = {"auto": "auto", "int4": INT4, "none": None}
HINTS = {"str": " Did you mean `compression=`?", "DeviceMesh": " Use its method get_group()."}
HOOK_REMEDIES = REMEDIES | {
    Remedy.BALANCE: "Use hvd_gossip.ddp.BalancedLoader, which gives slow ranks smaller batches.",
    Remedy.GOSSIP: 'Use hvd.DistributedOptimizer with algorithm="gossip", which absorbs varying step times.',
}
PIECE_LENGTH = 12 << 20
"""Longer buckets, such as DDP's first one, are averaged in pieces to bound the memory. This is part of the format."""

_exact_parameters = WeakIdKeyDictionary()
"""The parameters for which L-BFGS has begun a step."""


class Int4State:
    """The state of `int4_hook` and `register_fsdp_hook`. It may be created before the process group is.

    It can be saved with `state_dict`, or be pickled like PyTorch's `PowerSGDState`. A pickle omits the process group.
    Parameters that L-BFGS trains get exact means, whatever `compression` is.

    Args:
        process_group: the ranks that average their gradients (default: all ranks).
        compression: with "auto", the mean is exact within a node and takes 4 bits between nodes. With "int4", it takes
            4 bits between all ranks. With "none", it is DDP's own, and the hook only times the steps.

    Raises:
        TypeError: If `process_group` is not a process group.
        ValueError: If `compression` is unknown.
    """

    def __init__(self, process_group: dist.ProcessGroup | None = None, compression: str = "auto") -> None:
        if compression not in COMPRESSIONS:
            raise ValueError(f'compression must be "auto", "int4" or "none", but got {compression!r}.')
        if not isinstance(process_group, dist.ProcessGroup | None):
            hint = HINTS.get(type(process_group).__name__, "")
            raise TypeError(f"process_group must be a process group, but got {type(process_group).__name__}.{hint}")
        self.process_group = process_group
        self.compression = compression
        self._traffic = Traffic()
        has_all_ranks = process_group is None or process_group.size() == dist.get_world_size()
        self._monitor = StepMonitor(None if has_all_ranks else Obstacle.SUBGROUP)
        self._monitor.remedies = HOOK_REMEDIES
        self._connection: tuple[ScriptGroup, Network] | None = None
        self._means: dict[Members, VectorMean] = {}
        # Keeping the parameters keeps their ids from being reused.
        self._numbers: dict[int, tuple[int, object]] = {}
        self._first_buckets: set[Members] = set()
        self._loaded: Mapping[str, Any] | None = {}
        self._has_told = False
        self._is_payoff_due = False
        self._has_met_lbfgs = False
        watch_optimizers()

    @property
    def bytes_sent(self) -> int:
        """The bytes of gradients that this rank has sent to other ranks."""
        return self._traffic.bytes

    def step_times(self) -> StepTimes | None:
        """Return the same as `optimizer.step_times()` does for DistributedDataParallel. With FSDP2, return None."""
        return self._monitor.step_times()

    def average(self, gradients: Tensor, parameters: Sequence[object], is_last: bool = False) -> Future[Tensor]:
        """Start to replace the flat gradients of some parameters, or of a module, by their mean, on all ranks."""
        if self._connection is None:
            self._connection = self._connect(gradients.device, parameters)
        group, network = self._connection
        if self._loaded is not None:
            self._load(upgrade(self._loaded), group, network)
            self._loaded = None
        if not accelerator.is_capturing(gradients):
            self._time_bucket(gradients, is_last)
        if network.packed_depth is None or group.size == 1 or gradients.is_sparse or self._is_exact(parameters):
            if is_last:
                self._fusion.send(self._prepare)
            sent = sparse_entries(gradients)[1] if gradients.is_sparse else gradients
            self._traffic.count_allreduce(sent, group.size)
            return group.start_mean(gradients)
        if accelerator.is_capturing(gradients):
            raise RuntimeError(
                "The 4-bit hook cannot be captured in a CUDA graph, because its state moves in each step. Capture only "
                "the model, with torch.cuda.make_graphed_callables."
            )
        return self._fusion.add(gradients, parameters, is_last, self._prepare)

    def _is_exact(self, parameters: Sequence[object]) -> bool:
        if not _exact_parameters or not any(parameter in _exact_parameters for parameter in tensors_of(parameters)):
            return False
        if dist.get_rank() == 0 and not self._has_met_lbfgs:
            logger.info("the hook switches to exact means, since L-BFGS does not converge well with 4 bits")
        self._has_met_lbfgs = True
        return True

    def _time_bucket(self, gradients: Tensor, is_last: bool) -> None:
        if self._is_payoff_due:
            # Only before the first bucket of a step is the network idle.
            self._is_payoff_due = False
            self._report_payoff(gradients)
        if not gradients.is_sparse:
            self._payoff.note_bucket(gradients.numel())
        if is_last:
            self._is_payoff_due = self._payoff.end_step() and not self._has_met_lbfgs
            self._end_step(gradients)

    def _report_payoff(self, like: Tensor) -> None:
        assert self._connection is not None
        group, network = self._connection
        if network.packed_depth is None:
            own = partial(trial_allreduce, group, like.dtype.to_real())
        else:
            own = partial(trial_in_turn, group, network)
        estimate = self._payoff.estimate(like, own, partial(trial_allreduce, group, torch.bfloat16), group.allgather)
        if dist.get_rank() == 0 and (step := self._monitor.typical_step):
            # PyTorch refuses its hook for bfloat16 without NCCL.
            hook = "fp16_compress_hook" if group.blocks_host else "bf16_compress_hook"
            advice = payoff.Advice(f"register PyTorch's {hook} instead", 'pass compression="auto" to Int4State')
            logger.info(payoff.describe(estimate, *step, advice))

    def _end_step(self, gradients: Tensor) -> None:
        """Count the time from the last bucket to the end of the backward pass as blocked."""
        # A rank that has joined calls the hook without a backward pass.
        has_data = is_in_backward()
        if has_data:
            # On a CPU, the backward pass runs in the thread that trains.
            if not accelerator.has_streams(gradients):
                timer.follow_thread()
            timer.set_blocked(True)
            # DistributedDataParallel waits in a callback that it adds after this one, so ours has to queue again.
            call_after_backward(partial(call_after_backward, unblock))
        self._monitor.end_step(gradients, has_data)

    def _connect(self, device: torch.device, parameters: Sequence[object]) -> tuple[ScriptGroup, Network]:
        group = ScriptGroup(self.process_group, device)
        models = find_data_parallel(parameters[0])
        # A hook of the script's that calls ours might wait for a bucket that is held back.
        fusable = [model for model in models if waits_only_at_end(model, "int4_hook", self)]
        reports = group.allgather((self.compression, checksums_of(parameters), bool(fusable)))
        compressions, replicas, may_fuse = zip(*reports, strict=True)
        if len(set(compressions)) > 1:
            raise ValueError("The ranks have passed different values of `compression` to Int4State.")
        # Replicas may differ for a moment, as in sharpness-aware training.
        if len(set(replicas)) > 1 and not all(group.allgather(is_replicated(parameters[0], self.process_group))):
            raise ValueError(
                "The ranks of Int4State's process group have different parameters, so they are not replicas of one "
                "model. Pass the group that DistributedDataParallel uses, or start all replicas from the same weights."
            )
        self._monitor.connect(GroupMaxima(group))
        self._fusion = Fusion(group, fusable[0] if all(may_fuse) else None)
        for model in models:
            if any(True for _ in model.buffers()):
                model.register_forward_pre_hook(wait_for_buffers)
        backend = BatchBackend(group)
        # Gloo cannot send from a GPU.
        backend.needs_staging = group.blocks_host
        network = Network(group.rank, group.nodes, COMPRESSIONS[self.compression], backend, self._traffic)
        self._payoff = payoff.Payoff(network)
        if dist.get_rank() == 0 and group.size > 1:
            logger.info(describe(self.compression, len(set(group.nodes))))
        return group, network

    def _prepare(self, buckets: Sequence[Tensor], parameters: Sequence[Any]) -> Callable[[], None]:
        """Return the function that averages some buckets together."""
        vectors = list(map(as_real, buckets))
        lengths = [vector.numel() for vector in vectors]
        is_new = id(parameters[0]) not in self._numbers
        ids = list(map(id, parameters))
        for identity, parameter in zip(ids, parameters, strict=True):
            if identity not in self._numbers:
                self._numbers[identity] = (len(self._numbers), parameter)
        members = tuple([self._numbers[identity][0] for identity in ids])
        if is_new:
            self._first_buckets.add(members)
        if members in self._means and self._means[members].lengths == lengths:
            return partial(self._means[members].run, vectors)
        old = {key: mean for key, mean in self._means.items() if not set(members).isdisjoint(key)}
        if members in self._first_buckets and (parts := match_means(vectors, parameters, members, old)):
            return partial(average_parts, parts)
        if any(mean.is_loaded for mean in old.values()):
            self._tell_of_misfit("this model's buckets")
        for key in old:
            del self._means[key]
        self._means[members] = self._create_mean(lengths)
        return partial(self._means[members].run, vectors)

    def _create_mean(self, lengths: Sequence[int]) -> VectorMean:
        assert self._connection is not None
        _, network = self._connection
        return VectorMean(network, lengths, max(PIECE_LENGTH, 2 * self._fusion.length))

    # Checkpoints

    def state_dict(self) -> dict[str, Any]:
        """Return the quantization scales and the residuals of this rank's share of the gradients."""
        if self._loaded is not None or self._connection is None:
            return dict(self._loaded or {})
        group, network = self._connection
        buckets = []
        for members, mean in sorted(self._means.items()):
            pieces = [piece.state_dict() for piece in mean.pieces]
            buckets.append({"members": list(members), "lengths": mean.lengths, "age": mean.age, "pieces": pieces})
        return {
            "format": FORMAT,
            "rank": [group.rank, group.size],
            "share": network.share,
            "fused_length": self._fusion.length,
            "buckets": buckets,
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue from a state in the next backward pass. Once training has begun, all ranks must call this.

        Resuming is exact if each rank loads its own state. Otherwise the ranks lose only their residuals, or
        learn the scales anew.

        Raises:
            TypeError: If `state` is not a dictionary.
            ValueError: If it is not a state of `Int4State`, or one from a later release.
        """
        if not isinstance(state, Mapping):
            raise TypeError(f"Expected the result of Int4State.state_dict(), but got {type(state).__name__}.")
        if state and (state.get("format") not in (1, FORMAT) or not {"rank", "share", "buckets"} <= state.keys()):
            raise ValueError(
                f"Expected the result of Int4State.state_dict() in format 1 or {FORMAT}, but got a dictionary with the "
                f"keys {list(state)[:4]} and the format {state.get('format')}."
            )
        self._loaded = state
        self._has_told = False

    def _load(self, state: Mapping[str, Any], group: ScriptGroup, network: Network) -> None:
        """Take a state, on all ranks together. Ranks with different scales would decode different means."""
        buckets = state.get("buckets", []) if list(state.get("share", ())) == network.share else []
        outline = repr([(b["members"], b["lengths"], b["age"], state["fused_length"]) for b in buckets])
        reports = group.allgather((bool(state), outline, network.share[0], checksums_of_sizes(buckets)))
        have_state, outlines, places, sums = zip(*reports, strict=True)
        self._means = {}
        if len(set(outlines)) > 1 or len(set(zip(places, sums, strict=True))) > len(set(places)):
            buckets = []
        if not self._fusion.adopt(state["fused_length"] if buckets else None):
            buckets = []
        if any(have_state) and not buckets and network.packed_depth is not None:
            self._tell_of_misfit("all ranks")
        for bucket in buckets:
            mean = self._create_mean(bucket["lengths"])
            mean.age = bucket["age"]
            mean.is_loaded = True
            for piece, entry in zip(mean.pieces, bucket["pieces"], strict=True):
                piece.load_state_dict(entry, is_own=list(state["rank"]) == [group.rank, group.size])
            self._means[tuple(bucket["members"])] = mean

    def _tell_of_misfit(self, what: str) -> None:
        if dist.get_rank() == 0 and not self._has_told:
            logger.info(f"the loaded state of the 4-bit hook does not fit {what}, so the scales are learned anew")
        self._has_told = True

    def __getstate__(self) -> dict[str, Any]:
        has_own_group = self.process_group not in (None, dist.group.WORLD)
        return {"compression": self.compression, "has_own_group": has_own_group, "state": self.state_dict()}

    def __setstate__(self, state: Mapping[str, Any]) -> None:
        Int4State.__init__(self, compression=state["compression"])
        self.load_state_dict(state["state"])
        if state["has_own_group"]:
            warn_user("A pickled Int4State has lost its process group. Set `state.process_group` before you use it.")


def upgrade(state: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return a state in the current format."""
    if state.get("format") != 1:
        return state
    buckets = [{**bucket, "lengths": [bucket["length"]]} for bucket in state["buckets"]]
    return {**state, "format": FORMAT, "fused_length": 0, "buckets": buckets}


@cache
def watch_optimizers() -> None:
    """Learn of L-BFGS before it evaluates its closure. A communication hook is not told about the optimizer."""
    observe_steps(note_step)


def note_step(optimizer: Optimizer, *_: object) -> None:
    if needs_exact_means(optimizer):
        for group in optimizer.param_groups:
            _exact_parameters.update(dict.fromkeys(group["params"]))


def trial_allreduce(group: ScriptGroup, dtype: torch.dtype, values: Tensor) -> Callable[[], object]:
    """Return a function that averages a vector as PyTorch's hooks do."""

    def average() -> None:
        # One bucket is converted while the last one travels.
        started = [(part, group.start_mean(part.to(dtype))) for part in values.chunk(2)]
        for part, future in started:
            part.copy_(future.wait())

    return average


def trial_in_turn(group: ScriptGroup, network: Network, values: Tensor) -> Callable[[], object]:
    """Return a function that runs a trial after the exchanges of other hooks, whose messages have the same tag."""
    average = payoff.trial_mean(network, False, values)
    return lambda: group.start(average, values).wait()


@disable_dynamo
def wait_for_buffers(model: Module, inputs: object) -> None:
    """Time DDP's broadcast of buffers, where fast ranks wait for those that are still loading their batch."""
    with Blocked():
        broadcast_buffers_early(model)


def unblock() -> None:
    timer.set_blocked(False)


def describe(compression: str, nodes: int) -> str:
    if compression == "none":
        return "the hook averages gradients exactly"
    if compression == "int4":
        return "the hook averages gradients in 4 bits between all ranks"
    if nodes == 1:
        return 'the hook averages gradients exactly, since all ranks are on one node; compression="int4" forces 4 bits'
    return f"the hook averages gradients exactly within each of {nodes} nodes, and in 4 bits between them"


def is_replicated(parameter: object, group: dist.ProcessGroup | None) -> bool:
    """Return whether a DistributedDataParallel keeps replicas of a parameter on all ranks of a group."""
    ranks = set(dist.get_process_group_ranks(group or dist.group.WORLD))
    models = find_data_parallel(parameter)
    return any(ranks <= set(dist.get_process_group_ranks(model.process_group)) for model in models)


def tensors_of(parameters: Sequence[Any]) -> list[Tensor]:
    """Return the parameters of a bucket, which FSDP passes as a module."""
    return [p for entry in parameters for p in (entry.parameters() if isinstance(entry, Module) else [entry])]


def checksums_of(parameters: Sequence[Any]) -> tuple[int, ...]:
    """Return checksums of some parameters, or of this rank's shards of the parameters of some modules."""
    return tuple(checksums(local_tensor(p) if hasattr(p, "device_mesh") else p for p in tensors_of(parameters)))


def checksums_of_sizes(buckets: Sequence[Mapping[str, Any]]) -> tuple[int, ...]:
    sizes = [piece["sizes"] for bucket in buckets for piece in bucket["pieces"]]
    return tuple(checksums(tensor for tensor in sizes if tensor is not None))
