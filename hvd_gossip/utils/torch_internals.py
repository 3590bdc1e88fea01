"""Every use of PyTorch's private interfaces, so that a new version of PyTorch has to be checked in one place.

Each function or name here has a test in `tests/unit/test_torch_internals.py`, or with the tests of NCCL or of the
framework that it serves. The only other use is in `profiling.py`, which must not import PyTorch.
"""

from __future__ import annotations

import dis
import functools
import gc
import importlib
import inspect
import io
import json
import pickle
import sys
import threading
import traceback
from collections import OrderedDict
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from datetime import timedelta
from itertools import repeat
from operator import attrgetter
from types import FrameType
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor
from torch.nn.modules.batchnorm import _BatchNorm as BatchNorm
from torch.optim.optimizer import register_optimizer_step_pre_hook
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_flatten, tree_leaves, tree_map, tree_unflatten
from torch.utils.hooks import RemovableHandle

from hvd_gossip.utils.user_warning import warn_user

__all__ = [
    "STORAGE_LOADER",
    "BatchNorm",
    "CheckpointLoad",
    "TorchDispatchMode",
    "allgather_vector",
    "backward_id",
    "blocking_call",
    "broadcast_buffers_early",
    "call_after_backward",
    "call_before_clipping",
    "call_before_state_dict",
    "called_method",
    "calling_scaler",
    "calling_step_hooks",
    "count_collectives",
    "count_tensors",
    "create_gloo_on_loopback",
    "create_nccl",
    "create_optimizer_state",
    "current_scale",
    "current_stream_id",
    "disable_dynamo",
    "end_batch",
    "find_data_parallel",
    "guard_forms",
    "has_averaged",
    "has_several_gradient_hooks",
    "has_step_hooks",
    "has_unscaled",
    "hides_gradient",
    "inner_schedulers",
    "is_called_by_checkpoint",
    "is_compiling_full_graph",
    "is_creating_optimizer_state",
    "is_flattening_optimizer_state",
    "is_fsdp1_parameter",
    "is_in_backward",
    "is_in_one_transform",
    "is_in_transform",
    "is_saving_collectively",
    "is_scheduler_wrapper",
    "load_storage",
    "local_tensor",
    "local_tensors",
    "main_frame",
    "make_subclass",
    "mark_as_constant",
    "mark_step_as_called",
    "mark_step_as_wrapped",
    "may_break_graph",
    "non_persistent_buffers",
    "observe_steps",
    "outside_transforms",
    "own_buffers",
    "owns_gradient",
    "patching",
    "rebatch",
    "reduce_scatter_vector",
    "register_backend",
    "register_first_post_hook",
    "replace_sigterm_handling",
    "save_from_lowest_rank",
    "sequence_milestones",
    "set_found_overflow",
    "set_handles_scaling",
    "set_received_sigterm",
    "skip_compilation",
    "sparse_entries",
    "start_batch",
    "step_hooks",
    "step_without_hooks",
    "store_and_timeout",
    "take_step_hooks",
    "tensor_hooks",
    "trace_operators",
    "tree_flatten",
    "tree_leaves",
    "tree_map",
    "tree_unflatten",
    "unbatch",
    "uncompiled",
    "unfinished_collectives",
    "version_of",
    "waits_only_at_end",
    "wrap_checkpoint_loads",
    "wrap_gradient_function",
    "wrap_trainer_checkpoints",
]


# Patches, which docs/patches.rst lists


@contextmanager
def patching(what: str, advice: str, package: str = "torch") -> Iterator[None]:
    """Warn and go on if a package has changed so much that the patch inside cannot be applied."""
    try:
        yield
    except AttributeError, ImportError, TypeError, ValueError:
        version = getattr(sys.modules.get(package), "__version__", "")
        warn_user(
            f"hvd_gossip's patch for {what} does not fit {package} {version}. {advice}, or upgrade hvd_gossip.",
            RuntimeWarning,
        )


def check_arguments(function: Callable[..., Any], *names: str) -> None:
    if not inspect.signature(function).parameters.keys() >= set(names):
        raise TypeError(f"{function} lacks one of the arguments {names}.")


# Tensors and modules

STORAGE_LOADER = ("torch.storage", "_load_from_bytes")
"""The module and the name of the function by which a pickle restores the memory of a tensor."""


