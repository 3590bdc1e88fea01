"""PyTorch's private interfaces still do what we rely on. After an upgrade, a failure here names the cause."""

import ast
import importlib
import io
import json
import pickle
import re
import sys
import time
import warnings
from contextlib import contextmanager
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook
from torch.optim.optimizer import register_optimizer_step_post_hook
from torch.utils.checkpoint import checkpoint

import hvd_gossip
from hvd_gossip.comm.transport.torch_group import connect_gloo
from hvd_gossip.torch import clipping
from hvd_gossip.utils import torch_internals as internals
from hvd_gossip.utils.profiling import is_profiling

TIMEOUT = timedelta(seconds=60)


class Spy(torch.optim.SGD):
    """Calls a function in `step` and in `state_dict`."""

    def __init__(self, model, look):
        super().__init__(model.parameters(), lr=0.1, momentum=0.9, fused=True)
        self.look = look

    def step(self, closure=None):
        self.look("step")
        return super().step()

    def state_dict(self):
        self.look("state_dict")
        return super().state_dict()


@pytest.fixture
def mesh():
    from torch.distributed.device_mesh import init_device_mesh

    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("GLOO_SOCKET_IFNAME", "lo")
        dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    yield init_device_mesh("cpu", (1,))
    dist.destroy_process_group()


def test_load_storage(monkeypatch):
    monkeypatch.setenv("TORCH_FORCE_WEIGHTS_ONLY_LOAD", "1")
    _, (data,) = torch.arange(3.0)._typed_storage().__reduce__()
    places = []
    internals.load_storage(data, lambda storage, place: places.append(place))
    assert places == ["cpu"]


def test_is_scheduler_wrapper():
    optimizer = torch.optim.SGD([torch.zeros(1)])
    assert not internals.is_scheduler_wrapper(lambda: None, torch.optim.SGD)
    torch.optim.lr_scheduler.ConstantLR(optimizer)
    assert internals.is_scheduler_wrapper(optimizer.step, torch.optim.SGD)


@pytest.mark.parametrize(("skips", "name"), [(False, "allreduce_hook"), (True, "allreduce_hook"), (False, "other")])
@pytest.mark.usefixtures("mesh")
def test_waits_only_at_end(skips, name):
    model = nn.parallel.DistributedDataParallel(nn.Linear(1, 1), skip_all_reduce_unused_params=skips)
    model.register_comm_hook(None, allreduce_hook)
    assert internals.waits_only_at_end(model, name, None) == (name == "allreduce_hook" and not skips)
    assert not internals.waits_only_at_end(model, name, "another state")


@pytest.mark.parametrize("hold", [lambda g: g, Tensor.detach, Tensor.t, Tensor.numpy, lambda g: g.data])
def test_owns_gradient(hold):
    model = nn.Linear(2, 2)
    model(torch.ones(3, 2)).sum().backward()
    assert internals.owns_gradient(model.weight)
    _held = hold(model.weight.grad)
    assert not internals.owns_gradient(model.weight)
    assert internals.owns_gradient(model.bias)
    model.bias.grad.share_memory_()
    assert not internals.owns_gradient(model.bias)


def in_inference_mode(tensor):
    with torch.inference_mode():
        return tensor.clone()


OTHER_FORMS = {
    "shape": Tensor.flatten,
    "strides": Tensor.t,
    "expanded": lambda tensor: tensor[:1].expand(3, 3),
    "dtype": Tensor.cdouble,
    "device": lambda tensor: tensor.to("meta"),
    "requires_grad": lambda tensor: tensor.clone().requires_grad_(),
    "conjugate": Tensor.conj,
    "negative": torch._neg_view,
    "inference": in_inference_mode,
    "parameter": lambda tensor: nn.Parameter(tensor, requires_grad=False),
}
WITHOUT_GUARD = {
    "missing": lambda _: None,
    "coo": Tensor.to_sparse,
    "csr": Tensor.to_sparse_csr,
    "csc": Tensor.to_sparse_csc,
    "bsr": lambda tensor: tensor.to_sparse_bsr(1),
    "bsc": lambda tensor: tensor.to_sparse_bsc(1),
    "lazy": lambda _: nn.UninitializedParameter(),
}


