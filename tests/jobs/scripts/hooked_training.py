"""Trains with the hooks of `hvd_gossip.ddp` under torchrun. The arguments name checks, each of which prints a line."""

import copy
import io
import os
import pickle
import sys
import warnings
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.join import Join
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils import parameters_to_vector

from hvd_gossip.comm.transport import batches, script_group
from hvd_gossip.ddp import BalancedLoader, Int4State, fusion, int4_hook, register_fsdp_hook, state as state_module
from hvd_gossip.mean_gradients import payoff
from hvd_gossip.mean_gradients.simulated import FourBitMixer
from hvd_gossip.utils import timer
from hvd_gossip.utils.torch_internals import call_after_backward

RELEASED = Path(__file__).parents[2] / "released"
STEPS = range(8)
NODES = {"own": [0, 1, 2, 3], "pairs": [0, 0, 1, 1], "uneven": [0, 1, 1, 1], "one": [0, 0, 0, 0]}


def network(dtype=torch.float32):
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(12, 45), nn.Tanh(), nn.Linear(45, 45), nn.Tanh(), nn.Linear(45, 1)).to(dtype)


def loss_of(model, step, dtype=torch.float32):
    inputs = torch.randn(8, 12, generator=torch.Generator().manual_seed(100 * step + rank)).to(dtype)
    return (model(inputs) - inputs.sum(dim=1, keepdim=True)).square().mean()


def values_of(model):
    tensors = (p.full_tensor() if hasattr(p, "full_tensor") else p for p in model.parameters())
    return parameters_to_vector(tensors).detach().float()


def on_nodes(name):
    os.environ["GROUP_RANK"] = str(NODES[name][rank])


def assert_equal_on_all_ranks(tensor):
    first, *others = (tensors := [torch.empty_like(tensor) for _ in range(size)])
    dist.all_gather(tensors, tensor)
    assert all(torch.equal(first, other) for other in others)


class Script:
    """With a state, DDP takes the hook."""

    def __init__(self, state=None, model=None, **options):
        self.state = state
        self.model = DistributedDataParallel(model or network(), **{"bucket_cap_mb": 0.002} | options)
        if state:
            self.model.register_comm_hook(state, int4_hook)
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.01, momentum=0.5)

    def train(self, steps, passes=1, loss=loss_of):
        for step in steps:
            self.optimizer.zero_grad()
            for number in range(passes):
                with self.model.no_sync() if number < passes - 1 else nullcontext():
                    (loss(self.model, step + 50 * number) / passes).backward()
            self.optimizer.step()
        return values_of(self.model)


def assert_trained_alike(found, expected, low=1e-4, high=0.1):
    """Check that the replicas are equal, and that they are as far from DDP's as rounding to 4 bits explains."""
    assert_equal_on_all_ranks(found)
    start = values_of(network())
    error = (found - expected)[-len(start) :].norm() / (expected[-len(start) :] - start).norm()
    assert low <= error < high, error


def check_simulator():
    """A single bucket gets the bits of the simulator, and so those of DistributedOptimizer."""
    script = Script(Int4State(compression="int4"), nn.Linear(1000, 1, bias=False))
    mixer = FourBitMixer(size)
    for step in range(5):
        rows = torch.randn(size, 1000, generator=torch.Generator().manual_seed(step))
        rows[:, ::5] = 0
        script.optimizer.zero_grad()
        script.model(rows[rank]).backward()
        mixer.mix([rows])
        assert torch.equal(script.model.module.weight.grad[0], rows[0])


def check_nodes():
    expected = Script().train(STEPS)
    for name in NODES:
        on_nodes(name)
        script = Script(Int4State())
        found = script.train(STEPS)
        assert_trained_alike(found, expected, *((0, 1e-5) if name == "one" else ()))
        kept = sum(
            len(p["sizes"]) for b in script.state.state_dict()["buckets"] for p in b["pieces"] if p["sizes"] is not None
        )
        share = {"own": 1, "pairs": 0.5, "uneven": int(rank < 2), "one": 0}[name]
        assert kept / len(found) == pytest.approx(share, abs=0.1)


def check_bytes():
    script = Script(Int4State(compression="int4"))
    script.train(range(2))
    before = script.state.bytes_sent
    length = len(script.train([2]))
    sent = torch.tensor(script.state.bytes_sent - before)
    dist.all_reduce(sent)
    assert 0.13 < sent / (2 * (size - 1) * 4 * length) < 0.145


