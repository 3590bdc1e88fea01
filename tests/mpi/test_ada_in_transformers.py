"""`GossipTrainer` sets the epoch, and fits `ada` without options to the run."""

from __future__ import annotations

import pytest
import torch
from code_blocks import needs

from hvd_gossip import torch as hvd

from .test_gossip_trainer import _job  # noqa: F401
from .test_graph_progress import ON_FOUR_RANKS, Listener, check_warning, dense, dense_then_ring, graph_warnings

pytestmark = [ON_FOUR_RANKS, *needs("transformers", "accelerate")]
BATCHES = 4
SAMPLE = {"input_ids": torch.zeros(1)}


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return iter([SAMPLE] * BATCHES * hvd.size())


def train(graph="ada", data=None, checkpoint=None, **options):
    """Return the neighbors in each step, the warnings and the optimizer's runner."""
    from transformers import TrainerCallback, TrainingArguments

    from hvd_gossip.torch.accelerate import runner_of
    from hvd_gossip.torch.transformers import GossipTrainer

    class Listen(TrainerCallback):
        def on_step_begin(self, *arguments, **options):
            model.clear()

        def on_step_end(self, *arguments, **options):
            model.listen()

    usual = {"optim": "sgd", "lr_scheduler_type": "constant", "per_device_train_batch_size": 1, "use_cpu": True}
    usual |= {"save_strategy": "no", "report_to": "none", "disable_tqdm": True}
    model = Listener()
    arguments = TrainingArguments("output", **usual | options)
    data = data or [SAMPLE] * BATCHES * hvd.size()
    trainer = GossipTrainer(model, arguments, train_dataset=data, callbacks=[Listen()], gossip={"graph": graph})
    with graph_warnings() as messages:
        trainer.train(checkpoint)
    return model.heard, messages, runner_of(trainer.optimizer)


def check_fitted(runner, length):
    if hvd.size() > 1:
        assert runner.mixer.schedule.name == f"ada:k0={max(2, hvd.size() - 1)},{length}"


@pytest.mark.sampled(5)
@pytest.mark.parametrize(
    ("options", "length", "steps"),
    [
        ({"num_train_epochs": 2}, "over=2", (4, 4)),
        ({"num_train_epochs": 1.5}, "by=round,over=6", (5, 1)),
        ({"num_train_epochs": 1, "gradient_accumulation_steps": 3}, "by=round,over=2", (1, 1)),
        ({"max_steps": 6, "gradient_accumulation_steps": 2}, "by=round,over=6", (5, 1)),
        ({"max_steps": 6, "data": Stream()}, "by=round,over=6", (5, 1)),
    ],
)
def test_ada_goes_from_the_complete_graph_to_the_ring(options, length, steps):
    heard, messages, runner = train(**options)
    check_fitted(runner, length)
    check_warning(messages, None)
    assert heard == dense_then_ring(*steps)


@pytest.mark.parametrize("data", [None, Stream()])
def test_explicit_options_are_kept_and_get_the_epoch(data):
    heard, messages, _ = train(dense(), data, max_steps=10)
    assert heard == dense_then_ring(4, 6)
    check_warning(messages, None)


def test_feedback_without_measurements_is_refused():
    with pytest.raises(ValueError, match=r"call schedule\.decide"):
        train("ada_feedback:target=1", num_train_epochs=2)


@pytest.mark.sampled(3, shift=1)
@pytest.mark.parametrize(("step", "steps"), [(2, (2, 8)), (4, (0, 8)), (6, (0, 6))])
def test_a_resumed_run_keeps_its_length(here, step, steps):
    train(num_train_epochs=2, save_strategy="steps", save_steps=2)
    hvd.barrier()
    heard, messages, runner = train(checkpoint=f"output/checkpoint-{step}", num_train_epochs=3)
    check_fitted(runner, "over=2")
    check_warning(messages, None)
    assert heard == dense_then_ring(*steps)
