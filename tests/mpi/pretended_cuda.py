"""A pretended CUDA device: tensors compute on the CPU, but report a GPU and are held to PyTorch's rules for devices.

A storage carries the number of its GPU, so views follow it. Values and MPI are real, and Gloo stands in for NCCL. The
device notes every call that would make the host wait, and has a clock that only `Cuda.work` and transfers advance. It
refuses operations of two NCCL communicators that could run in different orders on different ranks. `pretended_gpu`
tests the order of streams, and late ranks: here the host computes at once, so it has to wait for each transfer. Memory
belongs to the stream that has allocated it, but is never reused. A capture of a CUDA graph restricts all threads. There
is no cuDNN. The gradients that a custom autograd function receives are on the CPU.

There are several GPUs, and each thread has a current one, which is GPU 0 at first. A process that uses another GPU must
not also use GPU 0, where it would take memory from the first rank of its node.
"""

import contextlib
import os
import sys
import threading
from collections import Counter
from pathlib import Path
from types import SimpleNamespace

import torch
from pretended_gpu import WAIT_AFTER_CLOSING, StrictGroup, check_batches, create_subgroup
from torch import Tensor
from torch._C import _functorch
from torch.overrides import TorchFunctionMode
from torch.utils._python_dispatch import _disable_current_modes

import hvd_gossip
from hvd_gossip.comm.transport import torch_group
from hvd_gossip.comm.transport.subgroups import Subgroups
from hvd_gossip.utils import accelerator, torch_internals
from hvd_gossip.utils.timer import Timer, timer

PACKAGE = Path(hvd_gossip.__file__).parent
CPU = torch.device("cpu")
READS = {"item", "tolist", "equal", "allclose", "nonzero", "masked_select", "unique", "to_sparse"}
READS |= {"__bool__", "__float__", "__int__", "__index__", "__complex__", "__format__", "__repr__"}
"""Functions whose result the host needs, or whose result has a shape that depends on values."""
ACROSS_DEVICES = {"copy_", "_foreach_copy_", "__set__", "_has_compatible_shallow_copy_type", "is_set_to", "result_type"}
ACROSS_DEVICES |= {"backward", "grad", "view_as", "expand_as"}
"""Functions that take tensors of different devices."""
UNTOUCHED = {"device", "_parse_to", "untyped_storage", "data_ptr", "numel", "dim", "size", "stride", "__len__"}
UNTOUCHED |= {"_is_cow_tensor"}
"""Functions that neither compute nor return tensors."""


def storage_of(tensor):
    """Return the storage with the values of a tensor, or None for a tensor without memory."""
    with torch._C.DisableTorchFunction():
        while _functorch.is_functorch_wrapped_tensor(tensor):
            tensor = _functorch.get_unwrapped(tensor)
        if tensor.layout != torch.strided:
            tensor = tensor._values() if tensor.is_sparse else tensor.values()
        return None if tensor.is_meta else tensor.untyped_storage()


def device_of(tensor):
    storage = storage_of(tensor)
    return torch.device("meta") if storage is None else getattr(storage, "pretended_device", CPU)


def is_cuda(tensor):
    return device_of(tensor).type == "cuda"


def tensors_in(value):
    if isinstance(value, Tensor):
        return [value]
    if isinstance(value, dict):
        value = list(value.values())
    return [tensor for item in value for tensor in tensors_in(item)] if isinstance(value, list | tuple) else []


def place(result, device, stream):
    """Put the tensors of a result on a device, give new memory to a stream, and return the result."""
    if device.type == "cuda":
        for storage in map(storage_of, tensors_in(result)):
            if storage is not None:
                storage.pretended_device = device
                vars(storage).setdefault("pretended_streams", [stream])
    return result


def streams_of(tensor):
    """Return the streams that the caching allocator respects before it reuses a tensor's memory, its own one first."""
    return vars(storage_of(tensor)).setdefault("pretended_streams", [])


