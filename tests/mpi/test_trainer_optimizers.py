"""`GossipTrainer` averages with whichever optimizer it ends up with, weighs tokens, and saves on all ranks together."""

import os
from importlib.metadata import version
from pathlib import Path

import pytest
import torch
from code_blocks import needs

from hvd_gossip import torch as hvd
from hvd_gossip.torch.accelerate import runner_of

from .test_gossip_trainer import LATE, _job  # noqa: F401

pytestmark = needs("transformers", "accelerate")
MEAN = {"algorithm": "auto"}


class Slope(torch.nn.Module):
    """Its gradients differ between ranks, and their mean is 1."""

    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(1))

    def forward(self, x):
        return {"loss": self.weight.sum() * (1 + hvd.rank() - (hvd.size() - 1) / 2)}


def sgd(model):
    return torch.optim.SGD(model.parameters(), lr=1.0)


def arguments(**options):
    from transformers import TrainingArguments

    # transformers 4 would load the optimizer to accelerate's device "cpu:0", which PyTorch refuses.
    if version("transformers").startswith("4."):
        os.environ["ACCELERATE_TORCH_DEVICE"] = "cpu"
    usual = {"max_steps": 4, "optim": "sgd", "learning_rate": 1.0, "lr_scheduler_type": "constant", "max_grad_norm": 0}
    usual |= {"per_device_train_batch_size": 1, "use_cpu": True, "save_strategy": "no", "report_to": "none"}
    return TrainingArguments("output", disable_tqdm=True, **usual | options)


def build(kind=None, model=None, args=None, **options):
    """Return a trainer, and a list that gets this rank's weight after each step."""
    from transformers import TrainerCallback

    from hvd_gossip.torch.transformers import GossipTrainer

    class Watch(TrainerCallback):
        def on_step_end(self, *arguments, model, **options):
            weights.append(model.weight.item())

    weights = []
    kind = kind or GossipTrainer
    if issubclass(kind, GossipTrainer):
        options.setdefault("gossip", MEAN)
    model = None if "model_init" in options else model or Slope()
    data = [{"x": torch.zeros(1)}] * 16 * hvd.size()
    return kind(model, args or arguments(), train_dataset=data, callbacks=[Watch()], **options), weights


def creating(create):
    from hvd_gossip.torch.transformers import GossipTrainer

    class Own(GossipTrainer):
        def create_optimizer(self, model=None):
            self.optimizer = self.optimizer or create(self)
            return self.optimizer

    return Own


@pytest.mark.sampled(3)
@pytest.mark.parametrize("way", ["subclass", "prepared", "with scheduler", "passed", "class", "model_init"])
def test_every_way_to_an_optimizer_averages_also_in_a_second_run(way):
    from hvd_gossip.torch.transformers import GossipTrainer

    class WithScheduler(GossipTrainer):
        def create_optimizer_and_scheduler(self, num_training_steps):
            self.optimizer = sgd(self.model)
            self.lr_scheduler = torch.optim.lr_scheduler.LambdaLR(self.optimizer, lambda step: 1)

    model = Slope()
    own = creating(lambda trainer: sgd(trainer.model))
    options = {
        "subclass": {"kind": own},
        "prepared": {"kind": creating(lambda trainer: trainer.accelerator.prepare(sgd(model)))},
        "with scheduler": {"kind": WithScheduler},
        "passed": {"optimizers": (sgd(model), None)},
        "class": {"optimizer_cls_and_kwargs": (torch.optim.SGD, {"lr": 1.0})},
        "model_init": {"kind": own, "model_init": lambda: Slope()},
    }[way]
    trainer, weights = build(model=model, args=arguments(max_steps=2), **options)
    if way == "with scheduler":
        # transformers 5 no longer calls it.
        trainer.create_optimizer_and_scheduler(2)
    trainer.train()
    trainer.train()
    assert weights == pytest.approx([-1, -2, -1, -2] if way == "model_init" else [-1, -2, -3, -4])


def test_the_optimizer_of_a_subclass_is_wrapped_before_it_resumes():
    own = creating(lambda trainer: sgd(trainer.model))
    build(own, args=arguments(save_strategy="steps", save_steps=2))[0].train()
    hvd.barrier()
    trainer, weights = build(own)
    trainer.train("output/checkpoint-2")
    assert weights == pytest.approx([-3, -4])
    assert runner_of(trainer.optimizer).step_count == 4


@pytest.mark.parametrize("gossip", [MEAN, {"graph": "ada"}], ids=str)
def test_a_callback_may_replace_the_optimizer(gossip):
    from transformers import TrainerCallback

    class Replace(TrainerCallback):
        def on_step_begin(self, args, state, control, **options):
            if state.global_step == 2:
                trainer.optimizer = sgd(trainer.model)

    trainer, weights = build(gossip=gossip)
    trainer.add_callback(Replace())
    trainer.train()
    runner = runner_of(trainer.optimizer)
    assert runner.step_count == 2
    assert runner.graph_progress.has_framework
    if gossip is MEAN:
        assert weights == pytest.approx([-1, -2, -3, -4])


