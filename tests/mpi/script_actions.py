"""Models, optimizers, and what scripts do to them between steps; each is a function of a seed."""

import copy
import io
import math
import random
from functools import partial

import torch
from torch import nn
from torch.distributed.checkpoint.state_dict import StateDictOptions, get_state_dict, set_state_dict
from torch.nn.utils import clip_grad_norm_, parameters_to_vector, vector_to_parameters

from hvd_gossip import torch as hvd


class ReplacingSGD(torch.optim.SGD):
    """As optimizers of research code often are."""

    def step(self, closure=None):
        for group in self.param_groups:
            for p in group["params"]:
                if p.grad is not None:
                    p.data = p.data - group["lr"] * p.grad


class MasterSGD(torch.optim.Optimizer):
    """Plain SGD on master weights, which each step copies into the model."""

    def __init__(self, parameters, lr):
        super().__init__(parameters, {"lr": lr})

    @torch.no_grad()
    def step(self, closure=None):
        for group in self.param_groups:
            for p in group["params"]:
                if p.grad is not None:
                    self.update(p, self.state[p], group["lr"])

    def update(self, p, state, lr):
        p.copy_(state.setdefault("master", p.clone()).sub_(p.grad, alpha=lr))


class DualAveraging(MasterSGD):
    """Plain SGD, computed from the starting point and the sum of all updates as in MADGRAD."""

    def update(self, p, state, lr):
        total = state.setdefault("s", torch.zeros_like(p)).add_(p.grad, alpha=lr)
        p.copy_(state.setdefault("x0", p.clone()) - total)


class ScheduleFree(MasterSGD):
    """Takes gradients between the iterates z of SGD and their mean (Defazio et al., arXiv:2405.15682)."""

    def update(self, p, state, lr):
        z = state.setdefault("z", p.clone())
        state["count"] = state.get("count", 0) + 1
        weight = 1 / state["count"]
        p.lerp_(z, weight).add_(p.grad, alpha=lr * (0.9 * (1 - weight) - 1))
        z.sub_(p.grad, alpha=lr)


class Lookahead(torch.optim.Optimizer):
    """A wrapper that does not call `Optimizer.__init__`, as is common (Zhang et al., arXiv:1907.08610)."""

    def __init__(self, inner, period=3):
        self.inner = inner
        self.period = period
        self.count = 0
        self.slow = [p.detach().clone() for p in self.param_groups[0]["params"]]

    @property
    def param_groups(self):
        return self.inner.param_groups

    @property
    def state(self):
        return self.inner.state

    def zero_grad(self, set_to_none=True):
        self.inner.zero_grad(set_to_none)

    @torch.no_grad()
    def step(self, closure=None):
        self.inner.step()
        self.count += 1
        if self.count % self.period == 0:
            for p, slow in zip(self.param_groups[0]["params"], self.slow, strict=True):
                p.copy_(slow.lerp_(p.to(slow), 0.5))

    def state_dict(self):
        return {**self.inner.state_dict(), "count": self.count, "slow": self.slow}

    def load_state_dict(self, state):
        self.inner.load_state_dict(state)
        self.count = state["count"]
        self.slow = copy.deepcopy(state["slow"])


def tied():
    model = nn.Sequential(nn.Linear(4, 4), nn.Tanh(), nn.Linear(4, 4))
    model[2].weight = model[0].weight
    return model


def convolution():
    layers = nn.Unflatten(1, (2, 2, 1)), nn.Conv2d(2, 3, (2, 1)), nn.Flatten(), nn.Linear(3, 1)
    return nn.Sequential(*layers).to(memory_format=torch.channels_last)


MODELS = [tied, convolution, lambda: nn.Sequential(nn.Linear(4, 5), nn.LayerNorm(5), nn.Linear(5, 2))]
OPTIMIZERS = [
    lambda parameters: torch.optim.SGD(parameters, 0.05, momentum=0.9, weight_decay=0.01),
    lambda parameters: torch.optim.AdamW(parameters, 0.01, eps=1e-3),
    lambda parameters: torch.optim.SGD(parameters, 0.05, foreach=True),
    lambda parameters: ReplacingSGD(parameters, 0.05),
]
KEEPERS = [partial(kind, lr=0.05) for kind in (MasterSGD, ScheduleFree)]
"""Optimizers that keep weights, with which they overwrite what a script writes."""


class Script:
    """A model with its optimizer, and the tensors that the script has kept of it."""

    def __init__(self, seed, allows_momentum, may_keep_weights=False):
        draw = random.Random(seed)
        torch.manual_seed(seed)
        self.model = draw.choice(MODELS)().double()
        self.parameters = list(self.model.parameters())
        self.optimizer = draw.choice(OPTIMIZERS[not allows_momentum :] + may_keep_weights * KEEPERS)(self.parameters)
        self.kept = list(self.model.state_dict().values()) if draw.random() < 0.2 else []

    @property
    def is_distributed(self):
        return isinstance(self.optimizer, hvd.GossipOptimizer)

    def values(self):
        return torch.cat([p.detach().flatten() for p in self.parameters])

    def backward(self, factor=1.0):
        inputs = torch.randn(3, 4, dtype=torch.float64).to(self.parameters[0].dtype)
        (factor * self.model(inputs).square().mean()).backward()


def plain_step(script):
    script.backward()
    script.optimizer.step()


def accumulated_step(script):
    script.backward()
    plain_step(script)


def clipped_step(script):
    script.backward(factor=64)
    if script.is_distributed:
        script.optimizer.synchronize()
    torch._foreach_div_([p.grad for p in script.parameters if p.grad is not None], 64)
    clip_grad_norm_(script.parameters, 0.1)
    with script.optimizer.skip_synchronize() if script.is_distributed else torch.no_grad():
        script.optimizer.step()