def check_payoff():
    """The trial means leave no trace, and "none" is DDP's own mean."""
    steps = range(payoff.MEASURED_STEP + 2)
    torch.testing.assert_close(
        Script(Int4State(compression="none")).train(steps), Script().train(steps), rtol=0, atol=1e-6
    )
    measured = Script(Int4State()).train(steps)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(payoff, "MEASURED_STEP", 99)
        assert torch.equal(measured, Script(Int4State()).train(steps))


def check_options():
    expected = Script().train(STEPS)
    for options in ({"gradient_as_bucket_view": True}, {"static_graph": True}, {"bucket_cap_mb": 25}):
        assert_trained_alike(Script(Int4State(compression="int4"), **options).train(STEPS), expected)
    found = Script(Int4State(compression="int4")).train(STEPS, passes=3)
    assert_trained_alike(found, Script().train(STEPS, passes=3))


def check_dtypes():
    for dtype in (torch.bfloat16, torch.float16, torch.float64):
        loss = partial(loss_of, dtype=dtype)
        found = Script(Int4State(compression="int4"), network(dtype)).train(STEPS, loss=loss)
        assert_trained_alike(found, Script(model=network(dtype)).train(STEPS, loss=loss), high=0.15)


class WithUnused(nn.Module):
    def __init__(self, is_sparse=False):
        super().__init__()
        self.never = nn.Parameter(torch.ones(100), requires_grad=not is_sparse)
        self.table = nn.Embedding.from_pretrained(torch.ones(20, 1), freeze=False, sparse=is_sparse)
        self.is_sparse = is_sparse
        self.inner = network()

    def forward(self, inputs):
        uses_table = self.is_sparse or (rank == 1 and inputs[0, 0] > 0)
        return self.inner(inputs) + (self.table(torch.tensor(rank)) if uses_table else 0)


def check_unused():
    for is_sparse in (False, True):
        options = {"find_unused_parameters": not is_sparse}
        script = Script(Int4State(compression="int4"), WithUnused(is_sparse), **options)
        assert_trained_alike(script.train(STEPS), Script(model=WithUnused(is_sparse), **options).train(STEPS))
        model = script.model.module
        assert model.never.grad is None
        assert (model.table.weight != 1).flatten().nonzero().flatten().tolist() == ([0, 1, 2, 3] if is_sparse else [1])


def check_join():
    for options in ({}, {"find_unused_parameters": True}):
        results = []
        for state in (Int4State(compression="int4"), None):
            script = Script(state, **options)
            with Join([script.model]):
                script.train(range(3 * rank))
            results.append(values_of(script.model))
        assert_trained_alike(*results)


def check_overflow():
    results = []
    for state in (Int4State(compression="int4"), None):
        script = Script(state)
        scaler = torch.amp.GradScaler("cpu", init_scale=2.0**20)
        for step in STEPS:
            script.optimizer.zero_grad()
            factor = torch.inf if rank == 2 and step in (1, 5) else 1
            scaler.scale(factor * loss_of(script.model, step)).backward()
            scaler.step(script.optimizer)
            scaler.update()
        assert scaler.get_scale() == 2.0**18
        results.append(values_of(script.model))
    assert_trained_alike(*results)


def through_a_file(value):
    file = io.BytesIO()
    torch.save(value, file)
    return torch.load(io.BytesIO(file.getvalue()), weights_only=True)


def check_resuming():
    for name, options in (("own", {}), ("pairs", {}), ("own", {"static_graph": True})):
        on_nodes(name)
        first = Script(Int4State(), **options)
        middle = first.train(range(4))
        saved = through_a_file([part.state_dict() for part in (first.model, first.optimizer, first.state)])
        pickled = pickle.dumps(first.state)
        of_rank_0 = [saved[2]]
        dist.broadcast_object_list(of_rank_0)
        older = copy.deepcopy(saved[2])
        expected = first.train(range(4, 10))
        sources = {
            "own": saved[2],
            "pickle": None,
            "rank 0": of_rank_0[0],
            "only rank 0": {} if rank else saved[2],
            "different steps": older if rank else first.state.state_dict(),
        }
        for source, state in sources.items():
            resumed = Script(pickle.loads(pickled) if state is None else Int4State(), **options)
            resumed.model.load_state_dict(saved[0])
            resumed.optimizer.load_state_dict(copy.deepcopy(saved[1]))
            if state is not None:
                resumed.state.load_state_dict(state)
            found = resumed.train(range(4, 10))
            assert_equal_on_all_ranks(found)
            error = (found - expected).norm() / (expected - middle).norm()
            assert error == 0 if source in ("own", "pickle") else 0 < error < 0.15, (name, source, error)
        # A running job goes back to the checkpoint.
        for part, state in zip((first.model, first.optimizer, first.state), saved, strict=True):
            part.load_state_dict(state)
        assert torch.equal(first.train(range(4, 10)), expected)