def load_storage(data: bytes, map_location: Callable[[Any, str], Any]) -> Any:
    """Do what that function does, but choose the device. `weights_only` refuses the format of these bytes."""
    return torch.serialization._legacy_load(io.BytesIO(data), map_location, pickle, encoding="utf-8")


def count_tensors(storage: torch.UntypedStorage) -> int:
    """Return how many tensors use a storage."""
    return torch._C._storage_Use_Count(storage._cdata) - 1


def _count_holders(parameter: Tensor) -> int:
    gradient = parameter.grad
    assert gradient is not None
    storage = gradient.untyped_storage()
    # Memory that NumPy or another library shares cannot be resized.
    is_foreign = not storage.resizable() or (gradient.is_cpu and storage.is_shared())
    return sys.getrefcount(gradient) + gradient._use_count() + count_tensors(storage) + is_foreign


@functools.cache
def _count_fewest_holders() -> int:
    """Python and PyTorch count their own references differently in each version."""
    with torch._C.DisableTorchFunction(), torch._C._DisableTorchDispatch():
        parameter = torch.empty(1, device="cpu")
        parameter.grad = torch.empty(1, device="cpu")
        return _count_holders(parameter)


def owns_gradient(parameter: Tensor) -> bool:
    """Return whether a parameter's dense gradient can be reached only through its `grad`, by a view or otherwise."""
    return _count_holders(parameter) == _count_fewest_holders()


version_of: Callable[[Tensor], int] = attrgetter("_version")
"""Returns a number that grows with each in-place operation on a tensor."""


def _is_plain_type(kind: Any) -> bool:
    if kind is Tensor:
        return True
    parameter = torch.nn.Parameter
    overrides = ("__torch_function__", "__torch_dispatch__")
    return issubclass(kind, parameter) and all(getattr(kind, name) is getattr(parameter, name) for name in overrides)


def guard_forms(tensors: Sequence[Any]) -> Callable[..., bool] | None:
    """Return a function that tells whether as many other tensors have the forms of these, if PyTorch can do that.

    It compares types, shapes, strides, dtypes, devices, `requires_grad` and dispatch keys. The last tell layouts, lazy
    negation and conjugation, and inference tensors apart. A nested tensor would abort the process, but PyTorch does not
    let one become the `grad` or the `data` of a plain tensor.
    """
    guards = getattr(torch._C._dynamo.guards, "TensorGuards", None)
    if guards is None or not all(map(_is_plain_type, set(map(type, tensors)))):
        return None
    if any(tensor.layout is not torch.strided or tensor.is_nested for tensor in tensors):
        return None
    return guards(*tensors, dynamic_dims_sizes=None, dynamic_dims_strides=None).check


def sparse_entries(tensor: Tensor) -> tuple[Tensor, Tensor]:
    """Return the indices and the values of a sparse tensor, which need not be coalesced."""
    return tensor._indices(), tensor._values()


def make_subclass(kind: type, tensor: Tensor) -> Any:
    """Return an instance of a subclass of `Tensor` in the memory of a tensor, without calling the subclass."""
    return Tensor._make_subclass(kind, tensor, False)


def non_persistent_buffers(module: torch.nn.Module) -> Collection[str]:
    """Return the names of a module's own buffers that are not in its `state_dict`."""
    return getattr(module, "_non_persistent_buffers_set", ())


def own_buffers(module: torch.nn.Module) -> dict[str, Tensor | None]:
    """Return the dictionary in which a module keeps its buffers. Writing to it is much faster than `setattr`.

    That of a TorchScript module has only `items`, `in` and indexing.
    """
    return module._buffers


def tensor_hooks(tensor: Tensor) -> list[Callable[..., Any]]:
    """Return the hooks that are called with a tensor's gradient, or after that has been accumulated."""
    return [*(tensor._backward_hooks or {}).values(), *(tensor._post_accumulate_grad_hooks or {}).values()]


def local_tensor(sharded: Any) -> Tensor:
    """Return this rank's part of a `DTensor`. Unlike `to_local`, this records nothing for autograd."""
    return sharded._local_tensor


def local_tensors(values: Collection[Any]) -> Iterator[Any]:
    """Yield `local_tensor` of each `DTensor`, and other values as they are."""
    return map(getattr, values, repeat("_local_tensor"), values)


def is_fsdp1_parameter(tensor: Tensor) -> bool:
    """Return whether `FullyShardedDataParallel` manages a parameter."""
    return getattr(tensor, "_fsdp_flattened", False)


