"""Devices, streams and events of GPUs; for tensors in main memory these functions do nothing.

A GPU does its work later than the host asks for it, in order within each *stream*. Whoever reads a result in another
stream, in another thread or by MPI has to wait for it here. Tests put streams that are as late as they may be in the
place of `cuda`.
"""

from __future__ import annotations

import ctypes
import threading
import weakref
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from functools import cache
from typing import Any, NamedTuple

import torch
from torch import Tensor

from hvd_gossip.utils.tensors import is_packed
from hvd_gossip.utils.torch_internals import current_stream_id, is_in_backward

__all__ = [
    "HostCopy",
    "Mark",
    "Stopwatch",
    "Uploads",
    "Writers",
    "beside",
    "current_device",
    "current_streams",
    "empty_cache",
    "enqueued_beside",
    "follow",
    "handed_over",
    "has_streams",
    "host_memory",
    "identify",
    "ignoring_captures",
    "in_streams",
    "is_capturing",
    "is_on_device",
    "keep_for_current_stream",
    "lock_pages",
    "marks",
    "pinned",
    "to_device",
    "use",
    "using",
    "wait",
    "wait_for_all",
]


cuda: Any = torch.cuda
_own = threading.local()
RELAXED_CAPTURE_MODE = 2
"""The value of `cudaStreamCaptureModeRelaxed` and `hipStreamCaptureModeRelaxed`."""


class Mark(NamedTuple):
    """A place in the work of a device."""

    device: torch.device
    event: Any

    def is_reached(self, waits: bool = False) -> bool:
        """Return whether the device has done its work up to here, perhaps after waiting for that."""
        # Both calls would create a context on the current GPU, whichever one has the event.
        with using(self.device):
            if waits:
                self.event.synchronize()
            return waits or bool(self.event.query())


def is_on_device(tensor: Tensor) -> bool:
    """Return whether a tensor lies outside of main memory."""
    return not tensor.is_cpu


def has_streams(tensor: Tensor) -> bool:
    """Return whether a tensor lies on a GPU of NVIDIA or AMD."""
    return tensor.is_cuda


def is_capturing(tensor: Tensor) -> bool:
    """Return whether work on a tensor would now be recorded in a CUDA graph, whose replays run no Python."""
    return tensor.is_cuda and cuda.is_current_stream_capturing()


def use(device: torch.device) -> None:
    """Make a GPU that of this thread: libraries take the current one, which is number 0 until then."""
    if device.type == "cuda":
        cuda.set_device(device)


def using(device: torch.device) -> AbstractContextManager[Any]:
    """Return a context in which a GPU is the current one."""
    is_other_gpu = device.type == "cuda" and device.index != cuda.current_device()
    return cuda.device(device) if is_other_gpu else nullcontext()


def current_device() -> torch.device:
    """Return the GPU of this thread, or the CPU where there is none."""
    return torch.device("cuda", cuda.current_device()) if cuda.is_available() else torch.device("cpu")


def identify(device: torch.device) -> str:
    """Return what tells a device from others of the node, also where launchers show each rank its own as number 0."""
    return str(cuda.get_device_properties(device).uuid) if device.type == "cuda" else str(device)


def current_stream(device: torch.device) -> Any:
    """Return the current stream of a GPU. PyTorch builds a new object in each call, and a step needs about seventy."""
    if device.index is None:
        return cuda.current_stream(device)
    known = vars(_own).setdefault("known_streams", {})
    key = (device.index, current_stream_id(device))
    if key not in known:
        known[key] = cuda.current_stream(device)
    return known[key]


def marks(tensors: Sequence[Tensor]) -> list[Mark]:
    """Return the places up to which the current streams of these tensors' devices have been given work."""
    devices = dict.fromkeys(tensor.device for tensor in tensors if has_streams(tensor))
    return [Mark(device, current_stream(device).record_event()) for device in devices]


def follow(places: Sequence[Mark]) -> None:
    """Let the current streams wait for these places; the host goes on."""
    for device, event in places:
        current_stream(device).wait_event(event)


def wait(tensor: Tensor) -> None:
    """Wait until the current stream of a tensor's device has done its work."""
    if has_streams(tensor):
        current_stream(tensor.device).synchronize()


def wait_for_all(device: torch.device) -> None:
    """Wait until all streams of a GPU have done their work."""
    if device.type == "cuda":
        cuda.synchronize(device)


def empty_cache(device: torch.device) -> None:
    """Give the memory that PyTorch holds without using it back to a GPU."""
    if device.type == "cuda":
        cuda.empty_cache()


