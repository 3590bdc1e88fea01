"""Trainers for transformers that gossip, or that give slow ranks smaller batches."""

from __future__ import annotations

import math
import sys
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, nullcontext
from functools import partial
from itertools import islice
from typing import Any

import torch
from torch.utils.data import RandomSampler

try:
    import transformers
    from accelerate.optimizer import AcceleratedOptimizer
    from packaging.version import Version
    from transformers import Trainer, TrainerCallback
except ImportError as error:
    raise ImportError("These trainers need transformers: pip install accelerate transformers") from error

import hvd_gossip.torch as hvd
from hvd_gossip.balance.loader import LOADER_OPTIONS, BalancedLoader
from hvd_gossip.comm.runtime.collective_checks import collective_error
from hvd_gossip.torch.accelerate import needs_last_pass, runner_of
from hvd_gossip.torch.engine.runner import OptimizerRunner
from hvd_gossip.torch.engine.trained_parameters import parameters_of
from hvd_gossip.torch.framework_runs import RunPlan, begin_epoch, begin_run, distribute
from hvd_gossip.torch.token_counts import TokenEstimate
from hvd_gossip.utils.jit_checkpoint import save_in_same_step
from hvd_gossip.utils.replaced_attributes import replacing
from hvd_gossip.utils.timer import Blocked

__all__ = ["BalancedTrainer", "GossipTrainer"]

IGNORED_LABEL = -100
OLDEST_BALANCED = "4.57.1"
"""`BalancedTrainer` depends on how the Trainer scales losses and counts steps, which changed in earlier versions."""


class MergeAtEnd(TrainerCallback):
    def on_train_end(self, *arguments: Any, model: Any, **options: Any) -> None:
        hvd.merge(model)


class FollowRun(TrainerCallback):
    """Tells the optimizer the length of the run and the epoch. `state.epoch` lags if the data has no length."""

    def __init__(self) -> None:
        self._runner: OptimizerRunner | None = None
        self._epoch = 0
        self._next_epoch = 0

    def on_train_begin(self, args: Any, state: Any, control: Any, *, optimizer: Any, **options: Any) -> None:
        self._runner = None
        self._epoch = int(state.epoch or 0)
        self._next_epoch = self._epoch
        if runner := runner_of(optimizer):
            self.follow(runner, args, state)

    def follow(self, runner: OptimizerRunner, args: Any, state: Any) -> None:
        """Begin the run for an optimizer, unless it is the one of the last step."""
        if runner is self._runner:
            return
        self._runner = runner
        epochs = None if state.num_train_epochs == sys.maxsize else state.num_train_epochs
        has_step_limit = args.max_steps > 0 or args.num_train_epochs != epochs
        begin_run(runner, RunPlan(epochs, state.max_steps, has_step_limit, self._epoch, state.global_step))

    def on_epoch_begin(self, *arguments: Any, **options: Any) -> None:
        self._epoch = self._next_epoch
        self._next_epoch += 1
        if self._runner:
            begin_epoch(self._runner, self._epoch)


class LogAtEnd(TrainerCallback):
    """The Trainer averages losses over the ranks only when it logs them, and one rank's weighted loss says little."""

    def on_step_end(self, args: Any, state: Any, control: Any, **options: Any) -> None:
        control.should_log |= control.should_training_stop


class RestoreAfterClipping(TrainerCallback):
    def __init__(self, changes: ExitStack) -> None:
        self._changes = changes

    def on_pre_optimizer_step(self, *arguments: Any, **options: Any) -> None:
        self._changes.close()