@pytest.mark.parametrize("fault", ["other parameters", "other accelerator", "distributed", "LOMO"])
def test_an_optimizer_that_cannot_be_wrapped_is_refused_before_the_first_step(fault):
    from accelerate.optimizer import AcceleratedOptimizer

    create, message = {
        "other parameters": (lambda trainer: sgd(Slope()), "holds parameters of the model"),
        "other accelerator": (lambda trainer: AcceleratedOptimizer(sgd(trainer.model)), "no other Accelerator"),
        "distributed": (lambda trainer: hvd.DistributedOptimizer(sgd(trainer.model)), "already distributed"),
        "LOMO": (lambda trainer: sgd(trainer.model), "cannot average LOMO"),
    }[fault]
    trainer, weights = build(creating(create))
    trainer.accelerator.has_lomo_optimizer = fault == "LOMO"
    with pytest.raises(ValueError, match=message):
        trainer.train()
    assert weights == []


@pytest.mark.sampled(5)
@pytest.mark.parametrize(
    ("kind", "asked", "saved"), [("late", 2, 4), ("late", 5, 6), ("ring", 2, 4), ("hook", 2, 3), ("balanced", 2, 3)]
)
def test_all_ranks_save_in_the_same_step_if_their_timers_differ(here, kind, asked, saved):
    from transformers import Trainer, TrainerCallback

    from hvd_gossip.ddp.transformers import Int4Callback
    from hvd_gossip.torch.transformers import BalancedTrainer

    pytest.importorskip("transformers.trainer_jit_checkpoint", reason="this transformers has no enable_jit_checkpoint")

    class Timer(TrainerCallback):
        def on_step_begin(self, args, state, control, **options):
            if state.global_step == asked + (here.rank != 1):
                manager.is_checkpoint_requested = True

    def create():
        options = {
            "late": {"gossip": LATE},
            "ring": {"gossip": {"graph": "ring"}},
            "hook": {"kind": Trainer},
            "balanced": {"kind": BalancedTrainer},
        }[kind]
        args = arguments(max_steps=6, gradient_accumulation_steps=2, enable_jit_checkpoint=True)
        trainer, _ = build(args=args, **options)
        if kind == "hook":
            trainer.add_callback(Int4Callback(trainer))
        return trainer

    trainer = create()
    (manager,) = [c.jit_manager for c in trainer.callback_handler.callbacks if hasattr(c, "jit_manager")]
    trainer.add_callback(Timer())
    assert trainer.train().global_step == saved
    hvd.barrier()
    assert [path.name for path in Path("output").iterdir()] == [f"checkpoint-{saved}"]
    files = {path.name for path in Path("output", f"checkpoint-{saved}").iterdir()}
    assert files >= {"optimizer.pt", "trainer_state.json", f"rng_state_{here.rank}.pth"}
    assert "checkpoint-is-incomplete.txt" not in files
    if saved < 6:
        resumed = create()
        assert resumed.train(resume_from_checkpoint=True).global_step == 6
        assert resumed.model.weight.item() == pytest.approx(-6, rel=0.2 if kind == "ring" else 0.01)


@pytest.mark.sampled(2)
@pytest.mark.parametrize("averages", [True, False])
@pytest.mark.parametrize("gossip", [MEAN, LATE, {"graph": "ring"}], ids=str)
def test_all_ranks_divide_by_the_same_number_of_tokens(here, gossip, averages):
    from hvd_gossip.torch.transformers import GossipTrainer

    class Counted(Slope):
        def forward(self, labels, num_items_in_batch=None, **options):
            counts.append(float(num_items_in_batch))
            return super().forward(labels)

    counts = []
    data = [{"labels": torch.tensor([0] * (1 + 2 * here.rank) + [-100])}] * 7 * here.size
    args = arguments(gradient_accumulation_steps=2, average_tokens_across_devices=averages)
    GossipTrainer(Counted(), args, train_dataset=data, gossip=gossip).train()
    per_batch = here.size**2 if averages else 1 + 2 * here.rank
    assert counts == pytest.approx([2 * per_batch] * 6 + [per_batch])
    assert args.average_tokens_across_devices == averages


def test_the_estimate_of_tokens_follows_the_data_and_bounds_the_weight_of_a_rank(here):
    from hvd_gossip.torch.token_counts import TokenEstimate

    estimate = TokenEstimate()
    counts = [float(estimate.count_step(torch.tensor(own), 1)) for own in (0, 3, 100 if here.rank else 1)]
    assert counts == pytest.approx([1, 4, 100 if here.rank else 4])
    for _ in range(317):
        count = estimate.count_step(torch.tensor(50), 1)
    assert float(count) == pytest.approx(100, rel=0.01)