# Dynamo and torch.func. The functions of `torch.compiler` would import Dynamo, which takes seconds.


def disable_dynamo[Function: Callable[..., Any]](function: Function) -> Function:
    """Let compiled code call a function as it is, like `torch.compiler.disable`."""
    return torch._disable_dynamo(function)  # type: ignore[return-value]


def mark_as_constant[Function: Callable[..., Any]](function: Function) -> Function:
    """Let a function run once, during compilation, like `torch.compiler.assume_constant_result`."""
    vars(function)["_dynamo_marked_constant"] = True
    return function


def skip_compilation(function: Callable[..., Any]) -> None:
    """Let Dynamo trace a function only as a part of its caller. This imports Dynamo."""
    from torch._dynamo.eval_frame import skip_code

    skip_code(function.__code__)


@mark_as_constant
def is_compiling_full_graph() -> bool:
    """Return whether the code that Dynamo is tracing allows no graph break. Call this only during compilation."""
    return sys.modules["torch._dynamo.symbolic_convert"].InstructionTranslator.current_tx().one_graph


def is_in_transform() -> bool:
    """Return whether a transform of `torch.func` is running."""
    return torch._C._are_functorch_transforms_active()


def hides_gradient(tensor: Tensor) -> bool:
    """Return whether a tensor requires a gradient, but says that it does not because `vmap` has wrapped it."""
    inner = tensor
    while torch._C._functorch.is_batchedtensor(inner):
        inner = torch._C._functorch.get_unwrapped(inner)
    return inner.requires_grad and not tensor.requires_grad


def is_in_one_transform() -> bool:
    """Return whether exactly one transform of `torch.func` is running."""
    return torch._C._functorch.maybe_current_level() == 1


def unbatch(tensor: Tensor) -> Tensor | None:
    """Return all values of a tensor that `vmap` has wrapped, with the mapped dimension first, or None for another."""
    if not torch._C._functorch.is_batchedtensor(tensor):
        return None
    return torch._C._functorch.get_unwrapped(tensor).movedim(torch._C._functorch.maybe_get_bdim(tensor), 0)


def rebatch(tensor: Tensor, dim: int) -> Tensor:
    """Wrap a tensor as the only running `vmap` would, with this dimension mapped."""
    return torch._C._functorch._add_batch_dim(tensor, dim, 1)


def trace_operators(function: Callable[..., Any], tensors: Collection[Tensor]) -> torch.nn.Module:
    """Return the operators that a function applies to tensors like these, without running them."""
    from torch.fx.experimental.proxy_tensor import make_fx

    return make_fx(function, tracing_mode="fake", _allow_non_fake_inputs=True)(*tensors)


def outside_transforms() -> AbstractContextManager[Any]:
    """Return a context in which new tensors are ordinary ones. Inside `torch.func` they would have no memory."""
    return torch._C._DisableFuncTorch()


# Autograd

backward_id: Callable[[], int] = torch._C._current_graph_task_id
"""Returns a number that grows with each backward pass, including nested ones, or -1 outside of a pass."""


def is_in_backward() -> bool:
    """Return whether the autograd engine is running a backward pass in this thread."""
    return backward_id() >= 0


def has_several_gradient_hooks(parameter: Tensor) -> bool:
    """Return whether more than one hook runs after a parameter's gradient has been accumulated."""
    return len(parameter._post_accumulate_grad_hooks or ()) > 1


def main_frame() -> FrameType | None:
    """Return the frame that the main thread is running."""
    return sys._current_frames().get(threading.main_thread().ident or 0)


@disable_dynamo
def _call_uncompiled(callback: Callable[[], None]) -> None:
    """Dynamo would trace a callback if the script calls `backward` in a compiled function."""
    callback()


def current_stream_id(device: torch.device) -> int:
    """Return a number that identifies the current stream of a GPU. `torch.cuda.current_stream` takes microseconds."""
    return torch._C._cuda_getCurrentRawStream(device.index)


def call_after_backward(callback: Callable[[], None]) -> None:
    """Call a function when the script's call of `backward` ends, not one that a reentrant checkpoint makes within."""

    def end() -> None:
        outer = torch._C._current_autograd_node()
        following = [node for node, _ in outer.next_functions if node is not None] if outer else []
        if not following:
            _call_uncompiled(callback)
            return

        # Only a node of the outer pass can ask for the end of that pass.
        def resume(gradients: Any) -> None:
            handle.remove()
            call_after_backward(callback)

        handle = following[0].register_prehook(resume)

    torch.autograd.Variable._execution_engine.queue_callback(end)