class GossipTrainer(Trainer):
    """A `transformers.Trainer` that gossips. Call `hvd.init_process_group()` before you create its arguments.

    Evaluations and checkpoints use the averaged model, and all ranks hold that model after `train`. The trainer wraps
    whichever optimizer it trains with, sets its epoch, and fits `gossip={"graph": "ada"}` to the length of the run.

    Args:
        arguments: Passed to `Trainer`.
        gossip: Keyword arguments for `hvd.DistributedOptimizer`, which choose the method as they do there. Without any,
            the method is "gossip".
        options: Passed to `Trainer`.

    Raises:
        ValueError: If the Trainer does not know all ranks, uses FSDP or DeepSpeed, or is given a distributed optimizer.
            `train` raises it before the first step if the optimizer cannot be wrapped.
    """

    def __init__(self, *arguments: Any, gossip: Mapping[str, Any] | None = None, **options: Any) -> None:
        super().__init__(*arguments, **options)
        if self.args.world_size != hvd.size():
            raise collective_error(
                f"The Trainer knows {self.args.world_size} of the {hvd.size()} ranks. Call hvd.init_process_group() "
                "before you create TrainingArguments, and pass use_cpu=True if there is no GPU."
            )
        if self.is_fsdp_enabled or self.is_deepspeed_enabled:
            raise collective_error("GossipTrainer cannot be combined with the Trainer's `fsdp` or `deepspeed`.")
        if isinstance(self.optimizer, hvd.GossipOptimizer):
            raise collective_error("GossipTrainer wraps the optimizer itself. Pass a plain one, and gossip={...}.")
        self._gossip: dict[str, Any] = {"backward_passes_per_step": self.args.gradient_accumulation_steps}
        self._gossip.update(gossip or {"algorithm": "gossip"})
        self._run = FollowRun()
        self._tokens = TokenEstimate()
        # Other callbacks may save the final model, or set the graph or the epoch themselves.
        self.callback_handler.callbacks[:0] = [MergeAtEnd(), self._run]
        save_in_same_step(self, start_vote)

    def create_accelerator_and_postprocess(self) -> None:
        super().create_accelerator_and_postprocess()
        # Subclasses create optimizers in many ways, but all pass through here before a checkpoint is loaded.
        self.accelerator.prepare_optimizer = partial(self._prepare_optimizer, self.accelerator.prepare_optimizer)

    def _prepare_optimizer(self, prepare: Callable[..., Any], optimizer: Any, *arguments: Any, **options: Any) -> Any:
        # accelerate keeps the `step` that it finds, so it has to find ours.
        if not isinstance(optimizer, AcceleratedOptimizer) and trains(optimizer, self.model):
            distribute(optimizer, self.model, self._gossip)
        return prepare(optimizer, *arguments, **options)

    def _runner(self) -> OptimizerRunner:
        """Return the runner of the optimizer, which a callback may have replaced since the last step."""
        if self.accelerator.has_lomo_optimizer:
            raise collective_error("GossipTrainer cannot average LOMO, which has no `step`. Choose another optimizer.")
        optimizer = self.optimizer
        if runner := runner_of(optimizer):
            return runner
        if isinstance(optimizer, AcceleratedOptimizer) or not trains(optimizer, self.model):
            raise collective_error(
                "GossipTrainer cannot average this optimizer. It needs a torch.optim.Optimizer that holds "
                "parameters of the model, and that no other Accelerator has prepared."
            )
        return distribute(optimizer, self.model, self._gossip).gossip

    def get_batch_samples(self, epoch_iterator: Iterator[Any], num_batches: int, device: torch.device) -> Any:
        method = self._runner().method
        waits_for_all = method.algorithm.centralized and not method.may_delay
        if waits_for_all or hvd.size() == 1 or not self.args.average_tokens_across_devices:
            return super().get_batch_samples(epoch_iterator, num_batches, device)
        # Counting the tokens of all ranks would make every step wait for the slowest one.
        with replacing(self.args, "average_tokens_across_devices", False):
            batches, tokens = super().get_batch_samples(epoch_iterator, num_batches, device)
        if tokens is None:
            return batches, None
        return batches, self._tokens.count_step(torch.as_tensor(tokens, device=device), len(batches))

    def training_step(self, model: Any, *arguments: Any, **options: Any) -> Any:
        self._run.follow(self._runner(), self.args, self.state)
        with self.accelerator.no_sync(model):
            return super().training_step(model, *arguments, **options)

    def evaluation_loop(self, *arguments: Any, **options: Any) -> Any:
        with self._averaged():
            return super().evaluation_loop(*arguments, **options)

    def _save_checkpoint(self, *arguments: Any, **options: Any) -> None:
        # No public method covers both the model and the optimizer, whose state has to be that of the mean too.
        with self._averaged():
            super()._save_checkpoint(*arguments, **options)

    def _averaged(self) -> AbstractContextManager[Any]:
        return hvd.averaged(self.model) if self.is_in_train else nullcontext()


