"""The local update of all replicas by torch's own optimizers.

The user's function always gets the parameters of one replica, in their own shapes. If it returns one of PyTorch's
optimizers that change each number by itself alone (`ELEMENTWISE`), and no other code takes part in its step, that
optimizer is stacked: its parameters become `[rows, *shape]`. Any other optimizer is made once for each replica.
"""

from __future__ import annotations

import copy
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from typing import Any

import torch
from torch import Tensor, nn, optim

from hvd_gossip.algorithms.base import LearningRates
from hvd_gossip.algorithms.feedback.loop import Block, Feedback
from hvd_gossip.algorithms.kept_weights import KeptWeights
from hvd_gossip.algorithms.learning_rates import rates_by_parameter
from hvd_gossip.algorithms.optimizer_state import (
    StateTensors,
    has_standard_form,
    is_averaged,
    is_elementwise,
    state_tensors,
)
from hvd_gossip.migrations.states import regroup_optimizer, unstack_optimizers
from hvd_gossip.sim.gradients import Gradients
from hvd_gossip.sim.stack import Stack, mean
from hvd_gossip.sim.template import Template
from hvd_gossip.utils.autocast import with_script_autocast
from hvd_gossip.utils.torch_internals import step_hooks, take_step_hooks, tensor_hooks

__all__ = ["ELEMENTWISE", "LocalOptimizers", "OptimizerFactory"]

ELEMENTWISE: frozenset[type[optim.Optimizer]] = frozenset(
    {
        optim.SGD,
        optim.Adam,
        optim.AdamW,
        optim.Adamax,
        optim.NAdam,
        optim.RAdam,
        optim.RMSprop,
        optim.Rprop,
        optim.Adagrad,
        optim.Adadelta,
        optim.ASGD,
    }
)
"""Optimizers whose new value of a number depends only on this number, its gradients and counts of steps."""
BLOCK_BYTES = 4 << 20
"""On a CPU one optimizer takes replicas of so many bytes: its temporaries stay in the cache."""
OptimizerFactory = Callable[[list[nn.Parameter]], optim.Optimizer]
"""Returns the local optimizer of the parameters given, which are in the order of the model's."""