# DistributedDataParallel


def find_data_parallel(parameter: object) -> list[Any]:
    """Return each DistributedDataParallel that holds a parameter. This searches all objects, so it is slow."""
    # A parameter does not refer to its model.
    kind = torch.nn.parallel.DistributedDataParallel
    models = (model for model in gc.get_objects() if issubclass(type(model), kind))
    return [model for model in models if any(p is parameter for p in model.parameters())]


def broadcast_buffers_early(model: Any) -> None:
    """Run the broadcast with which a DistributedDataParallel is about to begin its forward pass."""
    with suppress(AttributeError):
        # Ranks that have joined expect the collectives in DDP's own order.
        if not model._join_config.enable and model._check_sync_bufs_pre_fwd():
            model._sync_buffers()
            # The forward pass sets this again when it ends.
            model.require_forward_param_sync = False


def waits_only_at_end(model: Any, hook_name: str, state: object) -> bool:
    """Return whether a DistributedDataParallel gives all of its buckets to this very hook before it waits for one."""
    hooks = [(getattr(hook, "__name__", ""), own is state) for hook, own in getattr(model, "_comm_hooks", ())]
    return hooks == [(hook_name, True)] and not getattr(model, "skip_all_reduce_unused_params", False)


def has_averaged(model: Any) -> bool:
    """Return whether a DistributedDataParallel has averaged the gradients of its last pass."""
    hooks = [getattr(hook, "__name__", "") for hook, _ in getattr(model, "_comm_hooks", ())]
    has_run = getattr(model, "_lazy_init_ran", False)
    return has_run and getattr(model, "require_forward_param_sync", False) and "noop_hook" not in hooks


# Optimizers and schedulers


def observe_steps(hook: Callable[..., None]) -> RemovableHandle:
    """Register a pre-hook for all optimizers that changes nothing, so that the next two functions leave it out."""
    vars(hook)["_only_observes"] = True
    return register_optimizer_step_pre_hook(hook)


def _global_pre_hooks() -> list[Callable[..., Any]]:
    hooks = sys.modules["torch.optim.optimizer"]._global_optimizer_pre_hooks
    return [hook for hook in hooks.values() if not hasattr(hook, "_only_observes")]


def has_step_hooks(optimizer: torch.optim.Optimizer) -> tuple[bool, bool]:
    """Return whether an optimizer has hooks before its step, and whether it has hooks after it."""
    # A wrapper such as Lookahead does not call `Optimizer.__init__`, and lacks these attributes.
    before = getattr(optimizer, "_optimizer_step_pre_hooks", None)
    if before is not None:
        before = before or _global_pre_hooks()
    after = getattr(optimizer, "_optimizer_step_post_hooks", None)
    return bool(before), bool(after)


def step_hooks(optimizer: torch.optim.Optimizer) -> list[Callable[..., Any]]:
    """Return the hooks that run before or after an optimizer's step, including those for all optimizers."""
    hooks = [*_global_pre_hooks(), *sys.modules["torch.optim.optimizer"]._global_optimizer_post_hooks.values()]
    for name in ("_optimizer_step_pre_hooks", "_optimizer_step_post_hooks"):
        hooks += getattr(optimizer, name, {}).values()
    return hooks


def take_step_hooks(optimizer: torch.optim.Optimizer) -> tuple[dict[int, Any], dict[int, Any]]:
    """Remove an optimizer's own pre-hooks and post-hooks, and return them. Their handles remain valid."""
    before = getattr(optimizer, "_optimizer_step_pre_hooks", {})
    after = getattr(optimizer, "_optimizer_step_post_hooks", {})
    vars(optimizer).update(_optimizer_step_pre_hooks=OrderedDict(), _optimizer_step_post_hooks=OrderedDict())
    return before, after


@contextmanager
def calling_step_hooks(optimizer: Any) -> Iterator[None]:
    """Call the hooks of an optimizer's step around the block, as `step` would."""
    module = sys.modules["torch.optim.optimizer"]
    for hook in [*module._global_optimizer_pre_hooks.values(), *optimizer._optimizer_step_pre_hooks.values()]:
        hook(optimizer, (optimizer,), {})
    yield
    for hook in [*optimizer._optimizer_step_post_hooks.values(), *module._global_optimizer_post_hooks.values()]:
        hook(optimizer, (optimizer,), {})


