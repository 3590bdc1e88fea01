"""With an optimizer that it cannot look ahead with, gossip blocks, and accepts all of its usual options."""

import copy
import logging
from functools import partial

import pytest
import torch
from linear_scripts import through_a_file
from script_actions import Lookahead, MasterSGD, ScheduleFree
from torch import nn, optim
from torch.nn.utils import clip_grad_norm_, parameters_to_vector

from hvd_gossip import torch as hvd
from hvd_gossip.sim import Simulator

pytestmark = pytest.mark.usefixtures("initialized")

MEAN = "mean_gradients"
STEPS = range(4)


class ClampingAdam(optim.Adam):
    def __init__(self, parameters):
        super().__init__(parameters, lr=0.05)

    def step(self, closure=None):
        loss = super().step(closure)
        for parameter in self.param_groups[0]["params"]:
            parameter.data.clamp_(min=-0.2)
        return loss


class SAM(optim.SGD):
    """Steps with the gradient that its closure finds a little uphill (Foret et al., arXiv:2010.01412)."""

    @torch.no_grad()
    def step(self, closure=None):
        parameters = self.param_groups[0]["params"]
        before = [parameter.clone() for parameter in parameters]
        for parameter in parameters:
            parameter.add_(parameter.grad, alpha=0.1)
        self.zero_grad()
        with torch.enable_grad():
            closure()
        torch._foreach_copy_(parameters, before)
        super().step()


KINDS = {
    "subclass": ClampingAdam,
    "schedule_free": partial(ScheduleFree, lr=0.05),
    "wrapper": lambda parameters: Lookahead(optim.Adam(parameters, lr=0.05)),
    "lbfgs": partial(optim.LBFGS, max_iter=2, line_search_fn="strong_wolfe"),
}


def network(seed=0, dtype=torch.float64):
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(3, 4), nn.Tanh(), nn.Linear(4, 1)).to(dtype)


def batch(step, rank):
    return torch.randn(4, 3, dtype=torch.float64, generator=torch.Generator().manual_seed(100 * step + rank))


def loss_of(model, inputs):
    return (model(inputs) - inputs.sum(dim=1, keepdim=True)).square().mean()


def plain_step(model, optimizer, loss):
    if isinstance(optimizer, optim.LBFGS):
        closure_step(model, optimizer, loss)
        return
    optimizer.zero_grad()
    loss().backward()
    optimizer.step()


def closure_step(model, optimizer, loss):
    def closure():
        optimizer.zero_grad()
        value = loss()
        value.backward()
        return value

    optimizer.step(closure)


def train(model, optimizer, steps=STEPS, take_step=plain_step):
    """Train on this rank's batches, or on those of all ranks if the optimizer is a plain one."""
    ranks = [hvd.rank()] if hasattr(optimizer, "gossip") else range(hvd.size())
    for step in steps:
        inputs = torch.cat([batch(step, rank) for rank in ranks])
        take_step(model, optimizer, partial(loss_of, model, inputs.to(model[0].weight.dtype)))
    return parameters_to_vector(model.parameters()).detach()


def distributed(kind=ClampingAdam, seed=0, dtype=torch.float64, **options):
    model = network(seed, dtype)
    options.setdefault("algorithm", "gossip")
    if options.get("overlap"):
        options |= {"overlap": model, "parts": [model[0], model[2]]}
    return model, hvd.DistributedOptimizer(kind(model.parameters()), **options)


def in_one_process(kind=ClampingAdam, take_step=plain_step):
    model = network()
    return train(model, kind(model.parameters()), take_step=take_step)


def method_of(optimizer):
    return optimizer.gossip.requested_algorithm.name


def assert_equal_replicas(model):
    replicas = hvd.allgather_object(parameters_to_vector(model.parameters()).detach())
    assert all(torch.equal(replica, replicas[0]) for replica in replicas)


