"""The recipes for a BalancedLoader in transformers, accelerate and Lightning train the model of one process."""

import copy
import warnings
from itertools import chain, islice

import pytest
import torch
from code_blocks import examples, needs
from torch.nn.functional import cross_entropy
from torch.utils.data import TensorDataset, default_collate

from hvd_gossip import torch as hvd
from hvd_gossip.balance import mistakes, monitor
from hvd_gossip.balance.order import shuffled

from .test_balance import clock  # noqa: F401
from .test_gossip_trainer import _job  # noqa: F401
from .test_transformers import tiny_gpt2

pytestmark = needs("transformers", "accelerate", "lightning")
# The last global batch has a single sample, so rank 1 pads.
ROWS = torch.randint(32, (41, 8), generator=torch.Generator().manual_seed(0))
# The Trainer would count GPT-2's first label, which has no loss.
LABELED = (torch.arange(8) > 0) & (torch.arange(8) < 2 + torch.arange(41)[:, None] % 7)
TEXTS = [{"input_ids": row, "labels": row.where(mask, -100)} for row, mask in zip(ROWS, LABELED, strict=True)]
POINTS = TensorDataset(ROWS[:40] / 32, ROWS[:40, 0] % 3)


def global_batches(dataset, epoch):
    order = torch.from_numpy(shuffled(len(dataset), epoch))
    return [default_collate([dataset[index] for index in rows]) for rows in order.split(8)]


def sample_loss(model, inputs):
    return cross_entropy(model(inputs["input_ids"]).logits[:, 0], inputs["labels"][:, 1])


def arguments(**options):
    from transformers import TrainingArguments

    usual = {"num_train_epochs": 2, "per_device_train_batch_size": 4, "optim": "sgd", "learning_rate": 0.1, "seed": 0}
    usual |= {"lr_scheduler_type": "constant", "use_cpu": True, "report_to": "none", "disable_tqdm": True}
    return TrainingArguments("output", **usual | options)


def train_alone(passes, counts_tokens):
    model = tiny_gpt2()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for epoch in range(2):
        remaining = iter(global_batches(TEXTS, epoch))
        while batches := list(islice(remaining, passes)):
            optimizer.zero_grad()
            if counts_tokens:
                model(**{name: torch.cat([batch[name] for batch in batches]) for name in TEXTS[0]}).loss.backward()
            else:
                torch.stack([sample_loss(model, batch) for batch in batches]).mean().backward()
            torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
    return model.state_dict()


@pytest.mark.sampled(4)
@pytest.mark.parametrize("passes", [1, 4])
@pytest.mark.parametrize("counts_tokens", [True, False])
def test_the_trainer_also_when_resumed(passes, counts_tokens):
    from hvd_gossip.torch.transformers import BalancedTrainer

    class WithOwnLoss(BalancedTrainer):
        loss_is_scaled_for_ga = False

        def train(self, checkpoint):
            # This is what transformers 4 reads.
            self.model_accepts_loss_kwargs = False
            return super().train(checkpoint)

        def compute_loss(self, model, inputs, **_):
            return sample_loss(model, inputs)

    kind = BalancedTrainer if counts_tokens else WithOwnLoss
    for step in (None, 1, 2, 3) if passes == 4 else (None, 2, 5, 6, 7):
        options = arguments(gradient_accumulation_steps=passes, save_steps=99 if step else 1)
        trainer = kind(tiny_gpt2(), options, train_dataset=TEXTS, balance={"shares": [6, 2]})
        trainer.train(step and f"output/checkpoint-{step}")
        torch.testing.assert_close(trainer.model.state_dict(), train_alone(passes, counts_tokens))
        hvd.barrier()


def test_a_model_that_ignores_the_count_of_tokens_trains_as_with_equal_shares():
    from transformers import Trainer

    from hvd_gossip.torch.transformers import BalancedTrainer

    results = []
    for kind, options in ((Trainer, {}), (BalancedTrainer, {"balance": {"shares": [6, 2]}})):
        trainer = kind(tiny_gpt2(), arguments(logging_steps=99 if options else 1), train_dataset=TEXTS[:40], **options)
        trainer.compute_loss = lambda model, inputs, **_: sample_loss(model, inputs)
        results.append((torch.tensor(trainer.train().training_loss), trainer.model.state_dict()))
    torch.testing.assert_close(*results)