def calling_line():
    """Return the innermost line of the package that this thread runs."""
    frame = sys._getframe()
    while frame and not frame.f_code.co_filename.startswith(f"{PACKAGE}/"):
        frame = frame.f_back
    return f"{Path(frame.f_code.co_filename).relative_to(PACKAGE)}:{frame.f_lineno}" if frame else "script"


class Event:
    """A place in the work of the device, which has all its streams in one queue."""

    def __init__(self, cuda, enable_timing=False):
        self._cuda = cuda
        self._has_time = enable_timing

    def record(self, stream=None):
        assert not self._cuda.is_current_stream_capturing(), "an event that replays of a CUDA graph would not record"
        self.behind = Counter((stream or self._cuda.current_stream()).behind)
        self._cuda.enqueued += 1
        self._number = self._cuda.enqueued
        self._seconds = self._cuda.seconds
        return self

    def query(self):
        self._cuda.use()
        self._cuda.check_unsafe_call("a query of an event")
        return not self._cuda.is_behind or self._number <= self._cuda.completed

    def synchronize(self):
        self._cuda.ended |= self.behind
        if not self.query():
            self._cuda.wait("event", self._number)

    def elapsed_time(self, end):
        assert self._has_time and end._has_time, "events without enable_timing"
        assert self.query() and end.query(), "an event that the GPU has not reached"
        return 1000 * (end._seconds - self._seconds)


class Stream:
    """Knows how many operations of each NCCL communicator have ended before its next work begins."""

    def __init__(self, cuda, device=None):
        self._cuda = cuda
        self.device = device and cuda.use(device)
        self.behind = Counter()

    def record_event(self):
        return Event(self._cuda).record(self)

    def wait_event(self, event):
        self.behind |= event.behind

    def synchronize(self):
        self._cuda.wait("synchronize")