class LocalOptimizers:
    """Torch optimizers over all replicas.

    Args:
        stack: the replicas.
        gradients: of the replicas.
        factory: called with a list of parameters, one for each of the model's that is trained. Its optimizer may hold
            them in any order, and frozen parameters too.
        separate: whether each replica has an optimizer of its own in any case, as needed where some have no gradient in
            a step.
        shared: whether one optimizer serves all stacked replicas, as needed where its state is averaged.

    Attributes:
        lead: the first optimizer; learning rates and other options set there hold for all.
        fills_gradients: whether a parameter that only some replicas have used gets a gradient of zeros on the others.

    Raises:
        ValueError: the factory returns no optimizer, or one of other parameters.
    """

    def __init__(
        self,
        stack: Stack,
        gradients: Gradients,
        factory: OptimizerFactory,
        separate: bool = False,
        shared: bool = False,
    ) -> None:
        self.stack, self._present = stack, gradients.present
        first = self._parameters(0)
        self.lead = factory(first)
        check_optimizer(self.lead, first)
        self._runs_user_code = runs_user_code(self.lead)
        self.stacked = type(self.lead) in ELEMENTWISE and not self._runs_user_code and not separate
        # Small blocks keep the temporaries of an update in the cache.
        length = (stack.n if shared else block_rows(stack)) if self.stacked else 1
        self.rows = [slice(start, min(start + length, stack.n)) for start in range(0, stack.n, length)]
        if self.stacked:
            # The factory may have changed the values of its parameters.
            for buffer in stack.buffers:
                buffer[1:] = buffer[0]
            self.parameters = [self._parameters(rows) for rows in self.rows]
            self.all = [self.lead, *(twin_of(self.lead) for _ in self.rows[1:])]
            for optimizer, parameters in zip(self.all, self.parameters, strict=True):
                stack_optimizer(optimizer, dict(zip(first, parameters, strict=True)))
        else:
            self.parameters = [first, *map(self._parameters, range(1, stack.n))]
            self.all = [self.lead, *map(factory, self.parameters[1:])]
        self._gradients = [[v[rows] if self.stacked else v[rows][0] for v in gradients.views] for rows in self.rows]
        self.fills_gradients = False
        # As on ranks, the feedback begins after the pre-hooks of all replicas, and ends before the post-hooks.
        self._hooks = [take_step_hooks(optimizer) if self._runs_user_code else ({}, {}) for optimizer in self.all]
        self._kept_weights = list(map(KeptWeights, self.all))
        self._index = {id(p): index for index, p in enumerate(self.parameters[0])}

    def _parameters(self, rows: slice | int) -> list[nn.Parameter]:
        parameters = []
        for name, view in self.stack.parameters.items():
            parameter = nn.Parameter(view[rows])
            # Optimizers may read attributes that were set on the model's parameters, as they could on a rank.
            vars(parameter).update(vars(self.stack.trained[name]))
            parameters.append(parameter)
        return parameters

    def keep(self, rows: Sequence[int], gradients: Gradients) -> None:
        """Go on with some of the replicas, which `stack` holds already; each must have an optimizer of its own."""
        assert not self.stacked
        self._present, self.rows = gradients.present, [slice(i, i + 1) for i in range(len(rows))]
        self.all, self.parameters = [self.all[i] for i in rows], [self.parameters[i] for i in rows]
        self._kept_weights = [self._kept_weights[i] for i in rows]
        self._hooks = [self._hooks[i] for i in rows]
        self._gradients = [[view[i] for view in gradients.views] for i in range(len(rows))]
        for i, parameters in enumerate(self.parameters):
            for parameter, view in zip(parameters, self.stack.parameters.values(), strict=True):
                parameter.data = view[i]

    def update(self, feedback: Feedback | None = None, calls_hooks: bool = True) -> None:
        """Take every replica's own step; one without a gradient takes none."""
        template = self._template()
        # The step of the lead may change its options, as the others will change theirs.
        for optimizer in self.all:
            copy_options(self.lead, optimizer)
        if calls_hooks:
            self.call_pre_hooks()
        # Code that is still part of the step may change the gradients after their squares have been shared.
        if feedback and feedback.shares_second_moments(self.lead) and not (template and runs_user_code(self.lead)):
            feedback.share_second_moments(list(self.blocks()))
        for index in range(len(self.all)):
            self._step(index, feedback, template, calls_hooks)
        # The lead may belong to a replica that has gone, and then takes no steps of its own.
        copy_options(self.all[0], self.lead)

    def call_pre_hooks(self) -> None:
        """Run the hooks that precede the steps of all replicas."""
        if template := self._template():
            for index, optimizer in enumerate(self.all):
                copy_options(self.lead, optimizer)
                self._run_pre_hooks(index, template)

    def call_post_hooks(self) -> None:
        """Run the hooks that follow them, after an `update` without hooks."""
        if template := self._template():
            for index, (_, hooks) in enumerate(self._hooks):
                with self._in_model(index, template):
                    call_hooks(hooks, self.all[index])

    def average_states(self) -> None:
        """Give all replicas their mean moments, and the other entries of the first one that has any."""
        for number in range(len(self.stack.parameters)):
            states = [optimizer.state[own[number]] for optimizer, own in zip(self.all, self.parameters, strict=True)]
            holders = list(filter(None, states))
            for name, first in list(holders[0].items()) if holders else ():
                shape = self.parameters[0][number].shape
                if not (isinstance(first, Tensor) and is_averaged(name, first, shape)):
                    for state in states:
                        state[name] = copy.deepcopy(first)
                    continue
                values = [state[name] for state in holders]
                average = mean(torch.cat(values) if self.stacked else torch.stack(values))
                for state in states:
                    state[name] = torch.empty_like(state.get(name, first)).copy_(average)

    def blocks(self, fills_gradients: bool = False) -> Iterator[Block]:
        """Yield each optimizer with the gradients and the learning rates of this step."""
        for index, (optimizer, rows) in enumerate(zip(self.all, self.rows, strict=True)):
            copy_options(self.lead, optimizer)
            self._assign_gradients(index, fills_gradients)
            yield Block(optimizer, rows.stop - rows.start)

    def update_block(self, index: int, feedback: Feedback | None = None) -> None:
        """Take the steps of one optimizer: of one replica where each has its own."""
        copy_options(self.lead, self.all[index])
        if template := self._template():
            self._run_pre_hooks(index, template)
        self._step(index, feedback, template)

    def _template(self) -> Template | None:
        """Return the model's template if a step may use the model, and check that the lead is still like the others."""
        if self._runs_user_code:
            return self.stack.template()
        if runs_user_code(self.lead):
            raise ValueError(
                "Simulator.optimizer has been given a step hook or another step method, which the replicas would not "
                "run as ranks do. Add it in the function that creates the optimizer."
            )
        return None

    def _run_pre_hooks(self, index: int, template: Template) -> None:
        """Run the hooks before a replica's step, and keep the gradients that they leave."""
        hooks, _ = self._hooks[index]
        if not hooks:
            return
        self._assign_gradients(index)
        with self._in_model(index, template):
            call_hooks(hooks, self.all[index])
        for number, (parameter, gradient) in enumerate(
            zip(self.parameters[index], self._gradients[index], strict=True)
        ):
            self._present[index, number] = parameter.grad is not None
            gradient[...] = 0 if parameter.grad is None else parameter.grad

    def _step(self, index: int, feedback: Feedback | None, template: Template | None, calls_hooks: bool = True) -> None:
        self._assign_gradients(index)
        optimizer, rows = self.all[index], self.rows[index]
        if feedback:
            feedback.before_update(optimizer, index, rows.stop - rows.start)
        with self._in_model(index, template) if template else nullcontext():
            step = with_script_autocast(optimizer.step)
            if self._kept_weights[index].is_needed:
                self._kept_weights[index].update(optimizer, step)
            else:
                step()
            if feedback:
                feedback.after_update(optimizer, index)
            if calls_hooks:
                _, hooks = self._hooks[index]
                call_hooks(hooks, optimizer)

    @contextmanager
    def _in_model(self, index: int, template: Template) -> Iterator[None]:
        """Let the model be one replica inside, with its optimizer's parameters, since hooks may refer to the model."""
        with self.stack.use(index, template), template.holding(self.parameters[index]):
            yield
            for parameter, view in zip(self.parameters[index], self.stack.point(index).values(), strict=True):
                # An assignment to `data` has detached the parameter from the stack.
                if parameter.data_ptr() != view.data_ptr():
                    parameter.data = view.copy_(parameter.data)

    def follow_averages(self) -> None:
        """Let the weights that the optimizers keep follow the averages since their last updates."""
        if self._kept_weights[0].is_custom:
            for optimizer, kept in zip(self.all, self._kept_weights, strict=True):
                kept.follow()
                kept.begin(optimizer)

    def _assign_gradients(self, index: int, fills_gradients: bool = False) -> None:
        is_filled = fills_gradients or self.fills_gradients
        present = self._present.any(dim=0, keepdim=True) if is_filled else self._present[self.rows[index]]
        some, every = present.any(dim=0).tolist(), present.all(dim=0).tolist()
        pairs = zip(self.parameters[index], self._gradients[index], strict=True)
        for (parameter, gradient), any_, all_ in zip(pairs, some, every, strict=True):
            if any_ and not all_:
                raise ValueError(
                    "only some replicas have a gradient of a parameter in this step, but they share an optimizer. "
                    "Create the Simulator with uneven=True, or train on ranks."
                )
            parameter.grad = gradient if any_ else None

    def learning_rates(self) -> LearningRates:
        """Return the learning rates: a number for each buffer, or a vector where its parameters have different ones."""
        rates = rates_by_parameter(self.lead)
        return self.stack.layout.spread([rates[key] for key in self._index])

    def _numbers(self) -> list[list[int]]:
        """Return for each group the places of its parameters among the model's trained ones, and -1 for frozen ones."""
        return [[self._index.get(id(p), -1) for p in group["params"]] for group in self.lead.param_groups]

    def state_tensors(self) -> StateTensors:
        """Return the state of the one optimizer of all replicas, `[n, …]` each."""
        assert len(self.all) == 1
        state = state_tensors(self.lead, self.parameters[0])
        return state._replace(buffers=list(map(flat_rows, state.buffers)))

    def state_dict(self) -> list[dict[str, Any]]:
        """Return the state of every optimizer, with the parameters numbered in the model's order."""
        # The first optimizer, where schedulers set learning rates, may be that of a replica that has gone.
        for optimizer in self.all:
            copy_options(self.lead, optimizer)
        self.follow_averages()
        numbers = self._numbers()
        states = [renumbered(optimizer.state_dict(), numbers) for optimizer in self.all]
        for state, kept in zip(states, self._kept_weights, strict=True):
            if kept.is_custom:
                state["kept_weights"] = kept.state_dict()
        return states

    def load_state_dict(self, saved: list[dict[str, Any]]) -> None:
        """Continue where `state_dict` was taken."""
        saved = [regroup_optimizer(state, self._numbers()) if has_standard_form(state) else state for state in saved]
        if type(self.lead) in ELEMENTWISE and not self.stacked:
            dimensions = [p.dim() for group in self.lead.param_groups for p in group["params"]]
            saved = unstack_optimizers(saved, self.stack.n, dimensions)
        if len(saved) != len(self.all):
            raise ValueError(f"expected the state of {len(self.all)} optimizers, but got the state of {len(saved)}.")
        for optimizer, kept, state in zip(self.all, self._kept_weights, saved, strict=True):
            optimizer.load_state_dict(state)
            if self.stacked:
                unfuse(optimizer)
            if "kept_weights" in state:
                kept.load_state_dict(state["kept_weights"])
            kept.begin(optimizer)
        copy_options(self.all[0], self.lead)