# Only on a graph and with Adam does each rank clip its own gradient.
@pytest.mark.sampled(3)
@pytest.mark.parametrize(
    ("optim", "graph", "power"), [("adamw_torch", "ring", 0.5), ("adamw_torch", "auto", 0), ("sgd", "auto", 0)]
)
def test_the_trainer_adapts_its_shares_and_its_clipping_while_it_gossips(clock, optim, graph, power):  # noqa: F811
    from hvd_gossip.torch.transformers import BalancedTrainer, GossipTrainer

    class Unequal(BalancedTrainer, GossipTrainer):
        def compute_loss(self, model, inputs, **options):
            clock.seconds += len(inputs["labels"]) * (1, 3)[hvd.rank()]
            return super().compute_loss(model, inputs, **options)

    options = arguments(
        gradient_accumulation_steps=4, max_steps=14, save_strategy="no", max_grad_norm=0.01, optim=optim
    )
    trainer = Unequal(tiny_gpt2(), options, train_dataset=TEXTS * 20, gossip={"algorithm": "gossip", "graph": graph})
    limits = []
    trainer.accelerator.clip_grad_norm_ = lambda parameters, limit: limits.append(limit) or torch.ones(())
    trainer.train()
    assert trainer.loader.shares == [6, 2]
    assert [limits[0], limits[-1]] == pytest.approx([0.01, 0.01 * (1.5, 0.5)[hvd.rank()] ** power])
    assert options.max_grad_norm == 0.01


def test_an_old_version_of_transformers_is_refused(monkeypatch):
    from hvd_gossip.torch import transformers as trainers

    monkeypatch.setattr(trainers.transformers, "__version__", "4.56.2")
    with pytest.raises(ImportError, match=r"needs transformers 4.57.1 or newer, but found 4.56.2"):
        trainers.BalancedTrainer(tiny_gpt2(), arguments())


def warnings_of(action):
    with warnings.catch_warnings(record=True) as found:
        warnings.simplefilter("always")
        action()
    return hvd.broadcast_object([str(warning.message) for warning in found])


@pytest.mark.parametrize("shares", [None, [6, 2]])
@pytest.mark.filterwarnings("ignore:This Trainer lets the model")
def test_a_weight_that_may_count_twice_needs_equal_shares(clock, shares):  # noqa: F811
    from transformers import Trainer

    loader = hvd.BalancedLoader(TEXTS * 4, 4, shares=shares)

    class Twice(Trainer):
        def get_train_dataloader(self):
            return loader

        def compute_loss(self, model, inputs, **options):
            monitor.training.steps += 1
            clock.seconds += len(inputs["labels"]) * (1, 3)[hvd.rank()]
            return super().compute_loss(model, inputs, **options) * loader.weight_of(len(inputs["labels"]))

    trainer = Twice(tiny_gpt2(), arguments(max_steps=20), train_dataset=TEXTS)
    if shares:
        with pytest.raises(ValueError, match="a weight may count twice"):
            trainer.train()
    else:
        assert mistakes.TRAINER in warnings_of(trainer.train)
        assert loader.shares == [4, 4]


@pytest.mark.parametrize("follows_recipe", [True, False])
def test_accelerate(follows_recipe):
    variables = {"torch": torch, "criterion": cross_entropy}
    exec(examples("stragglers.rst")[2].replace("optimizer=False", f"optimizer={not follows_recipe}"), variables)
    model = hvd.broadcast_object(torch.nn.Linear(8, 3))
    single = copy.deepcopy(model)
    loader = hvd.BalancedLoader(POINTS, 4, True, shares=[6, 2])
    found = warnings_of(lambda: variables["train"](model, torch.optim.SGD(model.parameters(), 0.5), loader, 2, 2))
    assert (mistakes.SCHEDULER not in found) == follows_recipe
    batches = chain(global_batches(POINTS, 0), global_batches(POINTS, 1))
    for step in range(5):
        single.zero_grad()
        sum(cross_entropy(single(inputs), labels) / 2 for inputs, labels in islice(batches, 2)).backward()
        torch.optim.SGD(single.parameters(), 0.5 * (1 - step / 5)).step()
    assert torch.allclose(model.weight, single.weight, atol=1e-6) == follows_recipe