class Cuda:
    """Stands for `torch.cuda`.

    Attributes:
        architectures: what PyTorch says that it was built for.
        has_kernels: whether PyTorch can compute on the GPU.
        is_available: whether PyTorch sees the GPU.
        count: the number of GPUs.
        used: for the number of each GPU that has a context, the line and the thread that have created it.
        memory: the bytes that the GPU says it has.
        waits: how often the host has waited for the GPU, by the line of the package and the reason.
        is_behind: whether events are reached only by a wait, or when a test sets `completed`.
        enqueued: the number of events so far.
        completed: the number of events that have been reached.
        seconds: the clock of the GPU.
        transfer_seconds: the time of each batch or sum of NCCL.
        groups: the process groups that stand in for NCCL.
        launches: the batches of all of them, in the order of the host, each with the number of its group.
        ended: for each such number, how many operations the host knows to have ended.
        keeps_order: whether NCCL has found that it shall keep the order of launches, which it reads only once.
    """

    def __init__(self):
        self.capability = (8, 0)
        self.architectures = ["sm_75", "sm_80", "sm_86", "sm_90", "sm_100", "sm_120"]
        self.has_kernels = True
        self.is_available = True
        self.count = 16
        self.used = {}
        self.memory = 40 * 2**30
        self.waits = Counter()
        self.is_behind = False
        self._capture = None
        self.enqueued = 0
        self.completed = 0
        self.seconds = 0.0
        self.transfer_seconds = 0.0
        self.groups = []
        self.launches = []
        self.ended = Counter()
        self.keeps_order = None
        self._default_stream = Stream(self)
        self._thread = threading.local()

    @contextlib.contextmanager
    def capturing(self):
        """Capture the current stream in PyTorch's default mode, which forbids unsafe calls in all threads."""
        self._capture = SimpleNamespace(thread=threading.current_thread(), stream=self.current_stream(), errors=[])
        try:
            yield
            assert not self._capture.errors, f"the capture was spoiled by {self._capture.errors[0]}"
        finally:
            self._capture = None

    def is_current_stream_capturing(self):
        capture = self._capture
        return bool(capture) and (capture.thread, capture.stream) == (threading.current_thread(), self.current_stream())

    def switch_capture_mode(self, mode):
        self.use()
        before = getattr(self._thread, "capture_mode", 0)
        self._thread.capture_mode = mode.value
        mode.value = before

    def check_unsafe_call(self, call):
        """Spoil a capture, unless this thread has the relaxed mode."""
        if (capture := self._capture) and getattr(self._thread, "capture_mode", 0) != 2:
            capture.errors.append(f"{call} in {threading.current_thread().name}")

    def work(self, seconds):
        """Give the GPU work that takes so long, and costs the host nothing."""
        self.seconds += seconds

    def wait(self, reason, until=None):
        """Note that the host waits for the GPU: for all of its work, or up to an event."""
        assert not self.is_current_stream_capturing(), "a wait during the capture of a CUDA graph"
        self.check_unsafe_call(f"a wait ({reason})")
        self.waits[f"{calling_line()} {reason}"] += 1
        self.completed = until or self.enqueued
        if until is None:
            self.ended |= self.current_stream().behind

    def synchronize(self, device=None):
        assert not self._capture, "a wait for all streams during the capture of a CUDA graph"
        self.use(device)
        self.wait("synchronize")
        self.ended |= Counter(number for number, _ in self.launches)

    def launch(self, group):
        """Note the newest batch of a group, unless NCCL could deadlock; return what has ended once it has."""
        number = self.groups.index(group)
        launched = Counter(other for other, _ in self.launches)
        behind = self.current_stream().behind | self.ended
        running = set(launched - behind) - {number}
        assert self.keeps_order or not running, "two communicators at once, in an order that NCCL does not keep"
        # The main thread waits for the one that starts a group.
        is_in_order = threading.current_thread().name in ("MainThread", "hvd_gossip start")
        assert is_in_order or sum(other.is_open for other in self.groups) == 1, "two communicators and a second thread"
        self.launches.append((number, group.batches[-1]))
        return behind | Counter({number: launched[number] + 1})

    def current_stream(self, device=None):
        return getattr(self._thread, "stream", self._default_stream)

    @contextlib.contextmanager
    def stream(self, stream):
        before = self.current_stream()
        device = self.current_device()
        self._thread.stream = stream
        if stream.device:
            self.set_device(stream.device)
        try:
            yield
        finally:
            self._thread.stream = before
            # Unlike `torch.cuda.device`, this creates a context on the earlier GPU.
            if stream.device:
                self.set_device(device)

    @contextlib.contextmanager
    def device(self, device):
        before = self.current_device()
        self.set_device(device)
        try:
            yield
        finally:
            self._thread.index = before

    def current_device(self):
        return getattr(self._thread, "index", 0)

    def set_device(self, device):
        self._thread.index = self.use(device).index

    def use(self, device=None):
        """Create a context on a GPU, by default on the current one, and return the GPU."""
        device = self.resolve("cuda" if device is None else device)
        if device.index not in self.used:
            assert device.index < self.count, f"{device} does not exist"
            self.used[device.index] = f"{calling_line()} in {threading.current_thread().name}"
        return device

    def check_contexts(self):
        assert 0 not in self.used or len(self.used) == 1, f"GPU 0 was used beside another one: {self.used}"

    def resolve(self, device):
        """Return a device with its number."""
        device = torch.device("cuda", device) if isinstance(device, int) else torch.device(device)
        return torch.device("cuda", self.current_device()) if device == torch.device("cuda") else device

    def properties(self, device):
        return SimpleNamespace(uuid=str(self.resolve(device)), total_memory=self.memory)

    def functions(self):
        """Return what replaces the functions of `torch.cuda`."""
        return {
            "is_available": lambda: self.is_available,
            "device_count": lambda: self.count,
            "current_device": self.current_device,
            "set_device": self.set_device,
            "get_device_capability": lambda device=None: self.capability,
            "get_arch_list": lambda: self.architectures,
            "is_bf16_supported": lambda *_, **__: self.capability >= (8, 0),
            "get_device_name": lambda device: "pretended",
            "get_device_properties": self.properties,
            "Event": lambda enable_timing=False: Event(self, enable_timing),
            "Stream": lambda device, priority: Stream(self, device),
            "current_stream": self.current_stream,
            "stream": self.stream,
            "device": self.device,
            "synchronize": self.synchronize,
            "is_current_stream_capturing": self.is_current_stream_capturing,
            "get_rng_state": lambda device="cuda": torch.get_rng_state(),
            "set_rng_state": lambda state, device="cuda": torch.set_rng_state(state),
            "manual_seed": torch.default_generator.manual_seed,
            "manual_seed_all": lambda seed: None,
        }


