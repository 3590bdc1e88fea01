"""What ordinary training scripts do, and the right result of each: freezing, master weights, resuming, constants."""

import copy
import io
import warnings

import pytest
import torch
import torch.distributed.checkpoint as dcp
from script_actions import DualAveraging, MasterSGD, ScheduleFree
from torch import nn
from torch.distributed.checkpoint.state_dict import StateDictOptions, get_state_dict, set_state_dict

from hvd_gossip import torch as hvd
from hvd_gossip.comm.transport import allreduce

PLAIN_DILOCO = "diloco:period=5,outer_lr=1,outer_momentum=0"


@pytest.fixture(autouse=True)
def _initialized(here):
    hvd.init()


def distribute(optimizer, way, model=None, **options):
    """A way is the spec string of an algorithm, or a name for other options."""
    ways = {
        "overlap": {"overlap": model},
        "fit_to_link": {"fit_to_link": True},
        "complete": {"graph": "complete"},
    }
    chosen = ways.get(way, {"algorithm": way})
    return hvd.DistributedOptimizer(optimizer, allreduce_backend="mpi", **chosen, **options)


def line(value=0.0, length=4, dtype=torch.float64):
    model = nn.Linear(length, 1, bias=False).to(dtype)
    nn.init.constant_(model.weight, value)
    return model


def train(model, optimizer, steps):
    """The gradient of each weight is 1 + rank."""
    for _ in range(steps):
        optimizer.zero_grad()
        model(torch.full_like(model.weight[0], 1.0 + hvd.rank())).sum().backward()
        optimizer.step()


def mean(model):
    with hvd.averaged(model):
        return model.weight.double().mean().item()


# Freezing


@pytest.mark.parametrize("way", ["auto", "overlap", "allreduce", "dpsgd:gain=true", "gradient_tracking", PLAIN_DILOCO])
@pytest.mark.parametrize("freezes_all", [True, False])
def test_freezing_before_the_step_changes_nothing(here, way, freezes_all):
    results = []
    for freezes_first in (False, True):
        torch.manual_seed(0)
        model = nn.Linear(4, 1).double()
        optimizer = distribute(torch.optim.Adam(model.parameters(), 0.01), way, model)
        toggled = list(model.parameters())[: 2 if freezes_all else 1]
        torch.manual_seed(here.rank)
        for _ in range(10):
            optimizer.zero_grad()
            for parameter in toggled:
                parameter.requires_grad = True
            model(torch.randn(8, 4, dtype=torch.float64)).square().mean().backward()
            for parameter in toggled:
                parameter.requires_grad = not freezes_first
            optimizer.step()
        results.append(copy.deepcopy(model.state_dict()))
    torch.testing.assert_close(*results, rtol=0, atol=0)


@pytest.mark.parametrize("frozen", [["weight"], ["weight", "bias"]], ids=str)
def test_a_rank_with_frozen_parameters_may_join(here, frozen):
    model = nn.Linear(4, 1).double()
    nn.init.zeros_(model.weight)
    optimizer = distribute(torch.optim.SGD(model.parameters(), 1.0), "auto")
    for _ in range(1 + here.rank):
        model.requires_grad_(True)
        model(-torch.ones(4, dtype=torch.float64)).sum().backward()
        for name in frozen:
            getattr(model, name).requires_grad = False
        optimizer.step()
        optimizer.zero_grad()
    hvd.join()
    assert mean(model) == pytest.approx((here.size + 1) / 2)