class BalancedTrainer(Trainer):
    """A `transformers.Trainer` that trains with a `BalancedLoader`, and weights the loss itself.

    Args:
        arguments: Passed to `Trainer`.
        balance: Keyword arguments for `BalancedLoader`, such as `max_batch_size`.
        options: Passed to `Trainer`.

    Attributes:
        loader: The `BalancedLoader`, once training has begun.

    Raises:
        ImportError: If transformers is older than 4.57.1.
    """

    def __init__(self, *arguments: Any, balance: Mapping[str, Any] | None = None, **options: Any) -> None:
        if Version(transformers.__version__) < Version(OLDEST_BALANCED):
            raise ImportError(
                f"BalancedTrainer needs transformers {OLDEST_BALANCED} or newer, but found {transformers.__version__}."
            )
        super().__init__(*arguments, **options)
        self._balance = dict(balance or {})
        self._weights: deque[float] = deque()
        self._step_weight = 1.0
        self._until_clipped = ExitStack()
        self.add_callback(LogAtEnd())
        self.callback_handler.callbacks.insert(0, RestoreAfterClipping(self._until_clipped))
        if not isinstance(self, GossipTrainer):
            save_in_same_step(self)

    def train(self, *arguments: Any, **options: Any) -> Any:
        with self._until_clipped, ExitStack() as changes:
            # The Trainer gathers the number of input tokens before or after each pass, which waits for all ranks.
            changes.enter_context(replacing(self.accelerator, "gather", partial(call_blocked, self.accelerator.gather)))
            if not hasattr(Trainer, "get_resumed_dataloader"):
                # Older versions call accelerate's function directly, which would build a plain DataLoader.
                module = sys.modules[Trainer.__module__]
                changes.enter_context(replacing(module, "skip_first_batches", self.get_resumed_dataloader))
            return super().train(*arguments, **options)

    def get_train_dataloader(self) -> Any:
        # The Trainer's own loader has the dataset and the collator without unused columns.
        plain = super().get_train_dataloader()
        options = {name: getattr(plain, name) for name in LOADER_OPTIONS}
        sampler = self._get_train_sampler(plain.dataset)
        options |= {"shuffle": True} if type(sampler) is RandomSampler else {"sampler": sampler}
        options["seed"] = self.args.seed if self.args.data_seed is None else self.args.data_seed
        options["drop_last"] = self.args.dataloader_drop_last
        options["manual_weighting"] = True
        self.loader = BalancedLoader(plain.dataset, self._train_batch_size, **options | self._balance)
        return self.loader

    def get_resumed_dataloader(self, dataloader: Any, num_batches: int) -> Any:
        samples = num_batches * dataloader.batch_size * len(dataloader.shares)
        # The Trainer counts this way too. `state.epoch` differs if the number of ranks has changed.
        epoch = self.state.global_step // math.ceil(len(dataloader) / self.args.gradient_accumulation_steps)
        dataloader.load_state_dict(dataloader.state_dict() | {"epoch": epoch, "samples": samples})
        return dataloader

    def get_batch_samples(self, epoch_iterator: Iterator[Any], num_batches: int, device: torch.device) -> Any:
        batches = []
        weights = []
        for batch in islice(epoch_iterator, num_batches):
            batches.append(batch)
            weights.append(self.loader.weight)
        counted = [
            without_labels(batch) if self._counts_all_tokens and not weight else batch
            for batch, weight in zip(batches, weights, strict=True)
        ]
        # Counting the tokens of all ranks waits for them.
        with Blocked():
            _, tokens = super().get_batch_samples(iter(counted), num_batches, device)
        self._step_weight = max(weights, default=1.0)
        self._weights = deque(weights)
        return batches, tokens

    @property
    def _counts_all_tokens(self) -> bool:
        return self.args.average_tokens_across_devices and self.args.world_size > 1

    def training_step(self, model: Any, inputs: Any, num_items_in_batch: Any = None) -> Any:
        weight = self._weights.popleft()
        if self._counts_all_tokens and num_items_in_batch is not None and weight:
            # A loss that is divided by this count needs no weight, so it cancels. Many models ignore the count.
            num_items_in_batch = num_items_in_batch * weight
        compute_loss = self.compute_loss
        # Subclasses override compute_loss without calling ours, and evaluation calls it too.
        with replacing(self, "compute_loss", lambda *given, **named: compute_loss(*given, **named) * weight):
            loss = super().training_step(model, inputs, num_items_in_batch)
        if not self._weights:
            self._scale_clipping()
        return loss

    def _scale_clipping(self) -> None:
        """Change `max_grad_norm` for this step. Not all versions of the Trainer clip in a method of their own."""
        runner = runner_of(self.optimizer)
        if runner and not needs_last_pass(runner) and self.args.max_grad_norm:
            # Each rank clips its own gradient, whose noise grows with the square root of the weight.
            max_norm = self.args.max_grad_norm * self._step_weight**0.5
            self._until_clipped.enter_context(replacing(self.args, "max_grad_norm", max_norm))


def trains(optimizer: Any, model: torch.nn.Module) -> bool:
    """Return whether this is an optimizer of PyTorch that holds parameters of a model."""
    if not isinstance(optimizer, torch.optim.Optimizer):
        return False
    return not set(map(id, model.parameters())).isdisjoint(map(id, parameters_of(optimizer)))


def start_vote(request: bool) -> Callable[[], bool]:
    """Start a vote in the background. Return a function that waits for it, and says whether any rank had a request."""
    handle = hvd.allreduce_async(torch.tensor([int(request)], device="cpu"), name="jit_checkpoint", op=hvd.Max)
    return lambda: bool(hvd.synchronize(handle))


def call_blocked(function: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
    with Blocked():
        return function(*arguments, **options)


def without_labels(batch: Mapping[str, Any]) -> dict[str, Any]:
    """Return a batch in which the Trainer counts no tokens."""
    names = [name for name in ("labels", "shift_labels") if torch.is_tensor(batch.get(name))]
    return {**batch, **{name: torch.full_like(batch[name], IGNORED_LABEL, dtype=torch.int64) for name in names}}