def check_stored():
    """A state of format 1, as `check_resuming` saves it on rank 0, is taken and continued."""
    stored = torch.load(RELEASED / "int4_state_format_1.pt", weights_only=True)
    script = Script(Int4State())
    script.state.load_state_dict(stored)
    assert_trained_alike(script.train(STEPS), Script().train(STEPS))
    ages = [[bucket["age"] for bucket in state["buckets"]] for state in (stored, script.state.state_dict())]
    assert [age + len(STEPS) for age in ages[0]] == ages[1] != []
    for other in (Script(Int4State(), bucket_cap_mb=25), Script(Int4State(), nn.Linear(12, 1))):
        other.state.load_state_dict(stored)
        assert_equal_on_all_ranks(other.train(STEPS))


def deep_network():
    """Return a model with seven buckets, none of which ends with a whole block."""
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(12, 25), *(nn.Linear(25, 25) for _ in range(6)), nn.Linear(25, 1))


def start_fused(state=None, hook=int4_hook, **options):
    """Return a script that has taken a step, and fuses its buckets as it would over NCCL."""
    script = Script(None, deep_network(), **options)
    script.state = state or Int4State()
    script.model.register_comm_hook(script.state, hook)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(fusion, "length_for", lambda *_: 1344)
        script.train([0])
    return script


def most_fused(state):
    return max(len(bucket["lengths"]) for bucket in state.state_dict()["buckets"])


def check_fusion():
    """Fusing changes no bit, and a loaded state decides on it."""

    def waiting_hook(state, bucket):
        future = int4_hook(state, bucket)
        future.wait()
        return future

    for name, options in (("own", {}), ("pairs", {"find_unused_parameters": True, "gradient_as_bucket_view": True})):
        on_nodes(name)
        scripts = start_fused(**options), start_fused(hook=waiting_hook, **options)
        for script in scripts:
            with Join([script.model]):
                script.train(range(1, 2 + rank))
        saved = [through_a_file([p.state_dict() for p in (s.model, s.optimizer, s.state)]) for s in scripts]
        # Join leaves the ranks with different momenta.
        expected, unfused = (script.train(range(5, 7)) for script in scripts)
        assert torch.equal(expected, unfused)
        assert [most_fused(script.state) for script in scripts] == [3, 1]
        for states, most in zip(saved, (3, 1), strict=True):
            resumed = Script(Int4State(), deep_network(), **options)
            for part, state in zip((resumed.model, resumed.optimizer, resumed.state), states, strict=True):
                part.load_state_dict(state)
            assert torch.equal(resumed.train(range(5, 7)), expected)
            assert most_fused(resumed.state) == most

    on_nodes("own")
    stored = torch.load(RELEASED / "int4_state_format_2.pt", weights_only=True)
    for hook, ages in ((int4_hook, {4}), (waiting_hook, {0})):
        state = Int4State()
        state.load_state_dict(stored)
        assert_equal_on_all_ranks(start_fused(state, hook).train([1]))
        assert {bucket["age"] for bucket in state.state_dict()["buckets"]} == ages


def check_groups():
    """Two pairs of ranks train two models each, whose exchanges overlap."""
    group = [dist.new_group(ranks) for ranks in ([0, 2], [1, 3])][rank % 2]
    scripts = [Script(Int4State(group, "int4"), process_group=group) for _ in range(2)]
    for step in STEPS:
        sum(loss_of(script.model, step) for script in scripts).backward()
        for script in scripts:
            script.optimizer.step()
            script.optimizer.zero_grad()
    expected = Script(Int4State(group, "int4"), process_group=group).train(STEPS)
    assert all(torch.equal(values_of(script.model), expected) for script in scripts)
    exact = Script(process_group=group).train(STEPS)
    assert (expected - exact).norm() < 0.1 * (exact - values_of(network())).norm()
    with pytest.warns(UserWarning, match="has lost its process group"):
        pickle.loads(pickle.dumps(scripts[0].state))