def take_turns(layers, optimizer, steps):
    for step in steps:
        optimizer.zero_grad()
        for index, layer in enumerate(layers):
            layer.requires_grad_(index == step // 2 % len(layers))
        sum((1.0 + hvd.rank()) * layer.weight.sum() for layer in layers).backward()
        optimizer.step()


@pytest.mark.parametrize(
    "way", ["local_sgd:period=5", PLAIN_DILOCO, "dasgd:period=5,delay=0,xi=0", "adaptive_period:period=5"]
)
def test_layers_that_take_turns_are_averaged_at_the_end_of_the_period(here, way):
    layers = nn.ModuleList(line() for _ in range(3))
    optimizer = distribute(torch.optim.SGD(layers.parameters(), 1.0), way)
    take_turns(layers, optimizer, range(10))
    expected = [-steps * (here.size + 1) / 2 for steps in (4, 4, 2)]
    assert [layer.weight.mean().item() for layer in layers] == pytest.approx(expected)


@pytest.mark.parametrize("way", ["diloco:period=3", "diloco:period=3,delay=1", "noloco:period=3"])
@pytest.mark.parametrize("stop", [4, 6, 7])
def test_layers_that_take_turns_resume_bit_for_bit(here, way, stop):
    layers = nn.ModuleList(line() for _ in range(3))
    optimizer = distribute(torch.optim.SGD(layers.parameters(), 1.0), way)
    take_turns(layers, optimizer, range(stop))
    twin = copy.deepcopy(layers).requires_grad_(True)
    resumed = distribute(torch.optim.SGD(twin.parameters(), 1.0), way)
    resumed.load_state_dict(copy.deepcopy(optimizer.state_dict()))
    take_turns(layers, optimizer, range(stop, 12))
    take_turns(twin, resumed, range(stop, 12))
    torch.testing.assert_close(twin.state_dict(), layers.state_dict(), rtol=0, atol=0)


def test_a_layer_keeps_its_outer_momentum_when_another_one_is_frozen(here):
    weights = []
    for freezes in (False, True):
        model = nn.Linear(4, 1).double()
        nn.init.zeros_(model.weight)
        optimizer = distribute(torch.optim.SGD(model.parameters(), 0.1), "diloco:period=2")
        train(model, optimizer, 5)
        model.bias.requires_grad = not freezes
        train(model, optimizer, 5)
        weights.append(model.weight)
    assert torch.equal(*weights)


# Optimizers that keep weights


class AttributeMasterSGD(torch.optim.Optimizer):
    """Keeps its master weights in one vector outside of its state."""

    def __init__(self, parameters, lr):
        super().__init__(parameters, {"lr": lr})
        self.master = nn.utils.parameters_to_vector(self.param_groups[0]["params"]).detach()

    @torch.no_grad()
    def step(self, closure=None):
        parameters = self.param_groups[0]["params"]
        for p, master in zip(parameters, self.master.split([p.numel() for p in parameters]), strict=True):
            p.copy_(master.view_as(p).sub_(p.grad, alpha=self.defaults["lr"]))


def fit(kind, way, dtype=torch.float64):
    """Return the parameters after some steps towards a target that differs between ranks."""
    torch.manual_seed(0)
    model = nn.Linear(16, 2).to(dtype)
    optimizer = distribute(kind(model.parameters(), lr=0.02), way, model)
    for _ in range(20):
        optimizer.zero_grad()
        model(torch.zeros(16, dtype=dtype))
        sum((p - hvd.rank()).square().sum() for p in model.parameters()).backward()
        optimizer.step()
    return torch.cat([p.detach().flatten().double() for p in model.parameters()])


@pytest.mark.parametrize("way", ["auto", "overlap", "dpsgd:order=awc", "delayed", "diloco:period=5"])
@pytest.mark.parametrize("kind", [MasterSGD, AttributeMasterSGD, DualAveraging])
def test_weights_that_an_optimizer_keeps_follow_the_averages(here, kind, way):
    torch.testing.assert_close(fit(kind, way), fit(torch.optim.SGD, way))


def test_a_schedule_free_optimizer_trains_the_model_of_allreduce(here):
    torch.testing.assert_close(fit(ScheduleFree, "local_sgd:period=1"), fit(ScheduleFree, "allreduce"))


@pytest.mark.parametrize("kind", [ScheduleFree, MasterSGD, DualAveraging])
@pytest.mark.parametrize("way", ["auto", "local_sgd:period=7"])
def test_all_ranks_resume_from_the_mean_of_the_weights_that_an_optimizer_keeps(here, kind, way):
    model, twin = line(10.0), line()
    optimizer = distribute(kind(model.parameters(), lr=0.01), way)
    train(model, optimizer, 20)
    before = copy.deepcopy(optimizer.state_dict()["state"])
    saved = save_mean(model, optimizer, None)
    torch.testing.assert_close(optimizer.state_dict()["state"], before, rtol=0, atol=0)
    resumed = distribute(kind(twin.parameters(), lr=0.01), way)
    load_everywhere(twin, resumed, saved)
    train(model, optimizer, 10)
    train(twin, resumed, 10)
    assert mean(twin) == pytest.approx(mean(model))


def test_an_optimizer_that_estimates_its_step_size_gets_a_warning(here, recwarn):
    optimizer = MasterSGD(line().parameters(), lr=1.0)
    optimizer.defaults["d0"] = 1e-6
    distribute(optimizer, "auto")
    assert any("estimates its step size" in str(w.message) for w in recwarn) == (here.rank == 0 and here.size > 1)


@pytest.mark.parametrize("way", ["adpsgd", "fit_to_link", "local_sgd:period=50"])
def test_master_weights_follow_averages_between_steps(here, way):
    model = line(10.0)
    optimizer = distribute(MasterSGD(model.parameters(), lr=0.01), way)
    train(model, optimizer, 20)
    hvd.merge(model)
    torch.testing.assert_close(optimizer.state[model.weight]["master"], model.weight.detach())
    assert model.weight.mean().item() == pytest.approx(10 - 0.2 * (here.size + 1) / 2)


@pytest.mark.parametrize("write", ["copy", "data", "foreach", "no master"])
def test_master_weights_that_cannot_be_found_get_a_warning(here, write, recwarn):
    model = line(10.0)
    master = model.weight.detach().clone()

    class Hidden(torch.optim.SGD):
        @torch.no_grad()
        def step(self, closure=None):
            master.sub_(model.weight.grad, alpha=0.01)
            if write == "copy":
                model.weight.copy_(master.float())
            elif write == "data":
                model.weight.data = master.clone()
            elif write == "foreach":
                torch._foreach_copy_([model.weight], [master])
            else:
                model.weight.copy_(model.weight.float() - 0.01 * model.weight.grad)

    train(model, distribute(Hidden(model.parameters()), "auto"), 10)
    warned = [warning for warning in recwarn if "algorithm='allreduce'" in str(warning.message)]
    assert len(warned) == (write != "no master" and here.size > 1)


def test_the_anchor_of_a_regularizer_stays(here):
    class Proximal(torch.optim.SGD):
        def step(self, closure=None):
            for p in self.param_groups[0]["params"]:
                self.state[p].setdefault("anchor", p.detach().clone())
            super().step()

    model = line(10.0)
    optimizer = distribute(Proximal(model.parameters(), lr=0.01), "auto")
    train(model, optimizer, 25)
    assert (optimizer.state[model.weight]["anchor"] == 10).all()


class KahanSGD(torch.optim.Optimizer):
    """Remembers what rounding has taken from its updates."""

    def __init__(self, parameters, lr):
        super().__init__(parameters, {"lr": lr})

    @torch.no_grad()
    def step(self, closure=None):
        for p in self.param_groups[0]["params"]:
            exact = p.float() + self.state[p].get("rest", 0) - self.defaults["lr"] * p.grad.float()
            p.copy_(exact)
            self.state[p]["rest"] = (exact - p.float()).to(p.dtype)


@pytest.mark.parametrize("way", ["auto", "complete", "adpsgd", "fit_to_link", "gradient_tracking", PLAIN_DILOCO])
def test_the_average_keeps_small_updates_in_bfloat16(here, way):
    model = line(1.0, 256, torch.bfloat16)
    optimizer = distribute(KahanSGD(model.parameters(), lr=5e-4), way)
    torch.manual_seed(here.rank)
    for _ in range(100):
        optimizer.zero_grad()
        model((1 + 2 * torch.randn(256)).bfloat16()).sum().backward()
        optimizer.step()
    assert 1 - mean(model) == pytest.approx(0.05, rel=0.1)
    if way == "complete" and here.size == 2:
        assert optimizer.gossip.traffic.bytes == 100 * model.weight.nbytes


def test_float32_copies_are_saved_and_a_write_replaces_them(here):
    model = line(1.0, dtype=torch.bfloat16)
    optimizer = distribute(KahanSGD(model.parameters(), lr=1e-3), "dpsgd")
    train(model, optimizer, 7)
    twin = copy.deepcopy(model)
    resumed = distribute(KahanSGD(twin.parameters(), lr=1e-3), "dpsgd")
    resumed.load_state_dict(copy.deepcopy(optimizer.state_dict()))
    train(model, optimizer, 7)
    train(twin, resumed, 7)
    assert torch.equal(optimizer.gossip.buffers[0], resumed.gossip.buffers[0])
    optimizer.defaults["lr"] = 0.0
    optimizer.state.clear()
    nn.init.zeros_(model.weight)
    train(model, optimizer, 1)
    assert not model.weight.any()


def test_converting_the_model_keeps_the_mean_of_asynchronous_replicas(here):
    model = line(float(here.rank))
    optimizer = distribute(torch.optim.SGD(model.parameters(), 0.0), "adpsgd")
    train(model, optimizer, 1 + 5 * here.rank)
    hvd.allreduce(torch.ones(1))
    model.float()
    train(model, optimizer, 1)
    assert mean(model) == pytest.approx((here.size - 1) / 2)


# Saving and resuming


def start(way):
    model = line()
    return model, distribute(torch.optim.SGD(model.parameters(), 0.01), way, model)


def through_a_file(state):
    torch.save(state, file := io.BytesIO())
    return torch.load(io.BytesIO(file.getvalue()), weights_only=True)


def save_mean(model, optimizer, folder):
    with hvd.averaged(model):
        return hvd.broadcast_object(through_a_file((model.state_dict(), optimizer.state_dict())))


def load_everywhere(model, optimizer, saved):
    model.load_state_dict(saved[0])
    optimizer.load_state_dict(saved[1])


def load_on_rank_0(model, optimizer, saved):
    if hvd.rank() == 0:
        load_everywhere(model, optimizer, saved)
    hvd.broadcast_parameters(model.state_dict(), root_rank=0)
    hvd.broadcast_optimizer_state(optimizer, root_rank=0)


def load_and_broadcast_weights_last(model, optimizer, saved):
    load_on_rank_0(model, optimizer, saved)
    hvd.broadcast_parameters(model.state_dict(), root_rank=0)


def save_state_dicts(model, optimizer, folder):
    return through_a_file(get_state_dict(model, optimizer))


def load_state_dicts(model, optimizer, saved):
    set_state_dict(model, optimizer, model_state_dict=saved[0], optim_state_dict=saved[1])


def save_folder(model, optimizer, folder):
    with hvd.averaged(model):
        state = dict(zip(("model", "optimizer"), get_state_dict(model, optimizer), strict=True))
        if hvd.rank() == 0:
            dcp.save(state, checkpoint_id=folder, no_dist=True)
    hvd.barrier()
    return folder


def load_folder(model, optimizer, folder):
    state = dict(zip(("model", "optimizer"), get_state_dict(model, optimizer), strict=True))
    dcp.load(state, checkpoint_id=folder, no_dist=True)
    load_state_dicts(model, optimizer, list(state.values()))


ROUTES = {
    "all load": (save_mean, load_everywhere),
    "rank 0 loads": (save_mean, load_on_rank_0),
    "weights last": (save_mean, load_and_broadcast_weights_last),
    "state dicts": (save_state_dicts, load_state_dicts),
    "folder": (save_folder, load_folder),
}


@pytest.mark.filterwarnings("ignore:torch.distributed is")
@pytest.mark.parametrize("route", ROUTES)
@pytest.mark.parametrize("stop", [3, 12, 15])
@pytest.mark.parametrize("way", ["auto", "gradient_tracking", "diloco:period=5", "diloco:period=5,delay=3,xi=0.5"])
def test_every_way_to_resume_continues_the_training(here, folder, route, stop, way):
    save, load = ROUTES[route]
    model, optimizer = start(way)
    train(model, optimizer, stop)
    optimizer.zero_grad()
    saved = save(model, optimizer, folder)
    train(model, optimizer, 11)
    twin, resumed = start(way)
    load(twin, resumed, saved)
    train(twin, resumed, 11)
    assert resumed.gossip.step_count == optimizer.gossip.step_count == stop + 11
    assert mean(twin) == pytest.approx(mean(model))
    assert type(resumed.param_groups[0]["lr"]) is float


@pytest.mark.filterwarnings("ignore:torch.distributed is")
def test_a_distributed_checkpoint_without_our_state_loads_with_a_warning(here, folder):
    model = line(3.0)
    save_folder(model, torch.optim.SGD(model.parameters(), 0.5), folder)
    model, optimizer = start("diloco")
    with pytest.warns(UserWarning, match="lacks the state"):
        load_folder(model, optimizer, folder)
    assert (mean(model), optimizer.param_groups[0]["lr"]) == (3, 0.5)


def test_a_flat_state_dict_says_that_it_drops_the_state(here):
    if here.size == 1:
        pytest.skip("a single rank has no such state")
    model, optimizer = start("diloco")
    train(model, optimizer, 1)
    with pytest.warns(UserWarning, match="flatten_optimizer_state_dict"):
        get_state_dict(model, optimizer, options=StateDictOptions(flatten_optimizer_state_dict=True))


@pytest.mark.parametrize(
    ("way", "counts", "is_refused"),
    [("local_sgd:period=5", (13, 0), False), ("diloco:period=5", (13, 0), True), ("dpsgd", (13, 7), True)],
)
def test_ranks_at_different_steps_follow_or_get_one_error(here, way, counts, is_refused):
    model, optimizer = start(way)
    states = {}
    for step in range(1, 14):
        train(model, optimizer, 1)
        states[step] = copy.deepcopy(optimizer.state_dict())
    model, optimizer = start(way)
    if count := counts[min(here.rank, 1)]:
        optimizer.load_state_dict(states[count])
    if is_refused and here.size > 1:
        with pytest.raises(ValueError, match=f"rank 0 is at step 13 and rank 1 at step {counts[1]}"):
            train(model, optimizer, 2)
        optimizer.gossip.backward_passes.reset()
        hvd.broadcast_optimizer_state(optimizer)
    train(model, optimizer, 2)
    assert optimizer.gossip.step_count == 15
    assert hvd.consensus_distance(model) < 1e-12 or way == "dpsgd"


WRITES = {
    "broadcast": lambda model: hvd.broadcast_parameters(model.state_dict(), root_rank=0),
    "merge": hvd.merge,
    "rounding": lambda model: model.weight.data.copy_(model.weight.data.float()),
    "reload": lambda model: model.load_state_dict(copy.deepcopy(model.state_dict())),
}


@pytest.mark.parametrize("write", WRITES)
def test_a_write_that_changes_little_resets_nothing(here, write):
    means = []
    for action in (WRITES[write], lambda model: None):
        model, optimizer = start("diloco:period=5")
        train(model, optimizer, 15)
        action(model)
        train(model, optimizer, 10)
        means.append(mean(model))
    assert means[0] == pytest.approx(means[1], rel=1e-5)


def test_a_new_head_replaces_only_its_own_outer_state(here):
    results = []
    for has_new_head in (False, True):
        model = nn.Linear(4, 1).double()
        nn.init.constant_(model.weight, 100)
        nn.init.ones_(model.bias)
        optimizer = distribute(torch.optim.SGD(model.parameters(), 0.01), "diloco:period=2")
        train(model, optimizer, 4)
        if has_new_head:
            nn.init.zeros_(model.bias)
        optimizer.param_groups[0]["lr"] = 0.0
        train(model, optimizer, 2)
        results.append(model.weight)
    assert torch.equal(*results) and model.bias.item() == 0


# What `averaged` and `merge` leave alone


def test_equal_frozen_weights_masks_and_caches_are_neither_sent_nor_changed(here, monkeypatch):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(70, 70).requires_grad_(False), line(float(here.rank)), line(float(here.rank)))
    model[2].requires_grad_(False)
    model.register_buffer("mask", torch.full((3,), torch.finfo(torch.float32).min))
    model.register_buffer("cache", torch.ones(here.rank), persistent=False)
    model.register_buffer("edges", torch.eye(3).to_sparse())
    constants = [model[0].weight, model[0].bias, model.mask, model.cache]
    expected = copy.deepcopy(constants)
    sent, means_ = [], allreduce.means_
    monkeypatch.setattr(allreduce, "means_", lambda world, tensors: means_(world, sent.extend(tensors) or tensors))
    with hvd.averaged(model):
        assert all(map(torch.equal, constants, expected))
    hvd.merge(model)
    assert all(map(torch.equal, constants, expected))
    assert model[1].weight.mean() == model[2].weight.mean() == (here.size - 1) / 2
    assert all(tensor.shape == (1, 4) for tensor in sent)