def runs_user_code(optimizer: optim.Optimizer) -> bool:
    """Return whether a step runs code besides PyTorch's and this package's, such as a hook or a replaced method.

    Comparing updates could not tell: a warmup begins with a learning rate of 0, and a hook may clip only later.
    """
    functions = step_hooks(optimizer)
    step: Any = optimizer.step
    while step is not None:
        functions.append(step)
        step = getattr(step, "__wrapped__", None)
    # A wrapper takes over the `__module__` of the function that it wraps, but not its globals.
    modules = (getattr(function, "__globals__", {}).get("__name__", "") for function in functions)
    return not all(module.startswith(("torch.", "hvd_gossip.")) for module in modules)


def call_hooks(hooks: Mapping[int, Callable[..., Any]], optimizer: optim.Optimizer) -> None:
    """Call step hooks with the arguments that `optimizer.step()` would pass. A hook may remove itself."""
    for hook in list(hooks.values()):
        with_script_autocast(hook)(optimizer, (optimizer,), {})


def twin_of(optimizer: optim.Optimizer) -> optim.Optimizer:
    """Return another optimizer with the same parameters, options and state, but with groups of its own."""
    twin = copy.copy(optimizer)
    vars(twin).update(vars(optimizer))
    # A scheduler's wrapper would step the original.
    vars(twin).pop("step", None)
    twin.param_groups = [dict(group) for group in optimizer.param_groups]
    return twin