@pytest.mark.sampled(4)
@pytest.mark.parametrize("name", KINDS)
def test_blocking_gossip_is_allreduce_and_one_process(name):
    result = train(*distributed(KINDS[name]))
    assert torch.equal(result, train(*distributed(KINDS[name], algorithm="auto")))
    # MPI adds in another order.
    by_mpi = train(*distributed(KINDS[name], algorithm="allreduce", allreduce_backend="mpi"))
    torch.testing.assert_close(result, by_mpi, rtol=0, atol=1e-12)
    torch.testing.assert_close(result, in_one_process(KINDS[name]))


def test_the_simulator_blocks_too():
    sim = Simulator(network(), hvd.size(), ClampingAdam, loss_of)
    for step in range(4):
        sim.step((torch.stack([batch(step, rank) for rank in range(sim.n)]),))
    result = torch.cat([view[-1].flatten() for view in sim.stack.parameters.values()])
    torch.testing.assert_close(result, in_one_process())
    for algorithm, method in (("auto", MEAN), ("dpsgd", "dpsgd")):
        saved = Simulator(network(), 2, ClampingAdam, loss_of, algorithm=algorithm)
        resumed = Simulator(network(), 2, ClampingAdam, loss_of)
        resumed.load_state_dict(through_a_file(saved.state_dict()))
        assert resumed.requested_algorithm.name == method


def test_one_line_says_so_and_the_feedback_can_be_read(here, caplog):
    model, optimizer = distributed()
    logger = logging.getLogger("hvd_gossip.torch.engine.methods")
    logger.addHandler(caplog.handler)
    try:
        train(model, optimizer)
    finally:
        logger.removeHandler(caplog.handler)
    if here.rank == 0 and here.size > 1:
        (line,) = set(caplog.messages)
        assert "all steps block, since gossip cannot look ahead with this ClampingAdam" in line
    if here.size > 1:
        feedback = optimizer.gossip.feedback
        assert (feedback.gain, feedback.excess_loss, feedback.is_delayed) == (1, 0, False)


@pytest.mark.parametrize(("declared", "dtype"), [(True, torch.bfloat16), (False, torch.float64)])
def test_an_optimizer_that_is_declared_before_the_first_step_gossips(declared, dtype):
    results = []
    for algorithm in ("auto", "gossip"):
        model, optimizer = distributed(partial(MasterSGD, lr=0.1), dtype=dtype, algorithm=algorithm)
        hvd.broadcast_optimizer_state(optimizer)
        optimizer.normalizes_gradients = declared
        results.append(train(model, optimizer))
        assert method_of(optimizer) == "gossip"
    assert all(torch.equal(result, results[-1]) for result in results)


def test_ranks_that_disagree_about_the_optimizer_get_an_error(here):
    if here.size == 1:
        pytest.skip("needs several ranks")
    model, optimizer = distributed()
    if here.rank == 1:
        optimizer.normalizes_gradients = True
    with pytest.raises(ValueError, match="would gossip on rank 1, but average gradients on rank 0"):
        train(model, optimizer)


@pytest.mark.parametrize("name", ["overlap", "process_set", "fp16", "bf16"])
def test_the_options_of_gossip_are_accepted(here, name):
    options = {"overlap": True}
    if name == "process_set":
        options = {name: hvd.add_process_set(range(here.size - 1)) if here.size > 1 else None}
    elif name != "overlap":
        options = {"compression": getattr(hvd.Compression, name)}
    model, optimizer = distributed(partial(MasterSGD, lr=0.1), **options)
    result = train(model, optimizer)
    if name == "process_set":
        replicas = hvd.allgather_object(result)
        assert all(torch.equal(replica, replicas[0]) for replica in replicas[:-1])
        return
    assert_equal_replicas(model)
    error = (result - in_one_process(partial(MasterSGD, lr=0.1))).abs().max()
    assert 1e-7 < error < 1e-2 if "compression" in options and here.size > 1 else error < 1e-12


