"""`GossipStrategy` averages with whichever optimizers Lightning ends up with."""

import pytest
import torch
from code_blocks import needs

from hvd_gossip import torch as hvd

pytestmark = [*needs("lightning"), pytest.mark.usefixtures("initialized")]


def sgd(*parameters):
    return torch.optim.SGD(parameters, lr=1.0)


def slopes(is_manual=False):
    """Return a module with two weights, whose gradients differ between ranks and have a mean of 1."""
    import lightning.pytorch as pl

    class Slopes(pl.LightningModule):
        def __init__(self):
            super().__init__()
            self.first = torch.nn.Parameter(torch.zeros(()))
            self.second = torch.nn.Parameter(torch.zeros(()))
            self.automatic_optimization = not is_manual
            self.own_optimizers = []
            self.seen = []

        def training_step(self, batch, index):
            loss = (self.first + self.second) * (1 + hvd.rank() - (hvd.size() - 1) / 2)
            if not is_manual:
                return loss
            self.manual_backward(loss)
            for optimizer in [*self.own_optimizers, *self.trainer.optimizers]:
                optimizer.step()
                optimizer.zero_grad()
            return None

        def on_train_batch_end(self, *arguments):
            self.seen.append((self.first.item(), self.second.item()))

        def configure_optimizers(self):
            return sgd(self.first) if is_manual else sgd(self.first, self.second)

        def train_dataloader(self):
            return torch.utils.data.DataLoader(torch.zeros(2 * hvd.size()))

    return Slopes()


def build(gossip=None, **options):
    import lightning.pytorch as pl

    from hvd_gossip.torch.lightning import GossipStrategy

    return pl.Trainer(
        strategy=GossipStrategy(**gossip or {}), accelerator="cpu", max_epochs=2, logger=False,
        enable_progress_bar=False, enable_checkpointing=False, enable_model_summary=False, **options,
    )  # fmt: skip


def at_second_epoch(action):
    from lightning.pytorch.callbacks import LambdaCallback

    return LambdaCallback(on_train_epoch_start=lambda trainer, model: trainer.current_epoch and action(trainer, model))


def replace(trainer, model):
    trainer.optimizers = [sgd(model.first, model.second)]


def set_up_again(trainer, model):
    trainer.strategy.setup_optimizers(trainer)


STEPS = [(-step, -step) for step in (1, 2, 3, 4)]


@pytest.mark.sampled(3)
@pytest.mark.parametrize("action", [replace, set_up_again])
@pytest.mark.parametrize("gossip", [{}, {"graph": "ada"}], ids=str)
def test_a_callback_may_replace_the_optimizer(gossip, action):
    model = slopes()
    trainer = build(gossip, callbacks=[at_second_epoch(action)])
    trainer.fit(model)
    runner = trainer.optimizers[0].gossip
    assert (runner.step_count, runner.epoch) == (2, 1)
    if not gossip:
        assert model.seen == STEPS


@pytest.mark.parametrize("is_in_place", [False, True])
def test_manual_optimization_may_get_another_optimizer(is_in_place):
    def add(trainer, model):
        model.second.grad = None
        if is_in_place:
            trainer.optimizers.append(sgd(model.second))
        else:
            trainer.optimizers = [model.optimizers(), sgd(model.second)]

    model = slopes(is_manual=True)
    build({"compression": "none"}, callbacks=[at_second_epoch(add)]).fit(model)
    assert model.seen == [(-1, 0), (-2, 0), (-3, -1), (-4, -2)]


@pytest.mark.parametrize("has_other", [False, True])
def test_an_optimizer_that_lightning_does_not_know_is_refused_before_its_step(has_other):
    model = slopes(is_manual=True)
    model.own_optimizers = [sgd(model.second)]
    if not has_other:
        model.configure_optimizers = lambda: None
    with pytest.raises(ValueError, match=r"SGD trains second, .* Return it from configure_optimizers"):
        build().fit(model)
    assert model.second.item() == 0
    # The check ends with the run.
    model.own_optimizers[0].step()
    assert model.second.item() != 0


def test_options_are_not_ignored_for_an_optimizer_that_is_already_distributed():
    model = slopes()
    model.configure_optimizers = lambda: hvd.DistributedOptimizer(sgd(model.first, model.second))
    with pytest.raises(ValueError, match="already distributed"):
        build({"graph": "ring"}).fit(model)


@pytest.mark.parametrize("gossip", [{}, {"graph": "ada"}], ids=str)
def test_the_tuner_and_the_run_after_it_average(folder, gossip):
    from lightning.pytorch.tuner import Tuner

    model = slopes()
    trainer = build(gossip, default_root_dir=folder)
    Tuner(trainer).lr_find(model, num_training=3, update_attr=False)
    assert model.seen
    assert model.first.item() == 0
    searched = model.seen
    model.seen = []
    trainer.fit(model)
    assert trainer.optimizers[0].gossip.step_count == 4
    if not gossip:
        assert hvd.allgather_object(searched) == [searched] * hvd.size()
        assert model.seen == STEPS
