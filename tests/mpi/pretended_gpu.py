"""What stands in for a GPU: streams that work as late as they may, and Gloo held to the rules of NCCL."""

from __future__ import annotations

import threading
from collections import Counter, deque
from contextlib import contextmanager, nullcontext
from functools import partial
from types import SimpleNamespace
from typing import NamedTuple

import torch
from torch.autograd import Variable
from torch.utils._python_dispatch import TorchDispatchMode, _disable_current_modes
from torch.utils._pytree import tree_leaves

from hvd_gossip.comm.transport import torch_group
from hvd_gossip.comm.transport.subgroups import Subgroups
from hvd_gossip.compression import few_bits
from hvd_gossip.mixing.kernels import compiled_mean, updates
from hvd_gossip.utils import accelerator, timer

WAIT_AFTER_CLOSING = "a wait for the work of a closed communicator, whose memory PyTorch has freed"
_lock = threading.RLock()


class Event(NamedTuple):
    """A place in the work of a stream."""

    stream: Stream
    place: int

    def query(self):
        return self.stream.done >= self.place

    def synchronize(self):
        self.stream.synchronize(self.place)


class Timer:
    """An event with a time, for streams whose work takes none."""

    def __init__(self, enable_timing):
        self.place = None

    def record(self, stream):
        self.place = stream.record_event()

    def query(self):
        return self.place.query()

    def synchronize(self):
        self.place.synchronize()

    def elapsed_time(self, end):
        assert self.query() and end.query(), "an event that has not been reached"
        return 0.0


class Stream:
    """Does its work at once, or if it is late only when somebody waits for it."""

    def __init__(self, is_late=False):
        self.is_late, self.queue, self.done = is_late, deque(), 0

    def enqueue(self, work):
        with _lock:
            self.queue.append(work)
            if not self.is_late:
                self.synchronize()

    def record_event(self):
        with _lock:
            return Event(self, self.done + len(self.queue))

    def wait_event(self, event):
        self.enqueue(partial(event[0].synchronize, event[1]))

    def synchronize(self, until=None):
        with _lock, _disable_current_modes(), torch.no_grad():
            while self.queue and (until is None or self.done < until):
                self.done += 1
                self.queue.popleft()()


class Streams(TorchDispatchMode):
    """Stands for `torch.cuda`; all memory is that of a device, but what `host_memory` returns."""

    Event = Timer

    def __init__(self, monkeypatch):
        super().__init__()
        self.default, self.own, self.host, self.are_others_late = Stream(), threading.local(), {}, False
        self.others = []
        monkeypatch.setattr(accelerator, "cuda", self)
        monkeypatch.setattr(timer.timer, "__dict__", vars(timer.Timer()))
        monkeypatch.setattr(accelerator, "_own", threading.local())
        monkeypatch.setattr(accelerator, "current_stream_id", lambda device: id(self.current_stream()))
        monkeypatch.setattr(accelerator, "is_on_device", self.is_on_device)
        monkeypatch.setattr(accelerator, "has_streams", self.is_on_device)
        monkeypatch.setattr(accelerator, "host_memory", self.host_memory)
        # Compiled functions would read memory behind the back of the streams.
        monkeypatch.setattr(compiled_mean, "can_average", lambda *_: False)
        for kernels in (few_bits.KERNELS, updates.KERNELS):
            monkeypatch.setattr(kernels, "supports", lambda _: False)
        # So would this shortcut for CPU tensors, and a rank that found a stale NaN would then wait alone.
        monkeypatch.setattr("hvd_gossip.torch.engine.non_finite.first_number", lambda _: 0.0)

    def is_current_stream_capturing(self):
        return False

    def is_on_device(self, tensor):
        return tensor.untyped_storage().data_ptr() not in self.host

    def host_memory(self, like):
        vector = torch.empty(like.numel(), dtype=like.dtype)
        return self.host.setdefault(vector.data_ptr(), vector)

    def Stream(self, device, priority):
        # Other threads are not in this mode, and compute at once.
        stream = Stream(self.are_others_late and threading.current_thread() is threading.main_thread())
        self.others.append(stream)
        return stream

    def synchronize(self, device=None):
        for stream in (*self.others, self.current_stream()):
            stream.synchronize()

    def current_stream(self, device=None):
        return getattr(self.own, "stream", self.default)

    @contextmanager
    def stream(self, stream):
        before, self.own.stream = self.current_stream(), stream
        try:
            yield
        finally:
            self.own.stream = before

    @contextmanager
    def late(self, own, others):
        """Compute in a stream of the script's own; that one is late, or those of the package, or both."""
        self.are_others_late = others
        with self.stream(Stream(own)), self:
            yield
            self.current_stream().synchronize()

    def accumulate_on(self, stream, parameter):
        """Let a stream write a parameter's gradient and run the hooks that it has now, as after a forward pass there.

        As in autograd, only the end of the backward pass lets the caller's stream wait for it.
        """
        caller = self.current_stream()

        def enter(gradient):
            stream.wait_event(caller.record_event())
            self.own.stream = stream
            Variable._execution_engine.queue_callback(lambda: caller.wait_event(stream.record_event()))
            return torch.zeros(gradient.shape).copy_(gradient)

        def leave(_):
            self.own.stream = caller

        parameter.register_hook(enter)
        parameter.register_post_accumulate_grad_hook(leave)

    def __torch_dispatch__(self, function, types, args=(), kwargs=None):
        run, stream = partial(function, *args, **kwargs or {}), self.current_stream()
        tensors = [leaf for leaf in tree_leaves((args, kwargs)) if isinstance(leaf, torch.Tensor)]
        is_without_work = function.is_view or function.__name__.startswith("set_.") or "empty" in function.__name__
        if is_without_work or not tensors:
            return run()
        is_asynchronous_copy = function is torch.ops.aten.copy_.default and args[2:] == (True,)
        if is_asynchronous_copy or (function._schema.is_mutable and all(map(self.is_on_device, tensors))):
            stream.enqueue(run)
            return (kwargs or {}).get("out", args[0]) if function._schema.returns else None
        if all(map(self.is_on_device, tensors)) and isinstance(result := run(), torch.Tensor | list):
            stream.enqueue(lambda: list(map(torch.Tensor.copy_, tree_leaves(result), tree_leaves(run()))))
            return result
        # The host reads or writes, and waits for that.
        stream.synchronize()
        return run()