def test_frozen_weights_that_differ_only_in_their_order_are_averaged(here):
    model = line(length=3000).requires_grad_(False)
    model.weight[0, here.rank] = here.size
    assert hvd.merge(model).weight[0, 0] == 1


def test_a_frozen_weight_that_is_changed_inside_averaged_is_named(here):
    model = line().requires_grad_(False)
    with pytest.warns(UserWarning, match="'weight' was changed inside"), hvd.averaged(model):
        model.weight.data += 1
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        mean(model)


def test_a_buffer_whose_shape_differs_is_named_with_a_remedy(here):
    if here.size == 1:
        pytest.skip("needs two ranks")
    model = line()
    model.register_buffer("table", torch.ones(1 + here.rank))
    with pytest.raises(ValueError, match=r"'table'.*persistent=False"):
        mean(model)


# Uneven data, compilation and sharding


@pytest.mark.parametrize("way", ["auto", "overlap", "gradient_tracking", PLAIN_DILOCO])
def test_join_leaves_gradients_of_an_incomplete_step_as_they_are(here, way):
    model = line()
    optimizer = distribute(torch.optim.SGD(model.parameters(), 1.0), way, model, backward_passes_per_step=2)
    for batch in range(1, 9 if here.rank else 6):
        model(torch.ones(4, dtype=torch.float64)).sum().backward()
        if batch % 2 == 0:
            optimizer.step()
            optimizer.zero_grad(set_to_none=False)
    hvd.join()
    assert model.weight.grad.tolist() == [[float(here.rank == 0)] * 4]
    assert mean(model) == pytest.approx(-(4 + 8 * (here.size - 1)) / here.size)