def stack_optimizer(optimizer: optim.Optimizer, stacked: dict[nn.Parameter, nn.Parameter]) -> None:
    """Replace the parameters of an optimizer by stacked ones, and repeat its initial state, such as Adagrad's."""
    for group in optimizer.param_groups:
        group["params"] = [stacked.get(parameter, parameter) for parameter in group["params"]]
    initial = optimizer.state
    optimizer.state = defaultdict(dict)
    for plain, parameter in stacked.items():
        for name, value in initial.get(plain, {}).items():
            if isinstance(value, Tensor) and is_elementwise(name, value, plain.shape):
                optimizer.state[parameter][name] = torch.empty_like(parameter).copy_(value)
            else:
                optimizer.state[parameter][name] = copy.deepcopy(value)
    unfuse(optimizer)


def unfuse(optimizer: optim.Optimizer) -> None:
    """Turn off fused kernels, which would overlook the gaps between the rows of a stacked parameter."""
    for group in optimizer.param_groups:
        if group.get("fused"):
            group["fused"] = None


def renumbered(state: dict[str, Any], numbers: list[list[int]]) -> dict[str, Any]:
    """Return an optimizer's state with other numbers for its parameters, and without the state of frozen ones."""
    if not has_standard_form(state):
        return state
    groups = list(zip(state["param_groups"], numbers, strict=True))
    pairs = (pair for group, own in groups for pair in zip(group["params"], own, strict=True))
    new = dict(pairs)
    entries = {new.get(key, key): value for key, value in state["state"].items()}
    entries.pop(-1, None)
    return {**state, "state": entries, "param_groups": [{**group, "params": own} for group, own in groups]}


