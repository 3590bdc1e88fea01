"""The local optimizer of a run: one of torch.optim, by its name in small letters."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterable
from typing import Any

import torch
from torch import Tensor, nn, optim

from hvd_gossip.train.options import OWN, OptimizerConfig
from hvd_gossip.utils import spec_string

__all__ = ["check_optimizer", "closest_builtin", "create_optimizer", "has_modes", "mark_hidden_layers"]

UNFIT = {"lbfgs": "evaluates the loss several times per step", "sparseadam": "only accepts sparse gradients"}
IS_HIDDEN = "is_hidden_weight"
"""An attribute of parameters, because an optimizer is given parameters, and does not see the model."""
NO_LINEAR_MAPS = (nn.Embedding, nn.EmbeddingBag, nn.LayerNorm, nn.RMSNorm)
"""Their parameters may have several dimensions, but are not multiplied with the input as matrices."""


def mark_hidden_layers(model: nn.Module) -> nn.Module:
    """Tell `MuonWithAdamW` which parameters are the weights of hidden layers, and return the model.

    These are all matrices and convolution kernels, except embeddings and the weights of the output layer, which is the
    last layer with such weights that the model defines.
    """
    layers = [module for module in model.modules() if has_matrix(module)]
    tables = [layer for layer in layers if isinstance(layer, NO_LINEAR_MAPS)]
    maps = [layer for layer in layers if not isinstance(layer, NO_LINEAR_MAPS)]
    excluded = {parameter for layer in tables + maps[-1:] for parameter in layer.parameters(recurse=False)}
    for parameter in model.parameters():
        setattr(parameter, IS_HIDDEN, parameter not in excluded)
    return model


def has_matrix(module: nn.Module) -> bool:
    """Return whether a module has a matrix of its own, or a lazy parameter that may become one."""
    return any(nn.parameter.is_lazy(parameter) or is_matrix(parameter) for parameter in module.parameters(False))


def is_matrix(parameter: Tensor) -> bool:
    """Return whether a parameter is a real matrix once all dimensions but the first are flattened."""
    return parameter.dim() >= 2 and not parameter.is_complex()


class MuonWithAdamW(optim.Optimizer):
    """Muon for the weights that `mark_hidden_layers` has chosen, and AdamW for the other parameters.

    Without marks, Muon takes all matrices and convolution kernels. Its steps are scaled to the size of AdamW's, so that
    one learning rate fits both.
    """

    normalizes_gradients = True

    def __init__(self, params: Iterable[nn.Parameter], lr: float, weight_decay: float) -> None:
        # Stored states name parameters by their place in the model, so they stay in one group.
        super().__init__(params, {"lr": lr, "weight_decay": weight_decay})
        anything = [nn.Parameter(torch.empty(1, 1))]
        self._muon = kinds()["muon"](anything, adjust_lr_fn="match_rms_adamw")
        self._adamw = optim.AdamW(anything)

    def orthogonalizes(self, parameter: Tensor) -> bool:
        """Return whether Muon updates a parameter."""
        # A stored state decides, so that a resumed run keeps its division of the parameters.
        if state := self.state.get(parameter):
            return "momentum_buffer" in state
        # A learned position or class token has the shape [1, ...].
        return is_matrix(parameter) and len(parameter) > 1 and getattr(parameter, IS_HIDDEN, True)

    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Take the steps of both, which work on this optimizer's parameters and state."""
        with torch.enable_grad():
            loss = closure() if closure else None
        for group in self.param_groups:
            trained = [parameter for parameter in group["params"] if parameter.grad is not None]
            self._step_muon(group, [parameter for parameter in trained if self.orthogonalizes(parameter)])
            others = [parameter for parameter in trained if not self.orthogonalizes(parameter)]
            self._adamw.state = self.state
            self._adamw.param_groups = [{**self._adamw.defaults, **group, "params": others}]
            self._adamw.step()
        return loss

    @torch.no_grad()
    def _step_muon(self, group: dict[str, Any], parameters: list[Any]) -> None:
        """Let PyTorch's Muon, which takes only two dimensions, update flattened views of the parameters."""
        matrices = [parameter.detach().flatten(1) for parameter in parameters]
        self._muon.state = {}
        for parameter, matrix in zip(parameters, matrices, strict=True):
            state = self.state[parameter]
            momentum = state["momentum_buffer"] if state else torch.zeros_like(parameter)
            state["momentum_buffer"] = momentum.contiguous()
            matrix.grad = parameter.grad.flatten(1)
            self._muon.state[matrix] = {"momentum_buffer": state["momentum_buffer"].flatten(1)}
        self._muon.param_groups = [{**self._muon.defaults, **group, "params": matrices}]
        self._muon.step()
        for parameter, matrix in zip(parameters, matrices, strict=True):
            # Flattening copies a kernel that is stored with its channels last.
            if matrix.data_ptr() != parameter.data_ptr():
                parameter.copy_(matrix.view(parameter.shape))


def kinds() -> dict[str, Any]:
    """Return the optimizers of this PyTorch."""
    found = {name.lower(): kind for name, kind in vars(optim).items() if inspect.isclass(kind)}
    return {name: kind for name, kind in found.items() if issubclass(kind, optim.Optimizer) and name != "optimizer"}


def closest_builtin(optimizer: optim.Optimizer) -> str:
    """Return the name of the built-in optimizer with which replicas send the same, to model the traffic of another."""
    # Like SGD, an optimizer that gossip does not know shares no second moments.
    return next((name for name, kind in kinds().items() if isinstance(optimizer, kind)), "sgd")


def has_modes(optimizer: optim.Optimizer) -> bool:
    """Return whether an optimizer has `train` and `eval`, which switch the weights of a schedule-free one."""
    return all(callable(getattr(optimizer, name, None)) for name in ("train", "eval"))


def check_optimizer(config: OptimizerConfig) -> None:
    """Check that there is such an optimizer, and that it takes the other options; without a name, nothing.

    Raises:
        ValueError: says which does not.
    """
    if (name := config.name) is None:
        return
    if name in UNFIT:
        raise ValueError(
            f"Optimizer {name} is not supported because it {UNFIT[name]}. Use another optimizer or your own training "
            "script."
        )
    spec_string.check_choice("optimizer.name", name, kinds().keys() - UNFIT.keys() | {OWN})
    if config.nesterov and not (name == "sgd" and config.momentum > 0):
        raise ValueError("--optimizer.nesterov requires --optimizer.name sgd and a positive --optimizer.momentum.")
    if name != "sgd" and config.momentum != OptimizerConfig().momentum:
        raise ValueError(
            f"--optimizer.momentum {config.momentum} only applies to sgd, but the optimizer is {name!r}. Remove the "
            "option or use sgd."
        )
    if name != OWN and config.weight_decay and "weight_decay" not in inspect.signature(kinds()[name]).parameters:
        raise ValueError(
            f"Optimizer {name} has no weight decay, but got {config.weight_decay:g}. Set --optimizer.weight_decay 0."
        )


def create_optimizer(config: OptimizerConfig, parameters: Iterable[nn.Parameter], lr: float) -> optim.Optimizer:
    """Return the optimizer of a configuration that has been checked."""
    kind, decay = MuonWithAdamW if config.name == "muon" else kinds()[config.name or "sgd"], config.weight_decay or 0.0
    options: dict[str, Any] = {"momentum": config.momentum, "nesterov": config.nesterov} if kind is optim.SGD else {}
    if "weight_decay" in inspect.signature(kind).parameters:
        options["weight_decay"] = decay
    return kind(parameters, lr=lr, **options)