def step_without_hooks(optimizer: torch.optim.Optimizer) -> None:
    """Take the step of an optimizer's own class, without the wrapper that calls its hooks."""
    steps = [vars(kind)["step"] for kind in type(optimizer).__mro__ if "step" in vars(kind)]
    step = next(step for step in steps if not getattr(step, "_is_distributed", False))
    (step.__wrapped__ if getattr(step, "hooked", False) else step)(optimizer)


def register_first_post_hook(optimizer: torch.optim.Optimizer, hook: Callable[..., None]) -> RemovableHandle:
    """Register a hook that runs after the step, and before all other hooks."""
    handle = optimizer.register_step_post_hook(hook)
    hooks: Any = optimizer._optimizer_step_post_hooks
    hooks.move_to_end(handle.id, last=False)
    return handle


def call_before_state_dict(optimizer: torch.optim.Optimizer, hook: Callable[[Any], None]) -> None:
    """Register a pre-hook of `state_dict`, unless the optimizer has it already or supports no hooks."""
    hooks = getattr(optimizer, "_optimizer_state_dict_pre_hooks", None)
    if hooks is not None and hook not in hooks.values():
        optimizer.register_state_dict_pre_hook(hook)


def mark_step_as_wrapped[Function: Callable[..., Any]](step: Function) -> Function:
    """Keep schedulers and `Optimizer` itself from wrapping the `step` of a distributed optimizer."""
    vars(step).update(_wrapped_by_lr_sched=True, hooked=True, _is_distributed=True)
    return step


def is_scheduler_wrapper(step: Any, kind: type[torch.optim.Optimizer]) -> bool:
    """Return whether an instance's `step` is only a scheduler's wrapper around that of its class."""
    return hasattr(step, "_wrapped_by_lr_sched") and getattr(step, "__wrapped__", None) is kind.step


def mark_step_as_called(optimizer: Any) -> None:
    """Tell schedulers that an optimizer has stepped, so that they do not warn about the order of the calls."""
    optimizer._opt_called = True


def inner_schedulers(scheduler: Any) -> list[Any]:
    """Return the schedulers that a `SequentialLR` or a `ChainedScheduler` runs."""
    return list(scheduler._schedulers)


def sequence_milestones(scheduler: Any) -> list[int]:
    """Return the steps at which a `SequentialLR` turns to its next scheduler."""
    return list(scheduler._milestones)


def may_break_graph() -> bool:
    """Return whether the caller may run code that `torch.compile` cannot trace, such as a wait for other ranks."""
    return not (torch.compiler.is_compiling() and is_compiling_full_graph())


@functools.cache
@patching("clip_grads_with_norm_", "With clipped SGD, use algorithm='mean'")
def call_before_clipping(listener: Callable[[list[Tensor], Any, Tensor], None]) -> None:
    """From now on, call a function with the parameters, the limit and the norm before PyTorch clips by that norm.

    The function may remove parameters from the list.
    """
    untraced = disable_dynamo(listener)

    def wrap(clip: Callable[..., None]) -> Callable[..., None]:
        def announced(parameters: Any, max_norm: Any, total_norm: Tensor, *arguments: Any, **options: Any) -> None:
            parameters = [parameters] if isinstance(parameters, Tensor) else list(parameters)
            if may_break_graph():
                untraced(parameters, max_norm, total_norm)
            clip(parameters, max_norm, total_norm, *arguments, **options)

        return announced

    # `clip_grad_norm_` calls this function too.
    wrap_gradient_function(torch.nn.utils.clip_grads_with_norm_, wrap)


def wrap_gradient_function(function: Any, wrap: Callable[[Any], Any]) -> None:
    """Wrap a function of `torch.nn.utils.clip_grad` in place, so that it does not matter how a script has imported it.

    Each is a closure that calls the real function without gradients.
    """
    (cell,) = function.__closure__
    if not inspect.isfunction(cell.cell_contents):
        raise TypeError(f"{function} does not wrap a function.")
    cell.cell_contents = wrap(cell.cell_contents)


def wrap_trainer_checkpoints(trainer: Any, save: Callable[..., None], load: Callable[..., None]) -> None:
    """Wrap the methods with which a Trainer of transformers saves and loads its optimizer.

    Each function gets the original method and the checkpoint's folder, which is None if a run does not resume.
    """
    trainer._save_optimizer_and_scheduler = functools.partial(save, trainer._save_optimizer_and_scheduler)
    trainer._load_optimizer_and_scheduler = functools.partial(load, trainer._load_optimizer_and_scheduler)


