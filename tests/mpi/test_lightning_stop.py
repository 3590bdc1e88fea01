"""Under Lightning, a SIGTERM on one rank ends in a checkpoint, from which the run continues."""

import os
import signal
from unittest import mock

import pytest
import torch
from code_blocks import needs
from torch.utils.data import DataLoader

from hvd_gossip import torch as hvd

pytestmark = [*needs("lightning"), pytest.mark.usefixtures("process_group")]
BATCHES = 12
ACCUMULATED = 2


def fit(folder, stop_at=None, batches=BATCHES, resumes=False, **options):
    """Train for two epochs, and let the last rank get a SIGTERM at a stage and a batch. Return trainer and model."""
    import lightning.pytorch as pl
    from lightning.pytorch.callbacks import OnExceptionCheckpoint
    from lightning.pytorch.utilities.exceptions import SIGTERMException

    from hvd_gossip.torch.lightning import GossipStrategy

    class Model(pl.LightningModule):
        def __init__(self):
            super().__init__()
            self.weight = torch.nn.Parameter(torch.zeros(()))

        def reach(self, *place):
            if place == stop_at and hvd.rank() == hvd.size() - 1:
                signal.raise_signal(signal.SIGTERM)

        def training_step(self, batch, index):
            self.reach("train", index)
            return self.weight * (hvd.rank() + 1)

        def validation_step(self, batch, index):
            self.reach("validate", index)

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), lr=0.25)

    class Counter(pl.Callback):
        count = 0

        def on_train_batch_end(self, *_):
            self.count += 1

    counter = Counter()
    trainer = pl.Trainer(
        strategy=GossipStrategy(**options), callbacks=[counter, OnExceptionCheckpoint(folder)], max_epochs=2,
        accumulate_grad_batches=ACCUMULATED, use_distributed_sampler=False, num_sanity_val_steps=0, logger=False,
        enable_progress_bar=False, enable_model_summary=False,
    )  # fmt: skip
    model = Model()
    loaders = DataLoader(range(batches)), DataLoader(range(2 + hvd.rank()))
    if stop_at is None:
        trainer.fit(model, *loaders, ckpt_path=folder / "on_exception.ckpt" if resumes else None)
        return trainer, model
    with pytest.raises(SIGTERMException):
        trainer.fit(model, *loaders)
    assert counter.count == ACCUMULATED * trainer.global_step
    return trainer, model


@pytest.fixture(autouse=True)
def _with_torch_distributed(initialized, folder, monkeypatch):
    monkeypatch.chdir(folder)
    with mock.patch.dict(os.environ):
        hvd.init_process_group("cpu")
        yield


@pytest.mark.parametrize("stop_at", [("train", 0), ("train", BATCHES - 1), ("validate", 0), ("validate", 1)], ids=str)
def test_all_ranks_save_after_the_same_step_and_resume(here, folder, stop_at):
    trainer, _ = fit(folder, stop_at)
    steps = 1 if stop_at == ("train", 0) else BATCHES // ACCUMULATED
    assert here.allgather(trainer.global_step) == [steps] * here.size
    assert torch.load(folder / "on_exception.ckpt", weights_only=False)["global_step"] == steps
    trainer, model = fit(folder, resumes=True)
    assert trainer.global_step == 2 * BATCHES // ACCUMULATED
    assert model.weight.item() == pytest.approx(-0.25 * trainer.global_step * (here.size + 1) / 2)


@pytest.mark.parametrize("options", [{}, {"algorithm": "adpsgd"}], ids=str)
def test_ranks_that_have_run_out_of_batches_stop_too(here, folder, options):
    # A vote comes at least in every 64th step, and is read at the next one.
    batches = 400 * ACCUMULATED if here.rank == here.size - 1 else ACCUMULATED
    trainer, _ = fit(folder, ("train", 4), batches, **options)
    assert trainer.current_epoch == 0
    assert options or trainer.global_step < 200
    assert (folder / "on_exception.ckpt").exists()