def flat_rows(tensor: Tensor) -> Tensor:
    """Return a view `[rows, values]` in the order of memory, which also exists with channels last."""
    order = sorted(range(1, tensor.dim()), key=tensor.stride, reverse=True)
    return tensor.permute(0, *order).view(len(tensor), -1)


def block_rows(stack: Stack) -> int:
    """Return how many replicas one optimizer takes."""
    size = sum(buffer[0].nbytes for buffer in stack.buffers)
    return max(1, BLOCK_BYTES // size) if stack.buffers[0].device.type == "cpu" else stack.n


def copy_options(lead: optim.Optimizer, optimizer: optim.Optimizer) -> None:
    """Copy the options of the first optimizer, which schedulers change, to another."""
    if optimizer is lead:
        return
    for group, other in zip(optimizer.param_groups, lead.param_groups, strict=True):
        # A list holds the parameters, or something for each of them.
        group.update({name: value for name, value in other.items() if type(value) is not list or name == "betas"})


def check_optimizer(optimizer: Any, parameters: list[nn.Parameter]) -> None:
    """Check what the factory has returned.

    Raises:
        ValueError: it is no optimizer or one of other parameters, or the factory has frozen or hooked a parameter.
    """
    if not isinstance(optimizer, optim.Optimizer):
        raise ValueError(
            f"optimizer(parameters) must return a torch.optim.Optimizer, but returned {type(optimizer).__name__}. "
            "Pass a function such as `lambda parameters: torch.optim.SGD(parameters, lr=0.1)`."
        )
    if any(tensor_hooks(p) or not p.requires_grad for p in parameters):
        raise ValueError(
            "in a simulation, the function that creates the optimizer cannot freeze parameters or register hooks on "
            "them. Do that where the model is created."
        )
    held = {id(p) for group in optimizer.param_groups for p in group["params"] if p.requires_grad}
    given = set(map(id, parameters))
    if held != given:
        raise ValueError(
            f"the optimizer must hold all {len(given)} parameters that it was given, but has {len(held & given)} of "
            f"them and {len(held - given)} others. To exclude a parameter from training, freeze it with "
            "requires_grad_(False)."
        )