class DeviceRules(TorchFunctionMode):
    """Runs each function on the CPU, refuses what CUDA would, and puts results on the device of the arguments."""

    def __init__(self, cuda):
        super().__init__()
        self._cuda = cuda

    def __torch_function__(self, function, types, args=(), kwargs=None):
        kwargs = dict(kwargs or {})
        name = getattr(function, "__name__", "")
        if name in UNTOUCHED:
            return function(*args, **kwargs)
        if name in ("to", "cuda", "cpu", "pin_memory"):
            return self._move(name, *args, **kwargs)
        kwargs.pop("pin_memory", None)
        if kwargs.get("device") is not None:
            return self._create(function, name, args, kwargs)
        tensors = tensors_in((args, kwargs))
        device = next((device for device in map(device_of, tensors) if device.type == "cuda"), None)
        if device is None:
            return function(*args, **kwargs)
        self._check(name, device, args, kwargs, tensors)
        result = function(*args, **kwargs)
        is_in_place = name.endswith("_") and not name.endswith("__")
        if is_in_place or name == "_group_tensors_by_device_and_dtype":
            return result
        return self._place(result, device_of(args[0]) if name in ("view_as", "expand_as") else device)

    def _place(self, result, device):
        if device.type == "cuda":
            self._cuda.use(device)
        return place(result, device, self._cuda.current_stream())

    def _move(self, name, tensor, *args, copy=False, **kwargs):
        source = device_of(tensor)
        if name == "pin_memory":
            assert source == CPU, "only tensors in main memory can be pinned"
            # The host makes this copy, so it must not count as a launch.
            with _disable_current_modes():
                return tensor.clone()
        if name != "to":
            args = args or (kwargs.pop("device", None) or name,)
        if args and isinstance(args[0], Tensor):
            args = (device_of(args[0]), args[0].dtype, *args[1:])
        target, dtype, non_blocking, memory_format = torch._C._nn._parse_to(*args, **kwargs)
        target = source if target is None else self._cuda.resolve(target)
        if "meta" in (source.type, target.type):
            return tensor.to(target, dtype)
        if source.type != target.type and not non_blocking:
            self._cuda.wait("copy")
        options = {"memory_format": memory_format} if memory_format else {}
        return self._place(tensor.to(dtype or tensor.dtype, copy=copy or source != target, **options), target)

    def _create(self, function, name, args, kwargs):
        """Call a function that is told the device of its result."""
        device = self._cuda.resolve(kwargs["device"])
        if name in ("tensor", "as_tensor"):
            is_tensor = isinstance(args[0], Tensor)
            data = args[0] if is_tensor and name == "as_tensor" else function(*args, **kwargs | {"device": CPU})
            return self._move("to", data, device, kwargs.get("dtype") or data.dtype)
        if device.type == "cuda":
            check_generator(kwargs)
            kwargs["device"] = CPU
        return self._place(function(*args, **kwargs), device)

    def _check(self, name, device, args, kwargs, tensors):
        """Refuse what CUDA would, and note the waits of a call with a tensor of a GPU."""
        if not self._cuda.has_kernels:
            raise RuntimeError("CUDA error: no kernel image is available for execution on the device")
        check_generator(kwargs)
        if name in ("numpy", "__array__"):
            raise TypeError(f"can't convert {device} device type tensor to numpy")
        if name == "__dlpack__" and device.index != self._cuda.current_device():
            raise BufferError("Can't export tensors on a different CUDA device index")
        if name in READS:
            self._cuda.wait(name)
        if name == "copy_" and is_cuda(args[0]) != is_cuda(args[1]) and not (kwargs.get("non_blocking") or args[2:]):
            self._cuda.wait("copy")
        if name in ("__getitem__", "__setitem__"):
            self._check_indexing(*args)
        elif name not in ACROSS_DEVICES and name != "_group_tensors_by_device_and_dtype":
            check_same_device(name, args, tensors)

    def _check_indexing(self, tensor, index, value=None):
        indices = [part for part in tensors_in(index) if part.dim()]
        if not is_cuda(tensor) and any(map(is_cuda, indices)):
            raise RuntimeError("indices should be either on cpu or on the same device as the indexed tensor")
        if any(part.dtype == torch.bool or not is_cuda(part) for part in indices):
            self._cuda.wait("index")
        if isinstance(value, Tensor) and indices:
            check_same_device("index_put_", [tensor], [tensor, value])
        elif isinstance(value, Tensor) and is_cuda(value) != is_cuda(tensor):
            self._cuda.wait("copy")