@cache
def find_capture_mode_switch() -> Callable[[ctypes.c_int], int] | None:
    """Return the driver's function that exchanges the capture mode of a thread. PyTorch has no binding for it."""
    library, prefix = ("libtorch_hip.so", "hip") if torch.version.hip else ("libcuda.so.1", "cu")
    try:
        # The call is too short to give up the GIL for it.
        switch = getattr(ctypes.PyDLL(library), f"{prefix}ThreadExchangeStreamCaptureMode")
    except OSError, AttributeError:
        return None
    switch.argtypes = [ctypes.POINTER(ctypes.c_int)]
    return switch


@contextmanager
def ignoring_captures() -> Iterator[None]:
    """Let this thread use the current GPU while the script captures a CUDA graph on another stream.

    By default, a capture fails if any thread of the process waits for a stream, queries an event or allocates memory.
    """
    switch = find_capture_mode_switch()
    if switch is None:
        yield
        return
    # A new thread has no context until it calls CUDA's runtime, and this call is allowed during a capture.
    cuda.is_current_stream_capturing()
    mode = ctypes.c_int(RELAXED_CAPTURE_MODE)
    switch(mode)
    try:
        yield
    finally:
        switch(mode)


def current_streams(tensors: Sequence[Tensor]) -> dict[torch.device, Any]:
    """Return the current stream of each GPU that holds one of these tensors."""
    return {tensor.device: current_stream(tensor.device) for tensor in tensors if has_streams(tensor)}


@contextmanager
def in_streams(streams: dict[torch.device, Any]) -> Iterator[None]:
    """Give work to these streams. The host then waits for those that were not current, so that any stream may go on."""
    others = [stream for device, stream in streams.items() if stream != current_stream(device)]
    with ExitStack() as stack:
        if others:
            stack.enter_context(ignoring_captures())
        for stream in others:
            stack.enter_context(cuda.stream(stream))
        yield
        for stream in others:
            stream.synchronize()


def keep_for_current_stream(result: object) -> None:
    """Keep the allocator from reusing a freed tensor, or those of a tuple, before the current stream has used it."""
    for value in result if isinstance(result, tuple) else [result]:
        if isinstance(value, Tensor) and value.is_cuda:
            value.data.record_stream(current_stream(value.device))


class Writers:
    """The streams that have written some tensors, such as the gradients of a model with side streams."""

    def __init__(self) -> None:
        self._streams: dict[tuple[torch.device, int], Any] = {}

    def add_current(self, device: torch.device) -> None:
        """Note that the current stream of a GPU has written. This is cheap enough for every gradient."""
        key = (device, current_stream_id(device))
        if key not in self._streams:
            self._streams[key] = current_stream(device)

    @contextmanager
    def reading(self) -> Iterator[None]:
        """Let the current streams read inside what has been written so far.

        Whoever waits for all writers afterwards, as the end of a backward pass does, also waits for these reads.
        """
        streams = self._streams
        others = [key for key in streams if key[1] != current_stream_id(key[0])]
        follow([Mark(key[0], streams[key].record_event()) for key in others])
        yield
        for device, number in others:
            if (device, current_stream_id(device)) not in streams:
                streams[device, number].wait_event(current_stream(device).record_event())

    def clear(self) -> None:
        """Forget the streams."""
        self._streams = {}


@contextmanager
def beside(places: Sequence[Mark]) -> Iterator[None]:
    """Give work to this thread's second stream on each device, which begins at these places.

    All of our threads do their work on a GPU in here, where it cannot spoil the script's capture of a CUDA graph.
    """
    streams = vars(_own).setdefault("streams", {})
    with ExitStack() as stack:
        for device, _ in places:
            if device not in streams:
                # Exchanges are short, and the next step waits for them.
                streams[device] = cuda.Stream(device, priority=-1)
            stack.enter_context(cuda.stream(streams[device]))
        if places:
            stack.enter_context(ignoring_captures())
        follow(places)
        yield


def handed_over[T](function: Callable[..., T], tensors: Sequence[Tensor]) -> Callable[..., T]:
    """Return a function for another thread, which finds tensors as they are due now, and leaves no work under way."""
    if not (places := marks(tensors)):
        return function
    caller = threading.current_thread()

    def run(*arguments: Any) -> T:
        if threading.current_thread() is not caller:
            use(places[0].device)
        with beside(places):
            try:
                return function(*arguments)
            finally:
                for device, _ in places:
                    current_stream(device).synchronize()

    return run


def enqueued_beside(function: Callable[[], object], tensor: Tensor) -> Callable[[], list[Mark]]:
    """Return a function for any thread, which gives work on a tensor to a second stream, and never waits for the GPU.

    It returns the places that a stream has to follow before it uses the results. The tensor may be freed at any time.
    """
    places = marks([tensor])

    def run() -> list[Mark]:
        with using(tensor.device), beside(places):
            if tensor.is_cuda:
                tensor.record_stream(current_stream(tensor.device))
            function()
            return marks([tensor])

    return run