class StrictGroup:
    """A process group of Gloo that refuses what NCCL would; with streams it also works as NCCL does.

    Attributes:
        batches: the operations of each, as (kind, peer, bytes).
        peers: the ranks for which NCCL would keep buffers of their own, since they were sent to directly.
        subgroups: the members of the further communicators that are open.
        operations: how often each collective has run in each of them, by (members, name).
    """

    def __init__(self, group, streams=None):
        self.group, self.streams, self.batches, self.open = group, streams, [], None
        self.stream = Stream(is_late=True)
        self.collectives = 0
        self.peers = set()
        self.subgroups = []
        self.operations = Counter()
        self.is_nccl = streams is not None

    def check(self, tensor):
        assert self.open is None or self.opener is threading.current_thread(), "two threads at once"
        assert tensor.is_contiguous() and tensor.dtype not in (torch.int16, torch.uint16, torch.uint32), "such a tensor"
        # NCCL takes any address, but then copies byte by byte.
        assert not self.is_nccl or not tensor.numel() or tensor.data_ptr() % 16 == 0, "not aligned to 16 bytes"

    def message(self, kind, tensors, peer, tag):
        self.check(*tensors)
        assert tag == 0, "a tag"
        assert peer != self.group.rank(), "a message to oneself"
        assert self.open is not None, "a message outside of a batch"
        self.peers.add(peer)
        self.batches[-1].append((kind, peer, tensors[0].nbytes))
        self.open.append(partial(getattr(self.group, kind), tensors, peer, tag))
        return None if self.streams else self.open[-1]()

    def send(self, *arguments):
        return self.message("send", *arguments)

    def recv(self, *arguments):
        return self.message("recv", *arguments)

    def allreduce(self, tensors):
        self.check(*tensors)
        self.batches.append([(kind, peer, -tensors[0].nbytes) for peer in self.others() for kind in ("send", "recv")])
        return self.launch([partial(self.group.allreduce, tensors)]) if self.streams else self.group.allreduce(tensors)

    def alltoall(self, outputs, inputs, members=None):
        """Exchange in one batch. Like PyTorch, this sends empty messages too, so every member has to call it."""
        members = members or range(self.size())
        assert len({tensor.dtype for tensor in outputs + inputs}) == 1, "several dtypes"
        self.collectives += 1
        self._start_coalescing(None)
        for peer, received, sent in zip(members, outputs, inputs, strict=True):
            if peer == self.rank():
                assert len(received) == len(sent) == 0, "a copy to oneself"
            else:
                self.message("recv", [received], peer, 0)
                self.message("send", [sent], peer, 0)
        self.batches[-1][:] = [(kind, peer, (tuple(members), nbytes)) for kind, peer, nbytes in self.batches[-1]]
        return self._end_coalescing(None)

    def _through_ring(self, outputs, inputs, members):
        place = members.index(self.rank())
        outputs[place] = inputs[place] = inputs[place][:0]
        peers = set(self.peers)
        work = self.alltoall(outputs, inputs, members)
        self.peers = peers
        return work

    def allgather(self, outputs, inputs, members):
        [slices], [own] = outputs, inputs
        check_in_place(own, slices[members.index(self.rank())])
        return self._through_ring(list(slices), [own] * len(members), members)

    def reduce_scatter(self, outputs, inputs, members):
        [own], [slices] = outputs, inputs
        check_in_place(own, slices[members.index(self.rank())])
        assert own.is_floating_point(), "a sum of bytes"
        # These operators stand for NCCL's own, so they must not be counted.
        uncounted = nullcontext if self.streams else _disable_current_modes
        with uncounted():
            rows = own.new_zeros(len(members), len(own) + -len(own) % 8)[:, : len(own)]
        work = self._through_ring(list(rows), list(slices), members)

        def wait():
            work.wait()
            with uncounted():
                for row in rows:
                    own.add_(row)

        return SimpleNamespace(wait=wait)

    def _allgather_base(self, vector, own, members):
        return self.allgather([vector.view(len(members), len(own))], [own], members)

    def _reduce_scatter_base(self, own, vector, members):
        return self.reduce_scatter([own], [vector.view(len(members), len(own))], members)

    def rank(self):
        return self.group.rank()

    def size(self):
        return self.group.size()

    def others(self):
        return set(range(self.group.size())) - {self.group.rank()}

    def _start_coalescing(self, device):
        assert self.open is None, "two threads at once"
        self.opener = threading.current_thread()
        self.open = []
        self.batches.append([])

    def _end_coalescing(self, device):
        starts, self.open = self.open, None
        assert starts, "an empty batch"
        return self.launch(starts) if self.streams else None

    def launch(self, starts):
        self.stream.wait_event(self.streams.current_stream().record_event())
        self.stream.enqueue(lambda: [work.wait() for work in [start() for start in starts]])
        end = self.stream.record_event()
        return SimpleNamespace(wait=lambda: self.streams.current_stream().wait_event(end), is_completed=end.query)

    def shutdown(self):
        self.stream.synchronize()

    def abort(self):
        self.stream.queue.clear()