def replace_sigterm_handling(trainer: Any, handler: Callable[..., None]) -> None:
    """Give a Trainer of Lightning another handler of SIGTERM, before it installs its handlers."""
    vars(trainer._signal_connector)["_sigterm_notifier_fn"] = handler
    # If the script has started torch.distributed, this would make all ranks wait for rank 0 before every batch.
    vars(trainer.fit_loop.epoch_loop)["_broadcast_sigterm_tensor"] = _do_nothing


def _do_nothing() -> None:
    """Replace a method of an object that has to stay picklable."""


def set_received_sigterm(trainer: Any) -> None:
    """Do what Lightning's own handler of SIGTERM does in a single process."""
    trainer._signal_connector.received_sigterm = True


# GradScaler


def set_handles_scaling(optimizer: Any, handles: bool) -> None:
    """Choose whether `GradScaler.step` leaves unscaling and skipping to an optimizer, or to a class of optimizers."""
    optimizer._step_supports_amp_scaling = handles


def calling_scaler(optimizer: torch.optim.Optimizer) -> torch.amp.GradScaler | None:
    """Return the scaler that has called the optimizer's `step`; it hands itself over only by a deprecated argument."""
    frame = inspect.currentframe()
    while frame := frame and frame.f_back:
        scaler: Any = frame.f_locals.get("self") if frame.f_code.co_name == "step" else None
        is_scaling = isinstance(scaler, torch.amp.GradScaler) and scaler.is_enabled()
        if is_scaling and id(optimizer) in scaler._per_optimizer_states:
            return scaler
    return None


def current_scale(scaler: torch.amp.GradScaler) -> Tensor | None:
    """Return the scale on its device, without waiting for a GPU."""
    return scaler._get_scale_async()


def has_unscaled(scaler: torch.amp.GradScaler, optimizer: torch.optim.Optimizer) -> bool:
    """Return whether a scaler has unscaled the gradients of an optimizer since its last `update`."""
    return scaler._per_optimizer_states[id(optimizer)]["stage"].name != "READY"


def set_found_overflow(scaler: torch.amp.GradScaler, optimizer: torch.optim.Optimizer, overflow: bool) -> None:
    """Replace what a scaler has found in the gradients of an optimizer, from which `update` takes the next scale."""
    findings: dict[Any, Tensor] = scaler._found_inf_per_device(optimizer)
    findings.clear()
    findings[torch.device("cpu")] = torch.tensor(float(overflow), device="cpu")


# torch.distributed.checkpoint, which can only be recognized in the call stack

CHECKPOINT_MODULE = "torch.distributed.checkpoint.state_dict"
MAX_DEPTH = 11
"""Besides our own frames, wrappers of PyTorch, accelerate and Lightning lie between that module and the optimizer."""


def checkpoint_frame() -> FrameType | None:
    if CHECKPOINT_MODULE not in sys.modules:
        return None
    frame = inspect.currentframe()
    for _ in range(MAX_DEPTH):
        if frame is None or frame.f_globals.get("__name__") == CHECKPOINT_MODULE:
            return frame
        frame = frame.f_back
    return None


def is_called_by_checkpoint() -> bool:
    """Return whether `get_state_dict`, `set_state_dict` or one of their variants has called the optimizer."""
    return checkpoint_frame() is not None


def is_creating_optimizer_state() -> bool:
    """Return whether this step is the one with a learning rate of 0, by which these functions create a state."""
    frame = checkpoint_frame()
    return frame is not None and frame.f_code.co_name == "_init_optim_state"


def is_flattening_optimizer_state() -> bool:
    """Return whether the calling function was given `flatten_optimizer_state_dict=True`."""
    frame = checkpoint_frame()
    return frame is not None and getattr(frame.f_locals.get("info"), "flatten_optimizer_state_dict", False)


def create_optimizer_state(optimizer: torch.optim.Optimizer) -> None:
    """Take that step with a learning rate of 0, if the optimizer has neither a state nor gradients."""
    sys.modules[CHECKPOINT_MODULE]._init_optim_state(optimizer)


class CheckpointLoad(NamedTuple):
    """A call of `dcp.load`.

    Attributes:
        state_dict: what it fills in, with the state dicts of stateful objects in their place.
        reader: its storage reader.
        is_collective: whether all ranks make the call together.
        allows_missing: whether the checkpoint may lack entries.
    """

    state_dict: dict[str, Any]
    reader: Any
    is_collective: bool
    allows_missing: bool