@pytest.mark.filterwarnings("ignore:.*beta state")
@pytest.mark.parametrize("change", OTHER_FORMS | WITHOUT_GUARD)
def test_guard_forms(change):
    tensor = torch.ones(3, 3, dtype=torch.complex64)
    other = (OTHER_FORMS | WITHOUT_GUARD)[change](tensor)
    guard = internals.guard_forms([torch.ones(2), tensor])
    assert guard(torch.zeros(2), tensor * 2)
    assert not guard(torch.zeros(2), other)
    assert (internals.guard_forms([other]) is None) == (change in WITHOUT_GUARD)


@pytest.mark.filterwarnings("ignore:.*prototype stage")
def test_nested_tensors_have_no_guard_and_cannot_become_gradients():
    nested = torch.nested.nested_tensor(list(torch.ones(3, 3)))
    assert internals.guard_forms([nested]) is None
    for name in ("grad", "data"):
        with pytest.raises(RuntimeError):
            setattr(nn.Parameter(torch.ones(3, 3)), name, nested)


def test_count_tensors():
    tensor = torch.zeros(4)
    storage = tensor.untyped_storage()
    assert internals.count_tensors(storage) == 1
    view = tensor[1:]
    assert internals.count_tensors(view.untyped_storage()) == 2


def test_version_of():
    tensor = torch.zeros(1)
    assert internals.version_of(tensor) < internals.version_of(tensor.add_(1))


def test_sparse_entries():
    uncoalesced = torch.sparse_coo_tensor([[1, 1]], [2.0, 3.0], (2,), check_invariants=True)
    assert [part.tolist() for part in internals.sparse_entries(uncoalesced)] == [[[1, 1]], [2.0, 3.0]]


def test_storage_loader():
    found = []

    class Unpickler(pickle.Unpickler):
        def find_class(self, module, name):
            found.append((module, name))
            return super().find_class(module, name)

    Unpickler(io.BytesIO(pickle.dumps(torch.zeros(1)))).load()
    assert internals.STORAGE_LOADER in found


def test_make_subclass():
    class Subclass(nn.Parameter):
        def __new__(cls):
            raise AssertionError

    tensor = torch.zeros(2)
    made = internals.make_subclass(Subclass, tensor)
    assert (type(made), made.data_ptr()) == (Subclass, tensor.data_ptr())


def test_non_persistent_buffers():
    module = nn.Module()
    module.register_buffer("kept", torch.zeros(1))
    module.register_buffer("cache", torch.zeros(1), persistent=False)
    assert set(internals.non_persistent_buffers(module)) == {"cache"}


def test_own_buffers():
    module = nn.BatchNorm1d(1)
    internals.own_buffers(module)["running_mean"] = other = torch.ones(1)
    assert module.running_mean is other


@pytest.mark.parametrize("register", ["register_hook", "register_post_accumulate_grad_hook"])
def test_tensor_hooks(register):
    parameter = nn.Parameter(torch.zeros(1))
    assert internals.tensor_hooks(parameter) == []
    getattr(parameter, register)(print)
    assert internals.tensor_hooks(parameter) == [print]


def test_base_classes_of_layers():
    assert all(issubclass(kind, internals.BatchNorm) for kind in (nn.BatchNorm1d, nn.BatchNorm3d, nn.SyncBatchNorm))