def check_generator(kwargs):
    if kwargs.get("generator") is not None:
        raise RuntimeError("Expected a 'cuda' device type for generator but found 'cpu'")


def check_same_device(name, args, tensors):
    """Refuse tensors of different devices; a scalar in main memory goes with any, unless it is written."""
    if name.startswith("_foreach"):
        for row in zip(*(values for values in args if isinstance(values, list | tuple)), strict=True):
            check_same_device("for each", row, tensors_in(row))
        return
    devices = {device_of(tensor) for tensor in tensors if tensor.dim() or is_cuda(tensor) or name in ("cat", "stack")}
    if name.endswith("_") and not name.endswith("__") and args and isinstance(args[0], Tensor):
        devices.add(device_of(args[0]))
    if len(devices) > 1:
        raise RuntimeError(f"Expected all tensors to be on the same device, but {name} found {devices}")


class Nccl(StrictGroup):
    """Gloo under the rules of NCCL, for tensors of one GPU.

    Attributes:
        held_back: the bytes of messages whose memory the caching allocator would not reuse until the GPU has caught up.
    """

    def __init__(self, group, cuda, device):
        super().__init__(group)
        self._cuda = cuda
        self._device = device
        self.held_back = 0
        self.is_nccl = True
        self.is_open = True
        cuda.groups.append(self)
        if cuda.keeps_order is None:
            cuda.keeps_order = os.environ.get(torch_group.LAUNCH_ORDER) == "1"

    def shutdown(self):
        super().shutdown()
        self.is_open = False
        self._cuda.ended |= Counter(number for number, _ in self._cuda.launches if self._cuda.groups[number] is self)

    def check(self, tensor):
        super().check(tensor)
        assert device_of(tensor) == self._device, f"NCCL on {self._device} got a tensor on {device_of(tensor)}"

    def message(self, kind, tensors, peer, tag):
        # The allocator ignores storages that do not own their memory, and only those cannot be resized.
        self.held_back += tensors[0].nbytes * storage_of(tensors[0]).resizable()
        self._works.append(super().message(kind, tensors, peer, tag))

    def _start_coalescing(self, device):
        super()._start_coalescing(device)
        self._works = []

    def _end_coalescing(self, device):
        super()._end_coalescing(device)
        return self._as_one(self._works)

    def alltoall(self, *arguments, **options):
        # PyTorch keeps the tensors of a collective alive until its wait, and does not tell the allocator.
        held_back = self.held_back
        work = super().alltoall(*arguments, **options)
        self.held_back = held_back
        return work

    def allreduce(self, tensors):
        return self._as_one([super().allreduce(tensors)])

    def _as_one(self, works):
        behind = self._cuda.launch(self)

        def wait():
            assert self.is_open, WAIT_AFTER_CLOSING
            for work in works:
                work.wait()
            self._cuda.current_stream().behind |= behind
            self._cuda.work(self._cuda.transfer_seconds)

        return SimpleNamespace(wait=wait, is_completed=lambda: all(work.is_completed() for work in works))