@functools.cache
@patching("dcp.load", "Save and load the optimizer's state of each rank with torch.save and torch.load")
def wrap_checkpoint_loads(context: Callable[[CheckpointLoad], AbstractContextManager[None]]) -> None:
    """From now on, let `dcp.load` read inside a context, which may change its state dict before and afterwards."""
    module: Any = importlib.import_module("torch.distributed.checkpoint.state_dict_loader")
    load = module._load_state_dict
    check_arguments(load, "state_dict", "storage_reader")

    @functools.wraps(load)
    def wrapped(*arguments: Any, **options: Any) -> None:
        given = inspect.signature(load).bind(*arguments, **options).arguments
        is_collective = not given.get("no_dist") and is_default_group(given.get("process_group"))
        allows_missing = getattr(given.get("planner"), "allow_partial_load", False)
        with context(CheckpointLoad(given["state_dict"], given["storage_reader"], is_collective, allows_missing)):
            load(*arguments, **options)

    # `load` looks this name up in each call, after it has asked stateful objects for their state dicts.
    module._load_state_dict = wrapped


@functools.cache
@patching("dcp.save", "Pass it planner=DefaultSavePlanner(dedup_save_to_lowest_rank=True)")
def save_from_lowest_rank() -> None:
    """From now on, let `dcp.save` and `dcp.async_save` take each entry from the lowest rank that has it."""
    from torch.distributed.checkpoint import DefaultSavePlanner, state_dict_saver

    def wrap(owner: Any, name: str) -> None:
        save = getattr(owner, name)
        check_arguments(save, "planner")

        @functools.wraps(save)
        def wrapped(*arguments: Any, **options: Any) -> Any:
            call = inspect.signature(save).bind(*arguments, **options)
            planner = call.arguments.get("planner") or DefaultSavePlanner()
            planner.dedup_save_to_lowest_rank = True
            call.arguments["planner"] = planner
            return save(*call.args, **call.kwargs)

        setattr(owner, name, wrapped)

    wrap(state_dict_saver, "_save_state_dict")
    # This one saves in another process.
    wrap(state_dict_saver._ProcessBasedAsyncCheckpointExecutor, "execute_save")


def is_saving_collectively() -> bool:
    """Return whether the caller is `dcp.save` or `dcp.async_save`, in a call that all ranks make together."""
    for frame, _ in traceback.walk_stack(inspect.currentframe()):
        is_saver = frame.f_globals.get("__name__") == "torch.distributed.checkpoint.state_dict_saver"
        if is_saver and frame.f_code.co_name in ("save", "async_save"):
            return not frame.f_locals.get("no_dist") and is_default_group(frame.f_locals.get("process_group"))
    return False


def is_default_group(group: Any) -> bool:
    """Return whether torch.distributed is running, and a process group or None stands for all of its ranks."""
    return dist.is_initialized() and dist.get_world_size(group) == dist.get_world_size()


# Collectives of torch.distributed


def _backends_of_groups() -> dict[Any, set[Any]]:
    groups = list(dist.distributed_c10d._world.pg_map)
    # Gloo may serve several devices.
    return {group: {group._get_backend(device) for device in group._device_types} for group in groups}


def count_collectives() -> dict[str, int]:
    """Return how many operations this rank has begun in each of its process groups, by the name of the group."""
    counts: dict[str, int] = {}
    for group, backends in _backends_of_groups().items():
        # Backends of other libraries may not count.
        with suppress(RuntimeError):
            counts[group.group_name] = sum(backend._get_sequence_number_for_group() for backend in backends)
    return counts


def blocking_call(frame: FrameType) -> tuple[str, str] | None:
    """Return the names of the collective that runs in a frame and of its group, or None if it is another function."""
    name = frame.f_code.co_name
    if frame.f_globals.get("__name__") != "torch.distributed.distributed_c10d" or name.endswith(("send", "recv")):
        return None
    variables = frame.f_locals
    group = variables.get("group") or dist.group.WORLD
    return (name, group.group_name) if "work" in variables and group is not None else None