def test_dispatch_mode_and_trees():
    seen = []

    class Mode(internals.TorchDispatchMode):
        def __torch_dispatch__(self, function, types, args=(), kwargs=None):
            seen.extend(internals.tree_leaves(args))
            return function(*args, **(kwargs or {}))

    tensor = torch.zeros(1)
    with Mode():
        tensor.neg_()
    assert [id(leaf) for leaf in seen] == [id(tensor)]
    assert internals.tree_map(str, {"a": [1]}) == {"a": ["1"]}
    assert internals.tree_unflatten(*internals.tree_flatten({"a": (1, [2])})) == {"a": (1, [2])}


def test_local_tensor(mesh):
    from torch.distributed.tensor import Shard, distribute_tensor

    sharded = nn.Parameter(distribute_tensor(torch.arange(3.0), mesh, [Shard(0)]))
    local = internals.local_tensor(sharded)
    assert (type(local), local.tolist(), local.grad_fn) == (torch.Tensor, [0, 1, 2], None)
    first, second = internals.local_tensors([sharded, 3])
    assert first is local and second == 3


def test_is_fsdp1_parameter(mesh):
    from torch.distributed.fsdp import FullyShardedDataParallel, ShardingStrategy

    model = nn.Linear(2, 2)
    assert not internals.is_fsdp1_parameter(model.weight)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        model = FullyShardedDataParallel(
            model, device_id=torch.device("cpu"), sharding_strategy=ShardingStrategy.NO_SHARD, use_orig_params=True
        )
    assert all(map(internals.is_fsdp1_parameter, model.parameters()))


def test_disable_dynamo():
    inner = internals.disable_dynamo(lambda: torch.compiler.is_dynamo_compiling())
    compiled = torch.compile(lambda x: (x + torch.compiler.is_dynamo_compiling(), inner()), backend="eager")
    assert compiled(torch.zeros(())) == (1, False)


@pytest.mark.parametrize("fullgraph", [False, True])
def test_mark_as_constant_and_is_compiling_full_graph(fullgraph):
    seen = []

    @internals.mark_as_constant
    def look():
        seen.append(internals.is_compiling_full_graph())
        return 1

    torch.compiler.reset()
    compiled = torch.compile(lambda x: x + look(), backend="eager", fullgraph=fullgraph)
    assert [compiled(torch.zeros(())) for _ in range(2)] == [1, 1]
    assert seen == [fullgraph]


def test_skip_compilation():
    def function(x):
        return x + torch.compiler.is_dynamo_compiling()

    internals.skip_compilation(function)
    assert torch.compile(function, backend="eager")(torch.zeros(())) == 0


def test_transforms():
    seen = []

    def function(x):
        with internals.outside_transforms():
            has_memory = torch.zeros(1).data_ptr() != 0
        seen.append((internals.is_in_transform(), has_memory))
        return x.sum()

    torch.func.grad(function)(torch.zeros(1))
    assert (seen, internals.is_in_transform()) == ([(True, True)], False)


def test_unbatch_and_rebatch_inside_one_transform():
    values = torch.arange(6.0).view(2, 3)

    def accumulate(column):
        assert internals.is_in_one_transform()
        assert internals.unbatch(values) is None
        return internals.rebatch(internals.unbatch(column).cumsum(0), 0)

    assert torch.equal(torch.func.vmap(accumulate, in_dims=1, out_dims=1)(values), values.cumsum(1))
    assert not internals.is_in_one_transform()


def test_trace_operators_leaves_the_tensors_alone():
    values = torch.zeros(2)
    constant = torch.ones(2)
    graph = internals.trace_operators(lambda x: x.add_(constant) * 2, [values])
    assert values.tolist() == [0, 0]
    assert graph(values).tolist() == [2, 2]
    assert values.tolist() == [1, 1]


def test_hides_gradient():
    seen = []
    weights = torch.ones(2, requires_grad=True)
    torch.func.vmap(lambda w, x: seen.extend(map(internals.hides_gradient, (w, x, weights))) or x)(
        weights, torch.ones(2)
    )
    assert seen == [True, False, False]