@pytest.mark.parametrize("way", ["dpsgd", PLAIN_DILOCO])
def test_a_rank_that_has_joined_takes_the_steps_of_two_optimizers_in_their_order(here, way, monkeypatch):
    """The others notice late that it has joined, and the second optimizer takes a step first."""
    monkeypatch.setattr("hvd_gossip.comm.collectives.joined_steps.LOOK_SECONDS", 1000)
    models = [line(), line()]
    optimizers = [distribute(torch.optim.SGD(model.parameters(), 1.0), way) for model in models]
    order = [0, 1, *[1, 1, 0] * 7]
    for index in order if here.rank else order[:2]:
        train(models[index], optimizers[index], 1)
    hvd.join()
    for index, model in enumerate(models):
        total = 1 + order.count(index) * sum(range(2, here.size + 1))
        assert mean(model) == pytest.approx(-total / here.size)


@pytest.mark.parametrize("form", ["module", "function"])
def test_a_full_graph_trains_with_overlap_or_says_that_it_waits(here, form, recwarn):
    if here.size != 2:
        pytest.skip("two ranks show it, and compiling takes long")

    class Net(nn.Module):
        def __init__(self):
            super().__init__()
            self.weight = nn.Parameter(torch.zeros(1, 4, dtype=torch.float64))

        def forward(self, x):
            return self.weight @ x

    torch._dynamo.reset()
    model = Net()
    optimizer = distribute(torch.optim.SGD(model.parameters(), 1.0), "overlap", model)
    compiled = torch.compile(model if form == "module" else lambda x: model(x), backend="eager", fullgraph=True)
    for _ in range(4):
        optimizer.zero_grad()
        compiled(torch.full((4,), 1.0 + here.rank, dtype=torch.float64)).sum().backward()
        optimizer.step()
    assert optimizer.gossip.mixer.is_pending == (form == "module")
    assert model.weight.tolist() == [[-6.0] * 4]
    assert any("fullgraph" in str(warning.message) for warning in recwarn) == (form == "function" and here.rank == 0)


