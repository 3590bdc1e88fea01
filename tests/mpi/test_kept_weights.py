"""Optimizers that keep weights of their own, and 16-bit models, do not lose their averages."""

import copy

import pytest
import torch
from linear_scripts import PLAIN_DILOCO, distribute, line, load_everywhere, mean, save_mean, train
from script_actions import DualAveraging, MasterSGD, ScheduleFree
from torch import nn

from hvd_gossip import torch as hvd

pytestmark = pytest.mark.usefixtures("initialized")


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
    options = {"algorithm": "dpsgd"} if way == "overlap" else {}
    optimizer = distribute(kind(model.parameters(), lr=0.02), way, model, **options)
    for _ in range(20):
        optimizer.zero_grad()
        model(torch.zeros(16, dtype=dtype))
        sum((p - hvd.rank()).square().sum() for p in model.parameters()).backward()
        optimizer.step()
    return torch.cat([p.detach().flatten().double() for p in model.parameters()])


@pytest.mark.sampled(7, shift=1)
@pytest.mark.parametrize("way", ["dpsgd", "overlap", "dpsgd:order=awc", "delayed", "diloco:period=5"])
@pytest.mark.parametrize("kind", [MasterSGD, AttributeMasterSGD, DualAveraging])
def test_weights_that_an_optimizer_keeps_follow_the_averages(here, kind, way):
    torch.testing.assert_close(fit(kind, way), fit(torch.optim.SGD, way))


def test_a_schedule_free_optimizer_trains_the_model_of_allreduce(here):
    torch.testing.assert_close(fit(ScheduleFree, "local_sgd:period=1"), fit(ScheduleFree, "allreduce"))


@pytest.mark.sampled(4)
@pytest.mark.parametrize("kind", [ScheduleFree, MasterSGD, DualAveraging])
@pytest.mark.parametrize("way", ["dpsgd", "local_sgd:period=7"])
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
    distribute(optimizer, "dpsgd")
    assert any("estimates its step size" in str(w.message) for w in recwarn) == (here.rank == 0 and here.size > 1)


@pytest.mark.parametrize("way", ["adpsgd", "fit_to_link", "local_sgd:period=50"])
def test_master_weights_follow_averages_between_steps(here, way):
    model = line(10.0)
    optimizer = distribute(MasterSGD(model.parameters(), lr=0.01), way)
    optimizer.normalizes_gradients = False
    train(model, optimizer, 20)
    hvd.merge(model)
    torch.testing.assert_close(optimizer.state[model.weight]["master"], model.weight.detach())
    assert model.weight.mean().item() == pytest.approx(10 - 0.2 * (here.size + 1) / 2)


@pytest.mark.parametrize("write", ["copy", "data", "foreach", "no master"])
def test_master_weights_that_cannot_be_found_are_refused(here, write):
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

    optimizer = distribute(Hidden(model.parameters()), "dpsgd")
    train(model, optimizer, 19)
    if write == "no master" or here.size == 1:
        train(model, optimizer, 2)
        return
    with pytest.raises(ValueError, match="each rank would train alone"):
        train(model, optimizer, 1)


def test_master_weights_that_rest_during_a_warmup_are_not_refused(here):
    model = line(10.0)
    optimizer = distribute(MasterSGD(model.parameters(), lr=0.0), "dpsgd")
    train(model, optimizer, 8)
    optimizer.param_groups[0]["lr"] = 0.01
    train(model, optimizer, 20)
    assert optimizer.gossip.kept_weights.names == ({"master"} if here.size > 1 else set())


def test_the_anchor_of_a_regularizer_stays(here):
    class Proximal(torch.optim.SGD):
        def step(self, closure=None):
            for p in self.param_groups[0]["params"]:
                self.state[p].setdefault("anchor", p.detach().clone())
            super().step()

    model = line(10.0)
    optimizer = distribute(Proximal(model.parameters(), lr=0.01), "dpsgd")
    train(model, optimizer, 25)
    assert (optimizer.state[model.weight]["anchor"] == 10).all()


class KahanSGD(torch.optim.Optimizer):
    """Remembers what rounding has taken from its updates."""

    normalizes_gradients = False

    def __init__(self, parameters, lr):
        super().__init__(parameters, {"lr": lr})

    @torch.no_grad()
    def step(self, closure=None):
        for p in self.param_groups[0]["params"]:
            exact = p.float() + self.state[p].get("rest", 0) - self.defaults["lr"] * p.grad.float()
            p.copy_(exact)
            self.state[p]["rest"] = (exact - p.float()).to(p.dtype)


@pytest.mark.sampled(6)
@pytest.mark.parametrize("way", ["gossip", "complete", "adpsgd", "fit_to_link", "gradient_tracking", PLAIN_DILOCO])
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
    assert torch.equal(optimizer.gossip.engine.buffers[0], resumed.gossip.engine.buffers[0])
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