@pytest.mark.parametrize("is_reentrant", [False, True])
def test_is_in_backward_and_call_after_backward(is_reentrant):
    first, last = nn.Linear(1, 1), nn.Linear(1, 1)
    seen = []

    def hook(_):
        seen.append(internals.is_in_backward())
        internals.call_after_backward(lambda: seen.append(first.weight.grad is not None))

    last.weight.register_post_accumulate_grad_hook(hook)
    checkpoint(last, first(torch.ones(1)), use_reentrant=is_reentrant).sum().backward()
    assert (seen, internals.is_in_backward()) == ([True, True], False)


def test_main_frame():
    assert internals.main_frame().f_back.f_code.co_name == "test_main_frame"


def test_call_before_clipping(monkeypatch):
    # This restores PyTorch's own function afterwards.
    (cell,) = nn.utils.clip_grads_with_norm_.__closure__
    monkeypatch.setattr(cell, "cell_contents", cell.cell_contents)
    weight = nn.Parameter(torch.zeros(1))
    weight.grad = torch.tensor([4.0])
    seen = []
    internals.call_before_clipping(lambda parameters, *_: seen.extend(p.grad.item() for p in parameters))
    nn.utils.clip_grad_norm_(weight, 2.0)
    nn.utils.clip_grads_with_norm_([weight], 1.0, torch.tensor(2.0))
    assert [*seen, weight.grad.item()] == pytest.approx([4, 2, 1], rel=1e-5)


@pytest.mark.parametrize("name", ["clip_grad_norm_", "clip_grad_value_"])
def test_wrap_gradient_function(name, monkeypatch):
    function = getattr(nn.utils, name)
    (cell,) = function.__closure__
    monkeypatch.setattr(cell, "cell_contents", cell.cell_contents)
    internals.wrap_gradient_function(function, lambda inner: lambda tensors: (inner.__name__, tensors))
    assert function("given") == (function.__name__, "given")


@pytest.mark.parametrize("change", ["removed", "rewritten"])
@pytest.mark.parametrize(
    ("target", "patch", "arguments"),
    [
        ("torch.nn.utils.clip_grad_norm_", clipping.wrap_functions, ()),
        ("torch.nn.utils.clip_grads_with_norm_", internals.call_before_clipping, (print,)),
        ("torch.distributed.checkpoint.state_dict_loader._load_state_dict", internals.wrap_checkpoint_loads, (None,)),
        ("torch.distributed.checkpoint.state_dict_saver._save_state_dict", internals.save_from_lowest_rank, ()),
    ],
)
def test_a_patch_that_does_not_fit_gives_one_line(target, patch, arguments, change, monkeypatch):
    monkeypatch.setattr(torch.amp.GradScaler, "unscale_", torch.amp.GradScaler.unscale_)
    monkeypatch.setattr(target, lambda: None)
    if change == "removed":
        monkeypatch.delattr(target)
    with pytest.warns(RuntimeWarning, match=r"^hvd_gossip's patch for .* does not fit torch 2.*, or upgrade") as caught:
        # The cache would skip a patch that an earlier test has applied.
        patch.__wrapped__(*arguments)
    assert len(caught) == 1


def test_an_observer_is_called_but_does_not_count_as_a_hook():
    optimizer = torch.optim.SGD([torch.zeros(1)])
    seen = []
    with internals.observe_steps(lambda stepped, *_: seen.append(stepped)):
        optimizer.step()
        assert (internals.has_step_hooks(optimizer), internals.step_hooks(optimizer)) == ((False, False), [])
    assert seen == [optimizer]


