"""The local update of all replicas by torch's own optimizers.

Where an optimizer changes each number by itself alone (`ELEMENTWISE`), one optimizer takes many replicas at once: its
parameters are `[rows, *shape]`. Any other, such as one with norms of whole tensors, is made once for each replica and
sees the parameters in their own shapes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Any

from torch import Tensor, nn, optim

from hvd_gossip.algorithms.base import LearningRates
from hvd_gossip.algorithms.feedback.loop import Block, Feedback
from hvd_gossip.algorithms.kept_weights import KeptWeights
from hvd_gossip.algorithms.optimizer_state import StateTensors, state_tensors
from hvd_gossip.sim.gradients import Gradients
from hvd_gossip.sim.stack import Stack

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
        factory: called with a list of parameters, one for each of the model's that is trained.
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
        # The class is found with one replica's parameters, since optimizers such as Muon refuse stacked ones.
        first = self._parameters(slice(0, 1), squeeze=True)
        optimizer = factory(first)
        check_optimizer(optimizer, first)
        self.stacked = type(optimizer) in ELEMENTWISE and not separate
        # Small blocks keep the temporaries of an update in the cache.
        length = (stack.n if shared else block_rows(stack)) if self.stacked else 1
        self.rows = [slice(start, min(start + length, stack.n)) for start in range(0, stack.n, length)]
        self.parameters = [self._parameters(rows, squeeze=not self.stacked) for rows in self.rows]
        self._gradients = [[v[rows] if self.stacked else v[rows][0] for v in gradients.views] for rows in self.rows]
        self.all = [factory(parameters) for parameters in self.parameters]
        self.lead = self.all[0]
        self.fills_gradients = False
        self._kept_weights = list(map(KeptWeights, self.all))
        self._index = {id(p): index for index, p in enumerate(self.parameters[0])}

    def _parameters(self, rows: slice, squeeze: bool) -> list[nn.Parameter]:
        originals = dict(self.stack.model.named_parameters())
        parameters = []
        for name, view in self.stack.parameters.items():
            parameter = nn.Parameter(view[rows][0] if squeeze else view[rows])
            # Optimizers may read marks that were set on the model's parameters, as they could on a rank.
            marks = {key: value for key, value in vars(originals[name]).items() if isinstance(value, bool)}
            vars(parameter).update(marks)
            parameters.append(parameter)
        return parameters

    def keep(self, rows: Sequence[int], gradients: Gradients) -> None:
        """Go on with some of the replicas, which `stack` holds already; each must have an optimizer of its own."""
        assert not self.stacked
        self._present, self.rows = gradients.present, [slice(i, i + 1) for i in range(len(rows))]
        self.all, self.parameters = [self.all[i] for i in rows], [self.parameters[i] for i in rows]
        self._kept_weights = [self._kept_weights[i] for i in rows]
        self._gradients = [[view[i] for view in gradients.views] for i in range(len(rows))]
        for i, parameters in enumerate(self.parameters):
            for parameter, view in zip(parameters, self.stack.parameters.values(), strict=True):
                parameter.data = view[i]

    def update(self, feedback: Feedback | None = None) -> None:
        """Take every replica's own step; one without a gradient takes none."""
        if feedback and feedback.shares_second_moments(self.lead):
            feedback.share_second_moments(list(self.blocks()))
        for index in range(len(self.all)):
            self.update_block(index, feedback)

    def blocks(self) -> Iterator[Block]:
        """Yield each optimizer with the gradients and the learning rates of this step."""
        for index, (optimizer, rows) in enumerate(zip(self.all, self.rows, strict=True)):
            copy_options(self.lead, optimizer)
            self._assign_gradients(index)
            yield Block(optimizer, rows.stop - rows.start)

    def update_block(self, index: int, feedback: Feedback | None = None) -> None:
        """Take the steps of one optimizer: of one replica where each has its own."""
        copy_options(self.lead, self.all[index])
        self._assign_gradients(index)
        optimizer, rows = self.all[index], self.rows[index]
        if feedback:
            feedback.before_update(optimizer, index, rows.stop - rows.start)
        if self._kept_weights[index].is_needed:
            self._kept_weights[index].update(optimizer, optimizer.step)
        else:
            optimizer.step()
        if feedback:
            feedback.after_update(optimizer, index)

    def follow_averages(self) -> None:
        """Let the weights that the optimizers keep follow the averages since their last updates."""
        if self._kept_weights[0].is_custom:
            for optimizer, kept in zip(self.all, self._kept_weights, strict=True):
                kept.follow()
                kept.begin(optimizer)

    def _assign_gradients(self, index: int) -> None:
        present = self._present.any(dim=0, keepdim=True) if self.fills_gradients else self._present[self.rows[index]]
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
        rates = {self._index[id(p)]: float(g["lr"]) for g in self.lead.param_groups for p in g["params"]}
        return self.stack.layout.spread([rates[index] for index in range(len(rates))])

    def state_tensors(self) -> StateTensors:
        """Return the state of the one optimizer of all replicas, `[n, …]` each."""
        assert len(self.all) == 1
        state = state_tensors(self.lead, self.parameters[0])
        return state._replace(buffers=list(map(flat_rows, state.buffers)))

    def state_dict(self) -> list[dict[str, Any]]:
        """Return the state of every optimizer."""
        # The first optimizer, where schedulers set learning rates, may be that of a replica that has gone.
        for optimizer in self.all:
            copy_options(self.lead, optimizer)
        self.follow_averages()
        states = [optimizer.state_dict() for optimizer in self.all]
        for state, kept in zip(states, self._kept_weights, strict=True):
            if kept.is_custom:
                state["kept_weights"] = kept.state_dict()
        return states

    def load_state_dict(self, saved: list[dict[str, Any]]) -> None:
        """Continue where `state_dict` was taken."""
        if len(saved) != len(self.all):
            raise ValueError(f"expected the state of {len(self.all)} optimizers, but got the state of {len(saved)}.")
        for optimizer, kept, state in zip(self.all, self._kept_weights, saved, strict=True):
            optimizer.load_state_dict(state)
            if "kept_weights" in state:
                kept.load_state_dict(state["kept_weights"])
            kept.begin(optimizer)
        copy_options(self.all[0], self.lead)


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
        group.update({name: value for name, value in other.items() if name != "params"})


def check_optimizer(optimizer: Any, parameters: list[nn.Parameter]) -> None:
    """Check what the factory has returned.

    Raises:
        ValueError: it is no optimizer, or one of other parameters.
    """
    if not isinstance(optimizer, optim.Optimizer):
        raise ValueError(
            f"optimizer(parameters) must return a torch.optim.Optimizer, but returned {type(optimizer).__name__}. "
            "Pass a function such as `lambda parameters: torch.optim.SGD(parameters, lr=0.1)`."
        )
    given = {id(p) for group in optimizer.param_groups for p in group["params"]}
    if given != {id(p) for p in parameters}:
        raise ValueError(
            f"the optimizer must hold all {len(parameters)} parameters that it was given, but has {len(given)}. To "
            "exclude a parameter from training, freeze it with requires_grad_(False)."
        )