def test_accelerate_resumes_from_every_step(monkeypatch):
    """An epoch has five batches, so the second epoch begins within a step, and the third one after a step."""
    from accelerate import Accelerator

    def run(step):
        loader = hvd.BalancedLoader(POINTS, 4, True, shares=[6, 2])
        torch.manual_seed(0)
        model = torch.nn.Linear(8, 3)
        variables = {"torch": torch, "criterion": cross_entropy}
        exec(examples("stragglers.rst")[2], variables)
        optimizer = torch.optim.SGD(model.parameters(), 0.5, momentum=0.9)
        variables["train"](model, optimizer, loader, 3, 2, step and f"step_{step}")
        return model.state_dict()

    saved = []
    save_state = Accelerator.save_state

    def keep_state(accelerator, folder):
        saved.append(save_state(accelerator, f"step_{len(saved) + 1}"))

    monkeypatch.setattr(Accelerator, "save_state", keep_state)
    whole = run(None)
    assert len(saved) == 7
    hvd.barrier()
    for step in range(1, 8):
        torch.testing.assert_close(run(step), whole, msg=f"resumed from step {step}")


@pytest.mark.sampled(2)
@pytest.mark.parametrize("limit", [3, 5])
def test_lightning_reshuffles_and_resumes(limit, monkeypatch):
    import lightning.pytorch as pl

    from hvd_gossip.torch.lightning import GossipStrategy

    class Classifier(pl.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = torch.nn.Linear(8, 3)

        def training_step(self, batch, index):
            seen.append(hvd.allgather(batch[0]))
            return cross_entropy(self.layer(batch[0]), batch[1]) * self.trainer.train_dataloader.weight_of(
                len(batch[1])
            )

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.1)

    expected = [inputs for epoch in range(3) for inputs, _ in global_batches(POINTS, epoch)[:limit]]
    steps = [(step, f"step={step}") for step in range(1, limit + 2)]
    for done, path in ((0, None), *steps, (limit, "epoch=0")):
        seen = []
        saving = [
            pl.callbacks.ModelCheckpoint(".", "{step}", save_top_k=-1, every_n_train_steps=1),
            pl.callbacks.ModelCheckpoint(".", "{epoch}", save_top_k=-1),
        ]
        options = {"max_epochs": 3, "limit_train_batches": limit, "logger": False, "enable_progress_bar": False}
        trainer = pl.Trainer(strategy=GossipStrategy(), callbacks=saving, **options)
        trainer.fit(Classifier(), hvd.BalancedLoader(POINTS, 4, True, shares=[6, 2]), ckpt_path=path and f"{path}.ckpt")
        torch.testing.assert_close(seen, expected[done:], msg=f"resumed from {path}")
    monkeypatch.setattr("lightning.__version__", "2.4.0")
    with pytest.raises(ValueError, match=r"limit_train_batches needs Lightning 2.5 or newer, but found 2.4.0"):
        trainer = pl.Trainer(strategy=GossipStrategy(), **options)
        trainer.fit(Classifier(), hvd.BalancedLoader(POINTS, 4, True), ckpt_path="step=1.ckpt")


@pytest.mark.timeout(100)
def test_lightning_takes_uneven_batches_beside_a_process_group():
    import lightning.pytorch as pl
    from lightning.pytorch.demos.boring_classes import BoringModel

    from hvd_gossip.torch.lightning import GossipStrategy

    options = {"logger": False, "enable_checkpointing": False, "limit_val_batches": 0, "use_distributed_sampler": False}
    trainer = pl.Trainer(strategy=GossipStrategy(), max_epochs=1, **options)
    trainer.fit(BoringModel(), torch.utils.data.DataLoader(torch.ones(2 + 2 * hvd.rank(), 32)))
    assert trainer.optimizers[0].gossip.step_count == 4