def test_sharded_models_and_optimizers_are_refused(here):
    if here.size != 2:
        pytest.skip("two ranks show it, and the imports take long")
    from torch.distributed import HashStore, destroy_process_group, init_process_group, is_initialized
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard
    from torch.distributed.optim import ZeroRedundancyOptimizer

    is_new = not is_initialized()
    if is_new:
        init_process_group("gloo", store=HashStore(), rank=0, world_size=1)
    try:
        with pytest.raises(ValueError, match="ZeroRedundancyOptimizer updates each shard"):
            hvd.DistributedOptimizer(ZeroRedundancyOptimizer(line().parameters(), torch.optim.SGD, lr=0.1))
        model = fully_shard(line(), mesh=init_device_mesh("cpu", (torch.distributed.get_world_size(),)))
        with pytest.raises(ValueError, match="sharded"):
            hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), 0.1))
    finally:
        if is_new:
            destroy_process_group()


@pytest.mark.parametrize("skew", [0.0, 3.0])
def test_adam_on_gradients_that_cancel_out_gets_a_warning(here, skew, recwarn):
    torch.manual_seed(here.rank)
    model = line(length=64)
    optimizer = distribute(torch.optim.Adam(model.parameters()), "auto")
    for _ in range(100):
        optimizer.zero_grad()
        model(skew * (here.rank - (here.size - 1) / 2) + torch.randn(64, dtype=torch.float64)).sum().backward()
        optimizer.step()
    warned = [warning for warning in recwarn if "cancel out" in str(warning.message)]
    assert len(warned) == (skew > 0 and here.rank == 0 and here.size > 1)