def called_method(frame: FrameType) -> str | None:
    """Return the name of the compiled method without arguments that a frame is calling, such as "wait", or None."""
    # The functional collectives wait in an operator.
    if frame.f_back and frame.f_back.f_code.co_name == "wait_tensor":
        return "wait"
    done = [step for step in dis.get_instructions(frame.f_code) if step.offset <= frame.f_lasti]
    if not done or "CALL" not in done[-1].opname or done[-1].arg != 0:
        return None
    loads = [step for step in done[:-1] if step.opname != "PUSH_NULL"]
    return loads[-1].argval if loads[-1].opname == "LOAD_ATTR" else None


def _dump_flight_recorders() -> list[bytes]:
    """Return the traces of all backends as JSON."""
    c10d: Any = torch._C._distributed_c10d
    # The older backend of NCCL records by itself.
    traces = [c10d._dump_nccl_trace_json()] if hasattr(c10d, "_dump_nccl_trace_json") else []
    names = {backend.name() for backends in _backends_of_groups().values() for backend in backends}
    try:
        return traces + [c10d._dump_fr_trace_json(backend=name) for name in names]
    except TypeError:
        # Older releases have one recorder for all other backends.
        return [*traces, c10d._dump_fr_trace_json()]


def unfinished_collectives() -> list[tuple[str, str]]:
    """Return the names of the main thread's unfinished collectives and of their groups, the oldest first.

    This reads PyTorch's flight recorders, so it finds nothing if they are turned off.
    """
    entries = [entry for trace in _dump_flight_recorders() for entry in json.loads(trace).get("entries", ())]
    groups = count_collectives()
    main = str(threading.main_thread().ident)
    unfinished = []
    for entry in sorted(entries, key=lambda entry: entry["time_created_ns"]):
        group, _ = entry["process_group"]
        if entry.get("thread_id") == main and group in groups and not (entry["retired"] or entry["is_p2p"]):
            unfinished.append((entry["profiling_name"].partition(":")[2], group))
    return unfinished


# Process groups that torch.distributed does not know of


def create_nccl(store: Any, rank: int, size: int, device: torch.device, timeout: timedelta) -> Any:
    """Return an NCCL backend that is connected on a GPU, and whose streams have a high priority."""
    nccl: Any = dist.ProcessGroupNCCL
    options = nccl.Options(is_high_priority_stream=True)
    options._timeout = timeout
    # The backend of PyTorch 2.16 connects at once. Without a device, it would take GPU `rank % device_count`.
    if nccl.__name__ == "ProcessGroupNCCL2":
        return nccl(store, rank, size, options, device)
    backend = nccl(store, rank, size, options)
    backend.eager_connect_single_device(device)
    return backend


def create_gloo_on_loopback(store: Any, rank: int, size: int, timeout: timedelta) -> Any:
    """Return a Gloo backend that other machines cannot reach."""
    gloo: Any = dist.ProcessGroupGloo
    options = gloo._Options()
    options._timeout = timeout
    options._devices = [gloo.create_device(hostname="127.0.0.1")]
    return gloo(store, rank, size, options)


def register_backend(group: Any, name: str, device: torch.device, backend: Any) -> None:
    """Let a process group use a backend, whose name is "nccl" or "gloo", for the tensors of a device."""
    kind = getattr(dist.ProcessGroup.BackendType, name.upper())
    group._set_default_backend(kind)
    group._register_backend(device, kind, backend)


def reduce_scatter_vector(group: Any, own: Tensor, vector: Tensor) -> Any:
    """Start `reduce_scatter_tensor` on a process group that torch.distributed may not know of."""
    return group._reduce_scatter_base(own, vector)


def allgather_vector(group: Any, vector: Tensor, own: Tensor) -> Any:
    """Start `all_gather_into_tensor` on such a group."""
    return group._allgather_base(vector, own)


def store_and_timeout(group: Any, device: torch.device) -> tuple[Any, timedelta]:
    """Return the store of a script's process group, and the timeout of its backend for a device."""
    return group.get_group_store(), group._get_backend(device).options._timeout


def start_batch(group: Any, device: torch.device) -> None:
    """Let NCCL collect the following sends and receives, so that they proceed together."""
    group._start_coalescing(device)


def end_batch(group: Any, device: torch.device) -> Any:
    """Start the collected messages, and return one `Work` for all of them."""
    return group._end_coalescing(device)


def uncompiled(model: torch.nn.Module) -> torch.nn.Module:
    """Return the module that `torch.compile` has wrapped, or any other module itself."""
    inner: torch.nn.Module = vars(model).get("_modules", {}).get("_orig_mod", model)
    return inner
