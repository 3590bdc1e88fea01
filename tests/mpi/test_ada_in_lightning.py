"""`GossipStrategy` sets the epoch, and fits `ada` without options to the run."""

from __future__ import annotations

import pytest
import torch
from code_blocks import needs

from hvd_gossip import torch as hvd

from .test_graph_progress import ON_FOUR_RANKS, Listener, check_warning, dense, dense_then_ring, graph_warnings

pytestmark = [ON_FOUR_RANKS, *needs("lightning"), pytest.mark.usefixtures("initialized")]
BATCHES = 4


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return iter(torch.zeros(BATCHES, 1))


def module_class():
    import lightning.pytorch as pl

    class Module(pl.LightningModule):
        def __init__(self):
            super().__init__()
            self.listener = Listener()

        def training_step(self, batch, index):
            self.listener.clear()
            return self.listener()["loss"]

        def optimizer_step(self, *arguments, **options):
            super().optimizer_step(*arguments, **options)
            self.listener.listen()

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), lr=1.0)

    return Module


def fit(graph="ada", model=None, data=None, path=None, gossip=(), **options):
    """Return the neighbors in each step, the warnings and the trainer."""
    import lightning.pytorch as pl

    from hvd_gossip.torch.lightning import GossipStrategy

    model = model or module_class()()
    trainer = pl.Trainer(
        strategy=GossipStrategy(graph=graph, **dict(gossip)), accelerator="cpu", logger=False,
        enable_progress_bar=False, enable_checkpointing="callbacks" in options, enable_model_summary=False, **options,
    )  # fmt: skip
    loader = torch.utils.data.DataLoader(torch.zeros(BATCHES * hvd.size(), 1) if data is None else data)
    with graph_warnings() as messages:
        trainer.fit(model, loader, ckpt_path=path)
    return model.listener.heard, messages, trainer


def check_fitted(trainer, length):
    if hvd.size() > 1:
        assert trainer.optimizers[0].gossip.mixer.schedule.name == f"ada:k0={max(2, hvd.size() - 1)},{length}"


@pytest.mark.sampled(8)
@pytest.mark.parametrize(
    ("options", "length", "steps"),
    [
        ({"max_epochs": 2}, "over=2", (4, 4)),
        ({"max_epochs": 2, "max_steps": 100}, "over=2", (4, 4)),
        ({"max_epochs": 2, "data": Stream()}, "over=2", (4, 4)),
        ({"max_epochs": 1}, "by=round,over=4", (3, 1)),
        ({"max_epochs": 1, "accumulate_grad_batches": 3}, "by=round,over=2", (1, 1)),
        ({"max_steps": 6}, "by=round,over=6", (5, 1)),
        ({"max_steps": 6, "max_epochs": 9, "accumulate_grad_batches": 2}, "by=round,over=6", (5, 1)),
        ({"max_steps": 6, "data": Stream()}, "by=round,over=6", (5, 1)),
    ],
)
def test_ada_goes_from_the_complete_graph_to_the_ring(options, length, steps):
    heard, messages, trainer = fit(**options)
    check_fitted(trainer, length)
    check_warning(messages, None)
    assert heard == dense_then_ring(*steps)


@pytest.mark.sampled(5)
@pytest.mark.parametrize(
    ("gossip", "graph"),
    [
        ({"algorithm": "periodic_gossip:period=2"}, "ada:k0=3,by=round,over=2"),
        ({"algorithm": "adpsgd"}, "ada:k0=3,by=round,over=4"),
        ({"algorithm": "push_sum"}, "ada:k0=3,by=round,over=4 (pushing)"),
        ({"fit_to_link": True}, "ada:k0=3,by=round,over=4"),
        ({"group_size": 2}, "ada:k0=2,by=round,over=4"),
    ],
)
def test_the_fit_counts_the_rounds_and_replicas_of_the_method(gossip, graph):
    _, messages, trainer = fit(gossip=gossip, max_epochs=1)
    check_warning(messages, "Ada needs at least 4 replicas" if "group_size" in gossip else None)
    assert trainer.optimizers[0].gossip.mixer.schedule.name == graph


def test_the_longest_shard_gives_the_length():
    data = torch.zeros(2 + 3 * (hvd.rank() == hvd.size() - 1), 1)
    _, _, trainer = fit(data=data, max_epochs=1, use_distributed_sampler=False)
    check_fitted(trainer, "by=round,over=5")


def test_an_unknown_length_is_refused():
    with pytest.raises(ValueError, match="cannot be fitted to a run of unknown length"):
        fit(data=Stream(), max_epochs=1)


def test_explicit_options_are_kept_and_get_the_epoch():
    heard, messages, _ = fit(dense(), max_epochs=3)
    assert heard == dense_then_ring(4, 8)
    check_warning(messages, None)


def test_a_graph_that_stays_as_it_is_gets_a_warning():
    check_warning(fit("ada:k0=9,gamma=0.01", max_epochs=2)[1], "never changes in this run")


def test_feedback_without_measurements_is_refused():
    with pytest.raises(ValueError, match=r"call schedule\.decide"):
        fit("ada_feedback:target=1", max_epochs=2)


def test_a_module_that_sets_the_epoch_keeps_its_own():
    class Own(module_class()):
        def on_train_start(self):
            self.trainer.optimizers[0].set_epoch(0)

    assert fit(dense(), Own(), max_epochs=2)[0] == dense_then_ring(8, 0)


def save(folder, step, **options):
    """Return the checkpoint after a step of a run of two epochs."""
    from lightning.pytorch.callbacks import ModelCheckpoint

    fit(callbacks=[ModelCheckpoint(folder, "{step}", every_n_train_steps=1, save_top_k=-1)], max_epochs=2, **options)
    return folder / f"step={step}.ckpt"


@pytest.mark.sampled(3)
@pytest.mark.filterwarnings("ignore:You're resuming from a checkpoint that ended before the epoch ended")
@pytest.mark.parametrize(("step", "steps"), [(2, (2, 8)), (4, (0, 8)), (6, (0, 6))])
def test_a_resumed_run_keeps_its_length(folder, step, steps):
    heard, messages, trainer = fit(path=save(folder, step), max_epochs=3)
    check_fitted(trainer, "over=2")
    check_warning(messages, None)
    assert heard == dense_then_ring(*steps)


def test_a_checkpoint_without_a_length_is_fitted_to_the_run(folder):
    heard, messages, trainer = fit(path=save(folder, 4, graph="ring"), max_epochs=3)
    check_fitted(trainer, "over=3")
    check_warning(messages, None)
    assert heard == dense_then_ring(4, 4)


@pytest.mark.parametrize("graph", ["ring", "ada"])
def test_an_epoch_may_end_with_an_overlapped_pass_without_a_step(graph):
    class Skipping(module_class()):
        automatic_optimization = False

        def training_step(self, batch, index):
            loss = self.listener()["loss"]
            if index < BATCHES - 1:
                self.optimizers().zero_grad()
                self.manual_backward(loss)
                self.optimizers().step()

    model = Skipping()
    _, _, trainer = fit(graph, model, gossip={"algorithm": "dpsgd:order=awc", "overlap": model.listener}, max_epochs=2)
    runner = trainer.optimizers[0].gossip
    assert (runner.engine.epoch, runner.step_count) == (1, 6)