@pytest.mark.parametrize("calls", ["both", "synchronize", "scaler"])
def test_the_mean_gradient_is_clipped_after_synchronize(calls):
    scaler = torch.amp.GradScaler("cpu", enabled=calls == "scaler")

    def clipped_step(model, optimizer, loss):
        is_distributed = hasattr(optimizer, "gossip")
        optimizer.zero_grad()
        scaler.scale(loss()).backward()
        if is_distributed:
            optimizer.synchronize()
        scaler.unscale_(optimizer)
        clip_grad_norm_(model.parameters(), 0.1)
        if is_distributed and calls != "synchronize":
            with optimizer.skip_synchronize():
                scaler.step(optimizer)
        else:
            scaler.step(optimizer)
        scaler.update()

    torch.testing.assert_close(train(*distributed(), take_step=clipped_step), in_one_process(take_step=clipped_step))


def test_the_mean_gradient_is_clipped_without_synchronize():
    def clipped_step(model, optimizer, loss):
        optimizer.zero_grad()
        loss().backward()
        clip_grad_norm_(model.parameters(), 0.1)
        optimizer.step()

    torch.testing.assert_close(train(*distributed(), take_step=clipped_step), in_one_process(take_step=clipped_step))


def test_other_edits_act_on_the_mean(here):
    def clamped_step(model, optimizer, loss):
        optimizer.zero_grad()
        loss().backward()
        for parameter in model.parameters():
            parameter.grad.clamp_(-0.1, 0.1)
        optimizer.step()

    torch.testing.assert_close(train(*distributed(), take_step=clamped_step), in_one_process(take_step=clamped_step))


def test_all_ranks_skip_a_step_in_which_one_overflows(here):
    model, optimizer = distributed(dtype=torch.float32, compression=hvd.Compression.fp16)
    scaler = torch.amp.GradScaler("cpu", init_scale=4.0)
    scaler.scale(loss_of(model, batch(0, here.rank).float()) * (torch.inf if here.rank == 0 else 1)).backward()
    scaler.step(optimizer)
    scaler.update()
    assert scaler.get_scale() == 2
    torch.testing.assert_close(model.state_dict(), network(dtype=torch.float32).state_dict())


def test_closures_are_evaluated_by_the_optimizer():
    def sam_step(model, optimizer, loss):
        optimizer.zero_grad()
        loss().backward()
        closure_step(model, optimizer, loss)

    for kind, take_step in ((ClampingAdam, closure_step), (partial(SAM, lr=0.1), sam_step)):
        torch.testing.assert_close(train(*distributed(kind), take_step=take_step), in_one_process(kind, take_step))


@pytest.mark.filterwarnings("ignore:Using backward.. with create_graph=True")
def test_an_optimizer_may_differentiate_the_gradients():
    class SecondOrder(optim.SGD):
        def step(self, closure=None):
            parameters = self.param_groups[0]["params"]
            gradients = [parameter.grad for parameter in parameters]
            torch.autograd.grad(gradients, parameters, list(map(torch.ones_like, gradients)))
            super().step()

    def step_with_graph(model, optimizer, loss):
        optimizer.zero_grad()
        loss().backward(create_graph=True)
        optimizer.step()

    result = train(*distributed(SecondOrder), take_step=step_with_graph)
    torch.testing.assert_close(result, in_one_process(optim.SGD))


@pytest.mark.parametrize("take_step", [plain_step, closure_step])
def test_ranks_that_have_joined_step_with_the_mean(here, take_step):
    model, optimizer = distributed(seed=here.rank)
    train(model, optimizer, range(2 * here.rank), take_step)
    hvd.join()
    assert optimizer.gossip.step_count == 2 * (here.size - 1)
    assert_equal_replicas(model)


@pytest.mark.parametrize("name", ["subclass", "wrapper", "lbfgs"])
def test_ranks_that_start_from_different_parameters_become_equal(here, name):
    model, optimizer = distributed(KINDS[name], seed=here.rank)
    train(model, optimizer, range(7))
    assert_equal_replicas(model)


def test_replicas_that_drift_apart_become_equal_with_a_warning(here, recwarn):
    model, optimizer = distributed()
    train(model, optimizer, range(2))
    next(model.parameters()).data.add_(0.01 * here.rank)
    train(model, optimizer)
    assert_equal_replicas(model)
    assert sum("drifted apart" in str(w.message) for w in recwarn) == (here.rank == 0 and here.size > 1)