def test_step_hooks():
    optimizer = torch.optim.SGD([torch.zeros(1)])
    order = []
    assert internals.has_step_hooks(optimizer) == (False, False)
    optimizer.register_step_post_hook(lambda *_: order.append("user"))
    assert internals.has_step_hooks(optimizer) == (False, True)
    optimizer.register_step_pre_hook(lambda *_: None)
    assert internals.has_step_hooks(optimizer) == (True, True)
    internals.register_first_post_hook(optimizer, lambda *_: order.append("ours"))
    optimizer.step()
    assert order == ["ours", "user"]
    with register_optimizer_step_post_hook(print):
        assert len(hooks := internals.step_hooks(optimizer)) == 4 and print in hooks
    assert list(map(len, internals.take_step_hooks(optimizer))) == [1, 2]
    optimizer.step()
    assert order == ["ours", "user"]


def test_inner_schedulers_and_sequence_milestones():
    schedulers = torch.optim.lr_scheduler
    optimizer = torch.optim.SGD([torch.zeros(1)])
    parts = [schedulers.LinearLR(optimizer), schedulers.StepLR(optimizer, 1)]
    sequence = schedulers.SequentialLR(optimizer, parts, [3])
    assert internals.inner_schedulers(sequence) == parts
    assert internals.inner_schedulers(schedulers.ChainedScheduler(parts)) == parts
    assert internals.sequence_milestones(sequence) == [3]


def test_marks_for_schedulers():
    class Marked(torch.optim.SGD):
        @internals.mark_step_as_wrapped
        def step(self):
            internals.mark_step_as_called(self)

    step = Marked.step
    optimizer = Marked([torch.zeros(1)])
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1)
    assert optimizer.step.__func__ is step
    optimizer.step()
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        scheduler.step()


@pytest.mark.parametrize("overflow", [False, True])
def test_grad_scaler(overflow):
    model, scaler = nn.Linear(1, 1), torch.amp.GradScaler("cpu", init_scale=8.0)
    seen = []

    def look(_):
        caller = internals.calling_scaler(optimizer)
        seen.append((caller, internals.current_scale(caller).item(), optimizer.grad_scale.item()))
        internals.set_found_overflow(caller, optimizer, overflow)

    optimizer = Spy(model, look)
    internals.set_handles_scaling(optimizer, True)
    scaler.scale(model(torch.ones(1)).sum()).backward()
    scaler.step(optimizer)
    scaler.update()
    assert (seen, scaler.get_scale()) == ([(scaler, 8, 8)], 4 if overflow else 8)
    assert internals.calling_scaler(optimizer) is None
    assert not internals.has_unscaled(scaler, optimizer)
    scaler.unscale_(optimizer)
    assert internals.has_unscaled(scaler, optimizer)


@pytest.mark.parametrize("flattens", [False, True])
def test_calls_by_distributed_checkpoint(flattens):
    from torch.distributed.checkpoint.state_dict import StateDictOptions, get_optimizer_state_dict

    seen = {}

    def look(method):
        seen[method] = (internals.is_called_by_checkpoint(), internals.is_creating_optimizer_state())
        seen["flattens"] = internals.is_flattening_optimizer_state()

    model = nn.Linear(1, 1)
    optimizer = Spy(model, look)
    get_optimizer_state_dict(model, optimizer, options=StateDictOptions(flatten_optimizer_state_dict=flattens))
    assert seen == {"step": (True, True), "state_dict": (True, False), "flattens": flattens}
    optimizer.step()
    assert seen["step"] == (False, False)


def test_call_before_state_dict_and_create_optimizer_state():
    optimizer = torch.optim.Adam(torch.nn.Linear(1, 1).parameters())
    calls = []
    for _ in range(2):
        internals.call_before_state_dict(optimizer, calls.append)
    importlib.import_module(internals.CHECKPOINT_MODULE)
    internals.create_optimizer_state(optimizer)
    assert len(optimizer.state_dict()["state"]) == 2
    assert calls == [optimizer]


