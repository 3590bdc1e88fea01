"""The local optimizer of a run: one of torch.optim, by its name in small letters."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterable
from typing import Any

import torch
from torch import nn, optim

from hvd_gossip.train.options import OptimizerConfig
from hvd_gossip.utils import spec_string

__all__ = ["check_optimizer", "create_optimizer"]

UNFIT = {"lbfgs": "evaluates the loss several times in a step", "sparseadam": "takes sparse gradients only"}


class MuonWithAdamW(optim.Optimizer):
    """Muon for matrices, which are all that it takes, and AdamW for the other parameters.

    Muon's steps are scaled to the size of AdamW's, so that one learning rate fits both.
    """

    normalizes_gradients = orthogonalizes_matrices = True

    def __init__(self, params: Iterable[nn.Parameter], lr: float, weight_decay: float) -> None:
        # Stored states name parameters by their place in the model, so they stay in one group.
        super().__init__(params, {"lr": lr, "weight_decay": weight_decay})
        anything = [nn.Parameter(torch.empty(1, 1))]
        self._parts = {True: kinds()["muon"](anything, adjust_lr_fn="match_rms_adamw"), False: optim.AdamW(anything)}

    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Take the steps of both, which work on this optimizer's parameters and state."""
        with torch.enable_grad():
            loss = closure() if closure else None
        for takes_matrices, part in self._parts.items():
            part.state = self.state
            part.param_groups = [
                {**part.defaults, **group, "params": [p for p in group["params"] if (p.dim() == 2) == takes_matrices]}
                for group in self.param_groups
            ]
            part.step()
        return loss


def kinds() -> dict[str, Any]:
    """Return the optimizers of this PyTorch."""
    found = {name.lower(): kind for name, kind in vars(optim).items() if inspect.isclass(kind)}
    return {name: kind for name, kind in found.items() if issubclass(kind, optim.Optimizer) and name != "optimizer"}


def check_optimizer(config: OptimizerConfig) -> None:
    """Check that there is such an optimizer, and that it takes the other options; without a name, nothing.

    Raises:
        ValueError: says which does not.
    """
    if (name := config.name) is None:
        return
    if name in UNFIT:
        raise ValueError(f"got optimizer.name {name}, which {UNFIT[name]}: use another one, or a script of your own")
    spec_string.check_choice("optimizer.name", name, kinds().keys() - UNFIT.keys())
    if config.nesterov and not (name == "sgd" and config.momentum > 0):
        raise ValueError("optimizer.nesterov needs optimizer.name sgd and optimizer.momentum above 0")
    if name != "sgd" and config.momentum != OptimizerConfig().momentum:
        raise ValueError(
            f"got optimizer.momentum = {config.momentum} with optimizer.name = {name!r}, which keeps PyTorch's "
            "defaults: leave it out, or use sgd"
        )
    if config.weight_decay and "weight_decay" not in inspect.signature(kinds()[name]).parameters:
        raise ValueError(
            f"optimizer {name} has no weight decay, got {config.weight_decay:g}: give optimizer.weight_decay 0"
        )


def create_optimizer(config: OptimizerConfig, parameters: Iterable[nn.Parameter], lr: float) -> optim.Optimizer:
    """Return the optimizer of a configuration that has been checked."""
    kind, decay = MuonWithAdamW if config.name == "muon" else kinds()[config.name or "sgd"], config.weight_decay or 0.0
    options: dict[str, Any] = {"momentum": config.momentum, "nesterov": config.nesterov} if kind is optim.SGD else {}
    if "weight_decay" in inspect.signature(kind).parameters:
        options["weight_decay"] = decay
    return kind(parameters, lr=lr, **options)