@contextlib.contextmanager
def pretended_cuda(monkeypatch):
    """Give this process GPUs, and yield their `Cuda`."""
    cuda = Cuda()
    create = torch_group.create
    group = torch._C._group_tensors_by_device_and_dtype
    run_thread = threading.Thread.run
    run_backward = torch.autograd._engine_run_backward

    def create_group(backend, store, world, device):
        gloo = create("gloo", store, world, CPU)
        return Nccl(gloo, cuda, device) if backend == "nccl" else gloo

    def index_storage(storage, index):
        part = torch._C.StorageBase.__getitem__(storage, index)
        if isinstance(index, slice):
            part.pretended_device = getattr(storage, "pretended_device", CPU)
        return part

    def group_tensors(*arguments):
        return {(device_of(lists[0][0]), dtype): (lists, at) for (_, dtype), (lists, at) in group(*arguments).items()}

    def guard_forms(tensors):
        # PyTorch's guard sees the real devices.
        guard = torch_internals.guard_forms(tensors)
        devices = guard and list(map(device_of, tensors))
        return guard and (lambda *others: guard(*others) and list(map(device_of, others)) == devices)

    def with_rules(function):
        def call(*args, **kwargs):
            with DeviceRules(cuda):
                return function(*args, **kwargs)

        return call

    with monkeypatch.context() as patch:
        for name, function in cuda.functions().items():
            patch.setattr(torch.cuda, name, function)
        # A build for CUDA would call the driver and cuDNN, and Triton's interpreter from several threads.
        patch.setattr(torch.version, "cuda", None)
        patch.setattr(torch.backends.cudnn, "is_acceptable", lambda tensor: False)
        patch.setattr(torch.accelerator, "current_accelerator", lambda check_available=False: None)
        patch.setattr(Tensor, "device", property(device_of))
        patch.setattr(Tensor, "get_device", lambda tensor: device_of(tensor).index if is_cuda(tensor) else -1)
        patch.setattr(Tensor, "is_cuda", property(is_cuda))
        patch.setattr(Tensor, "is_cpu", property(lambda tensor: device_of(tensor) == CPU))
        patch.setattr(Tensor, "record_stream", lambda tensor, stream: streams_of(tensor).append(stream))
        patch.setattr(torch._C, "_group_tensors_by_device_and_dtype", group_tensors)
        patch.setattr("hvd_gossip.utils.tensors.guard_forms", guard_forms)
        patch.setattr(torch.UntypedStorage, "__getitem__", index_storage)
        patch.setattr(accelerator, "current_stream_id", lambda device: id(cuda.current_stream()))
        patch.setattr(accelerator, "find_capture_mode_switch", lambda: cuda.switch_capture_mode)
        patch.setattr(accelerator, "lock_pages", lambda *_: None)
        patch.setattr(accelerator, "_own", threading.local())
        # A real process keeps its GPU.
        patch.setattr(timer, "__dict__", vars(Timer()))
        patch.setattr(torch_group, "create", create_group)
        patch.setattr(Subgroups, "_create", create_subgroup)
        patch.setattr(torch_group, "missing_support", lambda backend: None)
        # A mode holds neither in other threads nor in the hooks of a backward pass.
        patch.setattr(threading.Thread, "run", with_rules(run_thread))
        patch.setattr(torch.autograd, "_engine_run_backward", with_rules(run_backward))
        with DeviceRules(cuda):
            yield cuda
    # An error at the first use might be raised in another thread, or on one rank in a collective.
    cuda.check_contexts()


def check_groups(world, cuda):
    """Check that NCCL would have completed the batches of all ranks, one after the other over all groups."""
    own = [[(kind, peer, (number, nbytes)) for kind, peer, nbytes in batch] for number, batch in cuda.launches]
    check_batches(world.allgather(own))