def test_wrap_trainer_checkpoints():
    transformers = pytest.importorskip("transformers", reason="transformers is not installed")
    trainer = object.__new__(transformers.Trainer)
    calls = []

    def note(original, folder):
        calls.append((original.__name__, folder))

    internals.wrap_trainer_checkpoints(trainer, note, note)
    trainer._save_optimizer_and_scheduler("saved")
    trainer._load_optimizer_and_scheduler(None)
    assert calls == [("_save_optimizer_and_scheduler", "saved"), ("_load_optimizer_and_scheduler", None)]


@pytest.mark.filterwarnings("ignore:torch.distributed is")
def test_wrap_checkpoint_loads(tmp_path, monkeypatch):
    @contextmanager
    def renaming(load):
        assert (load.is_collective, load.allows_missing) == (False, True)
        assert list(load.reader.read_metadata().planner_data.values()) == [("old",)]
        load.state_dict["old"] = load.state_dict["new"]
        yield

    # This lets the end of the test remove the wrapper.
    monkeypatch.setattr(dcp.state_dict_loader, "_load_state_dict", dcp.state_dict_loader._load_state_dict)
    internals.wrap_checkpoint_loads(renaming)
    dcp.save({"old": torch.ones(1)}, checkpoint_id=tmp_path, no_dist=True)
    state = {"new": torch.zeros(1)}
    dcp.load(state, checkpoint_id=tmp_path, no_dist=True, planner=dcp.DefaultLoadPlanner(allow_partial_load=True))
    assert state["new"].item() == 1


@pytest.mark.filterwarnings("ignore:torch.distributed is")
def test_save_from_lowest_rank(tmp_path):
    planner = dcp.DefaultSavePlanner()
    assert not planner.dedup_save_to_lowest_rank
    internals.save_from_lowest_rank()
    dcp.save({"value": torch.ones(1)}, checkpoint_id=tmp_path, planner=planner, no_dist=True)
    assert planner.dedup_save_to_lowest_rank


@pytest.mark.filterwarnings("ignore:torch.distributed is")
@pytest.mark.parametrize("no_dist", [False, True])
def test_is_saving_collectively(mesh, tmp_path, no_dist):
    class Entry(nn.Module):
        def state_dict(self):
            found.append(internals.is_saving_collectively())
            return {"value": 1}

    found = []
    dcp.save({"entry": Entry()}, checkpoint_id=tmp_path, no_dist=no_dist)
    Entry().state_dict()
    assert found == [not no_dist, False]


def test_count_collectives_and_blocking_call(mesh):
    def note(frame, event, argument):
        if event == "return" and (call := internals.blocking_call(frame)):
            calls.append(call)

    calls = []
    name = dist.group.WORLD.group_name
    before = internals.count_collectives()[name]
    sys.setprofile(note)
    try:
        dist.all_reduce(torch.ones(1))
    finally:
        sys.setprofile(None)
    assert calls == [("all_reduce", name)]
    assert internals.count_collectives()[name] == before + 1


def test_called_method():
    def note(frame, event, argument):
        if event == "c_call" and frame.f_code is calls.__code__:
            methods.append(internals.called_method(frame))

    def calls():
        time.sleep(options.wait)
        time.time()
        globals()
        loss.item()

    methods = []
    loss = torch.ones(1)
    options = SimpleNamespace(wait=0)
    sys.setprofile(note)
    try:
        calls()
    finally:
        sys.setprofile(None)
    assert methods == [None, "time", None, "item"]


@pytest.mark.parametrize(
    ("change", "is_found"),
    [({}, True), ({"retired": True}, False), ({"thread_id": "1"}, False), ({"process_group": ["", ""]}, False)],
)
def test_unfinished_collectives(mesh, monkeypatch, change, is_found):
    """A single rank never waits, so the entry of a real collective is edited, and comes from NCCL's recorder."""
    c10d = torch._C._distributed_c10d
    dist.all_reduce(torch.ones(1))
    entry = json.loads(c10d._dump_fr_trace_json())["entries"][-1]
    assert "retired" in entry
    trace = json.dumps({"entries": [entry | {"retired": False} | change]})
    monkeypatch.setattr(c10d, "_dump_fr_trace_json", lambda **_: b"{}")
    monkeypatch.setattr(c10d, "_dump_nccl_trace_json", lambda: trace, raising=False)
    assert internals.unfinished_collectives() == [("all_reduce", dist.group.WORLD.group_name)] * is_found