def host_memory(like: Tensor) -> Tensor:
    """Return a vector in main memory for the values of a tensor; page-locked for a GPU, which then copies directly."""
    return torch.empty(like.numel(), dtype=like.dtype, pin_memory=like.is_cuda, device="cpu")


def pinned(tensor: Tensor) -> Tensor:
    """Return a CPU tensor in page-locked memory, without gaps and with its dimensions in the same order."""
    # `pin_memory` keeps the strides. It cannot write to an expanded tensor, and would also lock the gaps of a slice.
    return (tensor if is_packed(tensor) else tensor.clone()).pin_memory()


def to_device(tensor: Tensor, device: torch.device) -> Tensor:
    """Return `tensor.to(device)` without waiting for a GPU, which an ordinary copy from main memory does."""
    if device.type == "cuda" and tensor.is_cpu:
        return pinned(tensor).to(device, non_blocking=True)
    return tensor.to(device)


class Uploads:
    """Copies batches to a GPU in a stream of their own, so that they travel while it still computes the last step."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._stream = cuda.Stream(device, priority=0) if device.type == "cuda" else None

    def copy(self, value: Any) -> Any:
        """Return `value.to(device)` for use in the current stream. The host does not wait."""
        is_plain = isinstance(value, Tensor) and value.is_cpu and value.layout == torch.strided
        if self._stream is None or not is_plain:
            return value.to(self._device)
        with cuda.stream(self._stream):
            copied = to_device(value, self._device)
        current = current_stream(self._device)
        current.wait_event(self._stream.record_event())
        copied.record_stream(current)
        return copied


class Stopwatch:
    """Measures intervals in the work of a GPU with CUDA events.

    The host's clock cannot do this. It misses work that has only been enqueued, and a call that waits for the GPU is
    charged with all the work that was enqueued before it.

    Args:
        device: the GPU whose current stream is measured.
    """

    def __init__(self, device: torch.device) -> None:
        self.device = device
        self._intervals: deque[tuple[Any, Any]] = deque()

    def start(self) -> Any:
        """Return the beginning of an interval."""
        return self._record()

    def stop(self, start: Any) -> None:
        """End the interval that `start` has begun."""
        self._intervals.append((start, self._record()))

    def mark(self) -> Any:
        """Return an event at the end of the stream, or None while a CUDA graph is captured."""
        return None if cuda.is_current_stream_capturing() else self._record()

    def is_in_backward(self) -> bool:
        """Return whether the calling thread runs a backward pass."""
        return is_in_backward()

    def _record(self) -> Any:
        event = cuda.Event(enable_timing=True)
        event.record(current_stream(self.device))
        return event

    def take_seconds(self, waits: bool = False) -> float:
        """Return the length of the intervals that the GPU has completed since the last call; with `waits`, of all."""
        seconds = 0.0
        while self._intervals and self.has_reached(self._intervals[0][1], waits):
            seconds += self.seconds_between(*self._intervals.popleft())
        return seconds

    def seconds_between(self, start: Any, end: Any) -> float:
        """Return the time between two events that the GPU has reached."""
        # This call queries both events.
        with using(self.device):
            return start.elapsed_time(end) / 1000

    def has_reached(self, event: Any, waits: bool) -> bool:
        """Return whether the GPU has reached an event, perhaps after waiting for that."""
        return Mark(self.device, event).is_reached(waits)


class HostCopy:
    """A copy of a tensor on its way to main memory; the host does not wait for a GPU until it needs the values.

    Args:
        tensor: on a GPU, its current stream may write it afterwards; in main memory it must stay as it is.
    """

    def __init__(self, tensor: Tensor) -> None:
        if has_streams(tensor):
            self._values = host_memory(tensor).view(tensor.shape).copy_(tensor, non_blocking=True)
        else:
            self._values = tensor.cpu()
        self._marks = marks([tensor])

    def has_arrived(self) -> bool:
        """Return whether the values are in main memory."""
        self._marks = [mark for mark in self._marks if not mark.is_reached()]
        return not self._marks

    def values(self) -> Tensor:
        """Return the copy, after waiting for it if it has not arrived."""
        for mark in self._marks:
            mark.is_reached(waits=True)
        return self._values


def lock_pages(vector: Tensor, device: torch.device, owner: object) -> None:
    """Make whole pages of main memory page-locked for a GPU, as long as their owner lives."""
    if device.type == "cuda" and vector.numel():
        cuda.check_error(cuda.cudart().cudaHostRegister(vector.data_ptr(), vector.nbytes, 0))
        weakref.finalize(owner, lambda: cuda.cudart().cudaHostUnregister(vector.data_ptr())).atexit = False