@pytest.mark.ranks(2, 4, reason="one rank needs no rule")
def test_a_graph_is_refused_for_an_optimizer_without_a_rule_and_the_mean_goes_on():
    model, optimizer = distributed(KINDS["schedule_free"], overlap=True)
    train(model, optimizer, range(2))
    with pytest.raises(ValueError, match="needs to know whether ScheduleFree normalizes"):
        optimizer.set_graph("ring")
    train(model, optimizer)
    assert method_of(optimizer) == MEAN
    assert_equal_replicas(model)


def test_a_graph_ends_the_mean_and_auto_restores_it():
    model, optimizer = distributed(KINDS["subclass"], overlap=True)
    train(model, optimizer, range(2))
    optimizer.set_graph("ring")
    train(model, optimizer)
    assert method_of(optimizer) == "dpsgd"
    optimizer.set_graph("auto")
    train(model, optimizer, range(1))
    assert method_of(optimizer) == MEAN
    assert_equal_replicas(model)


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    ("default", "algorithm"),
    [
        *(("auto", algorithm) for algorithm in ("gossip", "dpsgd", "no name")),
        ("gossip", "gossip"),
    ],
)
def test_a_state_continues_with_its_method(algorithm, default):
    kind = partial(ScheduleFree, lr=0.05)
    dtype = torch.bfloat16 if algorithm == "dpsgd" else torch.float64
    model, optimizer = distributed(kind, dtype=dtype, algorithm=algorithm.replace("no name", "dpsgd"))
    train(model, optimizer)
    saved = through_a_file(optimizer.state_dict())
    if algorithm == "no name":
        del saved["hvd_gossip"]["method"]
    twin = copy.deepcopy(model)
    resumed = hvd.DistributedOptimizer(kind(twin.parameters()), algorithm=default)
    if (algorithm, default) == ("gossip", "auto"):
        resumed.normalizes_gradients = True
    resumed.load_state_dict(saved)
    resumed.load_state_dict(through_a_file(resumed.state_dict()))
    assert torch.equal(train(twin, resumed), train(model, optimizer))
    assert method_of(resumed) == method_of(optimizer)


@pytest.mark.parametrize("default", ["auto", "gossip"])
def test_all_ranks_follow_a_state_that_one_has_loaded(here, default):
    model, optimizer = distributed()
    train(model, optimizer)
    twin, resumed = distributed(algorithm=default)
    if here.rank == here.size - 1:
        twin.load_state_dict(model.state_dict())
        resumed.load_state_dict(through_a_file(optimizer.state_dict()))
    train(twin, resumed, range(1))
    assert method_of(resumed) == method_of(optimizer)
    assert_equal_replicas(twin)


class DataSGD(optim.Optimizer):
    normalizes_gradients = False

    def __init__(self, parameters, assigns):
        super().__init__(parameters, {"lr": 0.05, "assigns": assigns})

    def step(self, closure=None):
        (group,) = self.param_groups
        for parameter in group["params"]:
            if group["assigns"]:
                parameter.data = parameter.data - group["lr"] * parameter.grad
            else:
                parameter.data.sub_(group["lr"] * parameter.grad)


@pytest.mark.ranks(2, reason="a single rank takes no late steps")
def test_an_optimizer_that_assigns_to_data_looks_ahead_as_one_that_writes_in_place(here):
    options = {"algorithm": "gossip:delay=true,tolerance=1e9", "compression": "int4"}
    results = []
    for assigns in (False, True):
        model = network(dtype=torch.float32)
        sim = Simulator(copy.deepcopy(model), 2, partial(DataSGD, assigns=assigns), loss=loss_of, **options)
        optimizer = hvd.DistributedOptimizer(DataSGD(model.parameters(), assigns), **options)
        for step in range(80):
            inputs = torch.stack([batch(step, rank).float() for rank in range(2)])
            sim.step((inputs,))
            optimizer.zero_grad()
            loss_of(model, inputs[here.rank]).backward()
            optimizer.step()
        assert optimizer.gossip.feedback.late_steps == sim.feedback.late_steps > 10
        results.append([parameters_to_vector(model.parameters()), *sim.stack.buffers])
    torch.testing.assert_close(*results, rtol=0, atol=0)