def test_private_process_group():
    store = dist.HashStore()
    group = dist.ProcessGroup(store, 0, 1)
    backend = internals.create_gloo_on_loopback(store, 0, 1, TIMEOUT)
    internals.register_backend(group, "gloo", torch.device("cpu"), backend)
    values = torch.ones(2)
    group.allreduce([values]).wait()
    assert values.tolist() == [1, 1]


@pytest.mark.parametrize("function", [internals.start_batch, internals.end_batch])
def test_batches_reach_the_backend(function):
    # Only NCCL runs batches. A group without a backend shows that the method exists and takes a device.
    with pytest.raises(RuntimeError, match="backend"):
        function(dist.ProcessGroup(0, 1), torch.device("cpu"))


@pytest.mark.skipif(not torch.backends.cuda.is_built(), reason="only builds for GPUs have streams")
def test_current_stream_id():
    if not torch.cuda.is_available():
        assert callable(torch._C._cuda_getCurrentRawStream)
        return
    with torch.cuda.stream(stream := torch.cuda.Stream()):
        assert internals.current_stream_id(stream.device) == stream.cuda_stream


def test_is_profiling():
    with torch.autograd.profiler.profile():
        assert is_profiling()
    assert not is_profiling()


@pytest.mark.filterwarnings("ignore:The .grad attribute")  # torch looks at what a compiled function returns
def test_dynamo_does_not_trace_the_end_of_a_backward_pass():
    weight = torch.ones(2, requires_grad=True)
    is_traced = []

    def note():
        is_traced.append(torch.compiler.is_compiling())
        weight.grad.mul_(2)

    weight.register_post_accumulate_grad_hook(internals.disable_dynamo(lambda _: internals.call_after_backward(note)))
    torch.compile(lambda: weight.sum().backward(), backend="eager")()
    assert is_traced == [False]


def private_names(path):
    """Yield the private names that a file imports from PyTorch, or reads from an object other than `self`."""
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.ImportFrom) and node.module.partition(".")[0] == "torch":
            yield from node.module.split(".")
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.Attribute) and ast.unparse(node.value) not in ("self", "super()"):
            yield node.attr


def test_no_other_file_uses_a_private_name_of_pytorch():
    root = Path(hvd_gossip.__file__).parent
    files = set(root.rglob("*.py")) - {root / "utils/torch_internals.py", root / "utils/profiling.py"}
    ours = set(re.findall(r"(?:self\.|def )(_\w+)", "".join(path.read_text() for path in files)))
    standard = {"_args", "_asdict", "_exit", "_fields", "_getframe", "_replace", "_run_exitfuncs"}
    # PyTorch documents its foreach functions, in spite of their names.
    is_private = re.compile(r"_(?!_|foreach_)").match
    used = {(path.name, name) for path in files for name in private_names(path) if is_private(name)}
    assert {(file, name) for file, name in used if name not in ours | standard} == set()


def test_a_private_group_has_the_collectives_of_a_node():
    group = connect_gloo(dist.HashStore(), 0, 1, torch.device("cpu"), timedelta(seconds=10), spans_nodes=False)
    values = torch.arange(3.0)
    results = torch.zeros(3, 3)
    internals.reduce_scatter_vector(group, results[0], values).wait()
    internals.allgather_vector(group, results[1], values).wait()
    group.reduce_scatter([results[2]], [[values]]).wait()
    assert (results == values).all()


def test_a_compiled_module_gives_the_one_that_it_wraps():
    model = torch.nn.Linear(1, 1)
    assert internals.uncompiled(torch.compile(model)) is model is internals.uncompiled(model)