def frozen_step(script):
    """As in a GAN, the parameters are frozen again before the step."""
    script.backward()
    flags = [p.requires_grad for p in script.parameters]
    script.model.requires_grad_(False)
    script.optimizer.step()
    for p, flag in zip(script.parameters, flags, strict=True):
        p.requires_grad = flag


def load(script):
    script.model.load_state_dict({name: torch.randn(v.shape) for name, v in script.model.state_dict().items()})


def initialize(script):
    for p in script.parameters:
        nn.init.uniform_(p)


def write_through_data(script):
    for p in script.parameters:
        p.data.copy_(torch.randn(p.shape))


def write_through_numpy(script):
    for p in script.parameters:
        p.detach().numpy()[...] = torch.randn(p.shape).numpy()


def replace_data(script):
    for p in script.parameters:
        p.data = torch.rand_like(p)


def load_vector(script):
    vector_to_parameters(torch.randn_like(script.values()), script.parameters)


def load_by_swapping(script):
    torch.__future__.set_swap_module_params_on_conversion(True)
    try:
        load(script)
    finally:
        torch.__future__.set_swap_module_params_on_conversion(False)


def broadcast(script):
    hvd.broadcast_parameters(script.model.state_dict(), root_rank=0)


def merge(script):
    hvd.merge(script.model)


def clamp(script):
    script.parameters[0].data.clamp_(-0.2, 0.2)


def keep_state_dict(script):
    script.kept = list(script.model.state_dict().values())


def write_into_kept(script):
    for value in script.kept[-1:]:
        value.mul_(0.5)


def read(script):
    script.kept = [parameters_to_vector(script.parameters[-1:]).detach()]


def evaluate_other_weights(script):
    own = [p.data for p in script.parameters]
    replace_data(script)
    with torch.inference_mode():
        script.model(torch.ones(1, 4, dtype=torch.float64))
    for p, data in zip(script.parameters, own, strict=True):
        p.data = data


def differentiate_as_function(script):
    inputs = torch.ones(1, 4, dtype=torch.float64)
    gradient = torch.func.grad(lambda values: torch.func.functional_call(script.model, values, inputs).sum())
    script.kept = [g.detach() for g in gradient(dict(script.model.named_parameters())).values()]


def evaluate_mean(script):
    if script.is_distributed:
        with hvd.averaged(script.model):
            hvd.barrier()


def copy_model(script):
    script.kept = [p.detach() for p in copy.deepcopy(script.model).parameters() if type(p) is nn.Parameter]


def save_model(script):
    torch.save(script.model, file := io.BytesIO())
    assert b"hvd_gossip" not in file.getvalue()
    loaded = torch.load(io.BytesIO(file.getvalue()), weights_only=False)
    script.kept = [loaded(torch.ones(1, 4, dtype=torch.float64)).detach()]


def reload_optimizer(script):
    script.optimizer.load_state_dict(copy.deepcopy(script.optimizer.state_dict()))


def resume_by_state_dicts(script):
    options = StateDictOptions(strict=False)
    weights, state = copy.deepcopy(get_state_dict(script.model, script.optimizer, options=options))
    set_state_dict(script.model, script.optimizer, model_state_dict=weights, optim_state_dict=state, options=options)


def resume_from_rank_0(script):
    if script.is_distributed:
        broadcast(script)
        hvd.broadcast_optimizer_state(script.optimizer)


def resume_from_mean(script):
    if script.is_distributed:
        with hvd.averaged(script.model):
            weights, state = copy.deepcopy((script.model.state_dict(), script.optimizer.state_dict()))
        script.model.load_state_dict(weights)
        script.optimizer.load_state_dict(state)


def swap_weights_for_validation(script):
    own = copy.deepcopy(script.model.state_dict())
    load(script)
    evaluate_mean(script)
    script.model.load_state_dict(own)


def freeze_or_thaw(script):
    script.parameters[-1].requires_grad ^= True


def roll_back_after_nan(script):
    """One rank has a bad batch soon after a checkpoint, so that loading it is only a small write on the others."""
    weights, state = copy.deepcopy((script.model.state_dict(), script.optimizer.state_dict()))
    bad_rank, later_steps = torch.randint(hvd.size(), ()).item(), torch.randint(3, ()).item()
    for factor in [1.0, math.nan if hvd.rank() == bad_rank else 1.0] + [1.0] * later_steps:
        script.optimizer.zero_grad()
        script.backward(factor)
        script.optimizer.step()
        hvd.allreduce(torch.zeros(1))
    script.model.load_state_dict(weights)
    script.optimizer.load_state_dict(state)


def convert_for_good(script):
    script.model.float()
    for entries in script.optimizer.state.values():
        entries.update({name: value.float() for name, value in entries.items() if torch.is_tensor(value)})


def convert_and_back(script):
    dtype = script.parameters[0].dtype
    script.model.to(torch.float64 if dtype == torch.float32 else torch.float32).to(dtype)


STEPS = [plain_step, accumulated_step, clipped_step, frozen_step]
REPLACEMENTS = [load, initialize, write_through_data, write_through_numpy, replace_data, load_vector]
OTHERS = [clamp, keep_state_dict, write_into_kept, read, evaluate_other_weights, evaluate_mean]
OTHERS += [copy_model, save_model, reload_optimizer, load_by_swapping, differentiate_as_function]
OTHERS += [resume_by_state_dicts, swap_weights_for_validation]