def check_hsdp():
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("replicate", "shard"))

    def shard(mesh):
        model = network()
        for unit in (model[2], model):
            fully_shard(unit, mesh=mesh)
        return model

    def train(model, steps):
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
        for step in steps:
            optimizer.zero_grad()
            loss_of(model, step).backward()
            optimizer.step()
        return values_of(model)

    def hooked():
        model, state = shard(mesh["shard"]), Int4State(mesh.get_group("replicate"))
        register_fsdp_hook(model, state)
        return model, state

    expected = train(shard(mesh), STEPS)
    on_nodes("one")
    assert_trained_alike(train(hooked()[0], STEPS), expected, 0, 1e-5)
    on_nodes("pairs")
    first, first_state = hooked()
    train(first, STEPS[:4])
    resumed, state = hooked()
    resumed.load_state_dict(first.state_dict())
    state.load_state_dict(through_a_file(first_state.state_dict()))
    found = train(first, STEPS[4:])
    assert_trained_alike(found, expected)
    assert torch.equal(train(resumed, STEPS[4:]), found)
    for model, group in ((shard(mesh), mesh.get_group("replicate")), (shard(mesh["shard"]), None)):
        with pytest.raises(ValueError, match="must not contain the ranks of other replicas"):
            register_fsdp_hook(model, Int4State(group))
    model, _ = hooked()
    model[2].weight.data.add_(rank // 2)
    with pytest.raises(ValueError, match="have different parameters"):
        train(model, [0])
    with pytest.raises(TypeError, match=r"but got DeviceMesh. Use its method get_group"):
        Int4State(mesh["replicate"])
    with pytest.raises(ValueError, match="needs a sharded model"):
        register_fsdp_hook(network(), Int4State())


def check_sam():
    """Each rank takes its gradient at weights of its own, from the first step on."""

    def train(script):
        parameters = list(script.model.parameters())
        for step in STEPS:
            originals = [parameter.detach().clone() for parameter in parameters]
            with script.model.no_sync():
                loss_of(script.model, step).backward()
            for parameter in parameters:
                parameter.data.add_(parameter.grad, alpha=0.001)
            script.optimizer.zero_grad()
            loss_of(script.model, step).backward()
            torch._foreach_copy_([parameter.data for parameter in parameters], originals)
            script.optimizer.step()
            script.optimizer.zero_grad()
        return values_of(script.model)

    assert_trained_alike(train(Script(Int4State())), train(Script()))


def check_lbfgs():
    """L-BFGS gets the exact mean, and a model with another optimizer keeps its 4 bits."""

    def train(script):
        optimizer = torch.optim.LBFGS(script.model.parameters(), max_iter=2)

        def closure():
            optimizer.zero_grad()
            loss = loss_of(script.model, 0)
            loss.backward()
            loss = loss.detach() / size
            dist.all_reduce(loss)
            return loss

        for _ in range(3):
            optimizer.step(closure)
        return values_of(script.model)

    quantized = Script(Int4State())
    quantized.train(STEPS)
    exact = Script(Int4State())
    assert torch.equal(train(exact), train(Script()))
    later = Script(Int4State())
    later.train(STEPS)
    assert torch.equal(values_of(later.model), values_of(quantized.model))


def check_mistakes():
    group = [dist.new_group(ranks) for ranks in ([0, 1], [2, 3])][rank // 2]
    torch.manual_seed(rank)
    with pytest.raises(ValueError, match="have different parameters.*Pass the group"):
        Script(Int4State(), nn.Linear(12, 1), process_group=group).train([0])
    with pytest.raises(ValueError, match="different values of `compression`"):
        Script(Int4State(compression="int4" if rank else "auto")).train([0])
    with pytest.raises(TypeError, match="must be an Int4State, but got ProcessGroup"):
        Script(dist.group.WORLD).train([0])
    with pytest.MonkeyPatch.context() as patch, pytest.raises(RuntimeError, match="the link is down"):
        patch.setattr(script_group.ScriptGroup, "batch", lambda *_: (_ for _ in ()).throw(OSError("the link is down")))
        Script(Int4State(compression="int4")).train([0])


def check_balanced():
    """The clock advances in the forward pass, and when DistributedDataParallel gets the mean of its last bucket."""
    on_nodes("one")
    samples = torch.randn(40 * 8 * size + 3, 12, generator=torch.Generator().manual_seed(0))
    clock = SimpleNamespace(seconds=0.0)

    def wait():
        clock.seconds += 100

    def hook(state, bucket):
        future = int4_hook(state, bucket)
        if bucket.is_last():
            call_after_backward(wait)
        return future

    def train(model, batches):
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
        for inputs in batches:
            optimizer.zero_grad()
            clock.seconds += len(inputs) * (3 if rank == 1 else 1)
            ((model(inputs) - inputs[:, :1]).square().mean() * getattr(batches, "weight", 1)).backward()
            optimizer.step()
        return values_of(model)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(timer, "time", SimpleNamespace(perf_counter=lambda: clock.seconds))
        state = Int4State()
        model = DistributedDataParallel(network(), bucket_cap_mb=0.002)
        model.register_comm_hook(state, hook)
        loader = BalancedLoader(samples, 8)
        result = train(model, loader)
        assert state.step_times().exchange == pytest.approx(100)
    assert loader.shares == [10, 3, 10, 9]
    torch.testing.assert_close(result, train(network(), samples.split(8 * size)), rtol=0, atol=1e-6)


def check_buffers():
    """Fast ranks wait in DDP's broadcast for a rank that loads slowly."""
    on_nodes("one")
    clock = SimpleNamespace(seconds=0.0, broadcasts=0)

    class Waiting(DistributedDataParallel):
        def _sync_buffers(self):
            latest = torch.tensor(clock.seconds)
            dist.all_reduce(latest, dist.ReduceOp.MAX)
            clock.seconds = latest.item()
            clock.broadcasts += 1
            super()._sync_buffers()

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(timer, "time", SimpleNamespace(perf_counter=lambda: clock.seconds))
        model = Waiting(torch.nn.BatchNorm1d(2))
        model.register_comm_hook(Int4State(), int4_hook)
        loader = BalancedLoader(torch.randn(20 * 8 * size, 2), 8)
        for inputs in loader:
            clock.seconds += len(inputs) * (3 if rank == 1 else 1)
            (model(inputs).mean() * loader.weight_of(len(inputs))).backward()
    assert loader.shares == [10, 3, 10, 9]
    assert clock.broadcasts == len(loader)
    model = DistributedDataParallel(torch.nn.BatchNorm1d(2))
    model.register_comm_hook(Int4State(), int4_hook)
    with model.join():
        for _ in range(3 + rank):
            model(inputs).mean().backward()


def check_thread():
    """A thread fetches while the script uses the default group, and a rank that iterates alone is told the rule."""
    loader = BalancedLoader(range(20 * 8 * size), 8, manual_weighting=True)
    with ThreadPoolExecutor(1) as pool:
        fetching = pool.submit(lambda: sum(batch.sum() for _ in range(2) for batch in loader))
        for _ in range(20):
            dist.barrier()
    total = fetching.result()
    dist.all_reduce(total)
    assert total == 2 * sum(loader.dataset)
    loader = BalancedLoader(range(99))
    if rank:
        dist.all_gather_object([None] * size, None)
        return
    with pytest.raises(ValueError, match=r"but rank 1 is not. All ranks must create a BalancedLoader"):
        next(iter(loader))


def check_peek():
    """Rank 0 alone looks at a batch or creates a loader, while the others connect their hooks."""
    loader = BalancedLoader(range(99))
    rule = r"Rank 0 is about to take part in a BalancedLoader, but rank 1 is not. All ranks must create"
    for alone in (lambda: next(iter(loader)), lambda: BalancedLoader(range(99))):
        with pytest.raises(ValueError, match=rule):
            Int4State().average(torch.ones(1), [torch.ones(1)]) if rank else alone()


warnings.simplefilter("error", RuntimeWarning)
# Buckets and their slices are cut into several pieces.
state_module.PIECE_LENGTH = 1280
batches.TCP_CHUNK_BYTES = 300
dist.init_process_group("gloo")
rank, size = dist.get_rank(), dist.get_world_size()
for check in sys.argv[1:]:
    on_nodes("own")
    globals()[f"check_{check}"]()
    dist.barrier()
    if rank == 0:
        print("passed", check, flush=True)
assert not {"mpi4py", "horovod"} & sys.modules.keys()
dist.destroy_process_group()