def check_in_place(own, expected):
    assert (own.data_ptr(), own.shape) == (expected.data_ptr(), expected.shape), "not this rank's slice"


def create_subgroup(subgroups, members, store, timeout):
    """Return a communicator of some ranks. It shares its parent's queue, since NCCL keeps the order of launches."""
    assert torch_group.has_launch_order(), "a second communicator, in an order that NCCL does not keep"
    store.set(str(members.index(subgroups.parent.rank())), str(subgroups.parent.rank()))
    assert tuple(int(store.get(str(place))) for place in range(len(members))) == members
    parent = subgroups.parent
    # The communicator has to be on the device of its parent, whose rules it follows.
    parent.check(torch.empty(0, device=subgroups._device))
    parent.subgroups.append(members)

    def run(name, *arguments):
        assert members in parent.subgroups, "a closed communicator"
        parent.operations[members, name] += 1
        return SimpleNamespace(wait=partial(wait, getattr(parent, name)(*arguments, members=members)))

    def wait(work):
        assert members in parent.subgroups, WAIT_AFTER_CLOSING
        work.wait()

    names = ("alltoall", "allgather", "reduce_scatter", "_allgather_base", "_reduce_scatter_base")
    methods = {name: partial(run, name) for name in names}
    return SimpleNamespace(shutdown=partial(parent.subgroups.remove, members), **methods)


def check_batches(of_ranks):
    """Check that batches of all ranks would end: one waits for those before it, and only order matches messages."""
    left = [deque(map(list, batches)) for batches in of_ranks]
    while any(left):
        before = sum(len(batch) for batches in left for batch in batches)
        for rank, batches in enumerate(left):
            for kind, peer, nbytes in list(batches[0]) if batches else ():
                other = left[peer][0] if left[peer] else []
                if kind == "send" and (match := next((op for op in other if op[:2] == ("recv", rank)), None)):
                    assert match[2] == nbytes, "unequal counts"
                    batches[0].remove((kind, peer, nbytes))
                    other.remove(match)
        assert sum(len(batch) for batches in left for batch in batches) < before, "another order"
        for batches in left:
            while batches and not batches[0]:
                batches.popleft()


@contextmanager
def strict_groups(world, monkeypatch, streams=None):
    """Let all groups be strict ones, which stand for NCCL if there are streams; yield a list of them."""
    groups, create, post = [], torch_group.create, torch_group.TorchGroup._post

    def create_strict(backend, *arguments):
        groups.append(StrictGroup(create("gloo", *arguments), streams if backend == "nccl" else None))
        return groups[-1]

    def post_batch(group, sent, received):
        if not group.blocks_host:
            return post(group, sent, received)
        group._group._start_coalescing(None)
        works = post(group, sent, received)
        group._group._end_coalescing(None)
        return works

    monkeypatch.setattr(torch_group, "create", create_strict)
    monkeypatch.setattr(Subgroups, "_create", create_subgroup)
    monkeypatch.setattr(torch_group.TorchGroup, "_post", post_batch)
    if streams:
        monkeypatch.setattr(torch_group, "missing_support", lambda backend: None)
        monkeypatch.setattr(accelerator, "identify", lambda device: f"GPU {world.rank}")
    yield groups
    for of_ranks in zip(*world.allgather([group.batches for group in groups]), strict=True):
        check_batches(of_ranks)
