"""Lightning's Trainer with the strategy of this package, as the manual shows it."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
from code_blocks import needs, run_example
from torch.distributed.fsdp import fully_shard

from hvd_gossip import torch as hvd

from .test_sharded import network, values, whole

pytestmark = [*needs("lightning")]


@pytest.fixture
def example(here, folder, monkeypatch):
    monkeypatch.chdir(folder)
    return run_example("lightning.rst")


def test_the_example_trains_validates_and_saves_the_averaged_model(here, example):
    trainer, model = example["trainer"], example["model"]
    assert trainer.global_step == 5 * -(-512 // here.size // 16)
    assert hvd.consensus_distance(model) == 0
    losses = here.comm.allgather(float(trainer.callback_metrics["loss"]))
    assert len(set(losses)) == 1
    assert losses[0] < 0.5
    path = hvd.broadcast_object(example["checkpoint"].best_model_path)
    saved = torch.load(path, weights_only=False)["state_dict"]
    assert all(torch.equal(value, saved[name]) for name, value in model.state_dict().items())
    resumed = type(trainer)(
        strategy=type(trainer.strategy)(graph="ring"), max_epochs=6, logger=False, enable_progress_bar=False,
        enable_checkpointing=False,
    )  # fmt: skip
    resumed.fit(model, trainer.train_dataloader, ckpt_path=path)
    assert resumed.global_step == trainer.global_step * 6 // 5


def test_replicas_differ_in_training_and_not_in_validation(here, example):
    seen: dict[str, list[float]] = {"training": [], "validation": []}

    class Watched(example["Classifier"]):
        def training_step(self, batch, index):
            seen["training"].append(float(self.layer.weight.detach().sum()))
            return super().training_step(batch, index)

        def validation_step(self, batch, index):
            seen["validation"].append(float(self.layer.weight.detach().sum()))

    trainer = type(example["trainer"])(
        strategy=type(example["trainer"].strategy)(graph="ring", algorithm="periodic_gossip:period=3"),
        max_epochs=2, logger=False, enable_progress_bar=False, enable_checkpointing=False, accumulate_grad_batches=2,
    )  # fmt: skip
    loaders = [torch.utils.data.DataLoader(example["data"], batch_size=32) for _ in range(2)]
    trainer.fit(Watched(), *loaders)
    training, validation = ({tuple(values) for values in here.comm.allgather(seen[kind])} for kind in seen)
    assert len(validation) == 1
    assert len(training) == here.size


class CustomSGD(torch.optim.SGD):
    """Has no tested rule, so that gossip averages its gradients."""

    def step(self, closure=None):
        return super().step(closure)


def fit_line(algorithm, precision, slopes, manual=False, **options):
    """Fit a weight whose gradients are `slopes`; return it, what a hook saw of them, and the trainer."""
    import lightning.pytorch as pl

    from hvd_gossip.torch.lightning import GossipStrategy

    class Line(pl.LightningModule):
        def __init__(self):
            super().__init__()
            self.w, self.automatic_optimization = torch.nn.Parameter(torch.zeros(())), not manual

        def training_step(self, batch, index):
            for name in ("min", "max", "sum", "mean"):
                self.log(name, hvd.rank() + 1.0, reduce_fx=name, sync_dist=True, on_step=False, on_epoch=True)
            if not manual:
                return self.w * slopes[index]
            optimizer = self.optimizers()
            self.manual_backward(self.w * 7)  # discarded, as by the discriminator of a GAN
            optimizer.zero_grad()
            self.manual_backward(self.w * slopes[index])
            self.clip_gradients(optimizer, 1.0, "norm")
            optimizer.step()
            return None

        def on_before_optimizer_step(self, optimizer):
            seen.append(self.w.grad.item())

        def configure_optimizers(self):
            return (CustomSGD if algorithm == "gossip" else torch.optim.SGD)(self.parameters(), lr=1.0)

    if precision == "16-mixed":
        options["plugins"] = pl.plugins.MixedPrecision(precision, "cpu", torch.amp.GradScaler("cpu", init_scale=64.0))
    else:
        options["precision"] = precision
    model, seen = Line(), []
    trainer = pl.Trainer(
        strategy=GossipStrategy(algorithm=algorithm, allreduce_backend="mpi"), accelerator="cpu", max_epochs=1,
        gradient_clip_val=None if manual else 1.0, logger=False, enable_progress_bar=False, enable_checkpointing=False,
        enable_model_summary=False, **options,
    )  # fmt: skip
    trainer.fit(model, torch.utils.data.DataLoader(torch.zeros(len(slopes) * hvd.size(), 1)))
    return model.w.item(), seen, trainer


@pytest.mark.sampled(5)
@pytest.mark.parametrize("precision", ["32-true", "bf16-mixed", "16-mixed"])
@pytest.mark.parametrize("algorithm", ["allreduce", "auto", "gossip", "dpsgd", "gradient_tracking"])
def test_clipping_and_hooks_get_the_mean_gradient_where_ranks_step_with_it(here, algorithm, precision):
    n, own = here.size, -2.0 if here.rank else 40.0
    weight, seen, _ = fit_line(algorithm, precision, [own] * 3, accumulate_grad_batches=2)
    gradient, clipped = ((42 - 2 * n) / n, 1) if algorithm in ("allreduce", "auto", "gossip") else (own, (2 - n) / n)
    assert seen == pytest.approx([gradient, gradient / 2])
    assert weight == pytest.approx(-2 * clipped, abs=1e-5)


@pytest.mark.parametrize(
    ("algorithm", "precision"),
    [("allreduce", "32-true"), ("allreduce", "bf16-mixed"), ("auto", "32-true"), ("gossip", "32-true")],
)
def test_manual_optimization_clips_the_mean_and_may_discard_gradients(here, algorithm, precision):
    assert fit_line(algorithm, precision, [-2.0 if here.rank else 40.0] * 2, manual=True)[0] == pytest.approx(-2)


@pytest.mark.parametrize("algorithm", ["allreduce", "auto", "dpsgd"])
def test_one_rank_overflows_under_a_scaler(here, algorithm):
    weight, _, trainer = fit_line(algorithm, "16-mixed", [0.5 if here.rank else float("inf"), 0.5])
    shared = algorithm != "dpsgd"
    assert weight == pytest.approx(-0.5 if shared else 0.5 / here.size - 1)
    assert trainer.precision_plugin.scaler.get_scale() == (32 if shared or here.rank == 0 else 64)


def test_reductions_and_gathered_gradients_are_those_of_ddp(here):
    n, trainer = here.size, fit_line("dpsgd", "32-true", [1.0])[2]
    logged = {name: float(value) for name, value in trainer.callback_metrics.items()}
    assert logged == pytest.approx({"min": 1, "max": n, "sum": n * (n + 1) / 2, "mean": (n + 1) / 2})
    assert trainer.strategy.reduce(torch.tensor(here.rank), reduce_op=torch.distributed.ReduceOp.MAX) == n - 1
    assert trainer.strategy.reduce_boolean_decision(here.rank == 0, all=False)
    with pytest.raises(ValueError, match="median"):
        trainer.strategy.reduce(torch.ones(1), reduce_op="median")
    own = torch.ones((), requires_grad=True)
    (trainer.strategy.all_gather(own, sync_grads=True).sum() * (here.rank + 1)).backward()
    assert own.grad.item() == pytest.approx(n * (n + 1) / 2)


def fit_slope(algorithm, callbacks, loader=None, checkpoint=None, **options):
    """Fit a weight whose mean gradient is 1, in steps of 0.01; return the model."""
    import lightning.pytorch as pl

    from hvd_gossip.torch.lightning import GossipStrategy

    class Slope(pl.LightningModule):
        def __init__(self):
            super().__init__()
            self.weight = torch.nn.Parameter(torch.zeros(1, dtype=torch.float64))

        def training_step(self, batch, index):
            return self.weight.sum() * (1 + hvd.rank() - (hvd.size() - 1) / 2)

        def validation_step(self, batch, index):
            self.validated = self.weight.item()

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), lr=0.01)

    has_saver = any(isinstance(callback, pl.callbacks.ModelCheckpoint) for callback in callbacks)
    trainer = pl.Trainer(
        strategy=GossipStrategy(algorithm=algorithm), callbacks=callbacks, enable_checkpointing=has_saver, logger=False,
        enable_progress_bar=False, enable_model_summary=False, accelerator="cpu", **{"max_epochs": 2, **options},
    )  # fmt: skip
    ten = torch.utils.data.DataLoader(torch.zeros(10 * hvd.size()))
    trainer.fit(model := Slope(), ten if loader is None else loader, ten, ckpt_path=checkpoint)
    return model


@pytest.mark.sampled(2)
@pytest.mark.parametrize("algorithm", ["auto", "gossip", "adpsgd", "local_sgd:period=3"])
def test_weights_that_a_callback_swaps_in_for_validation_do_not_replace_the_trained_ones(here, algorithm):
    from lightning.pytorch import Callback

    class Swap(Callback):
        other = torch.tensor([7.0], dtype=torch.float64)

        def on_validation_start(self, trainer, model):
            trained = model.weight.detach().clone()
            model.weight.data.copy_(self.other)
            self.other = trained

        on_validation_end = on_validation_start

    model = fit_slope(algorithm, [Swap()])
    assert (model.weight.item(), model.validated) == pytest.approx((-0.2, 7))


def test_validation_and_checkpoints_have_the_mean_of_the_moving_averages(here, folder):
    from lightning.pytorch import callbacks

    if not hasattr(callbacks, "EMAWeightAveraging"):
        pytest.skip("this Lightning has no EMA callback")
    saver = callbacks.ModelCheckpoint(folder)
    model = fit_slope("local_sgd:period=50", [callbacks.EMAWeightAveraging(decay=0.9), saver])
    saved = torch.load(saver.best_model_path, weights_only=False)["state_dict"]["weight"].item()
    assert (model.validated, saved) == pytest.approx((model.weight.item(),) * 2)


def test_resuming_keeps_the_outer_momentum(here, folder):
    from lightning.pytorch.callbacks import ModelCheckpoint

    saver = ModelCheckpoint(folder)
    fit_slope("diloco:period=4", [saver], max_epochs=1)
    resumed = fit_slope("diloco:period=4", [], checkpoint=saver.best_model_path)
    assert resumed.weight.item() == pytest.approx(fit_slope("diloco:period=4", []).weight.item())


@pytest.mark.sampled(3)
@pytest.mark.parametrize("algorithm", ["auto", "gossip", "allreduce"])
def test_streams_may_have_different_lengths(here, algorithm):
    if algorithm == "allreduce":
        pytest.importorskip("horovod.torch", reason="Horovod is not installed")

    class Stream(torch.utils.data.IterableDataset):
        def __iter__(self):
            return iter(range(3 + 4 * hvd.rank()))

    model = fit_slope(algorithm, [], torch.utils.data.DataLoader(Stream()))
    lengths = [3 + 4 * rank for rank in range(here.size)]
    total = sum(length * (1 + rank - (here.size - 1) / 2) for rank, length in enumerate(lengths))
    assert model.weight.item() == pytest.approx(-0.02 * total / here.size)


@pytest.mark.parametrize("extra", [0, 2])
def test_torchmetrics_combines_all_ranks_also_with_uneven_batches(here, extra):
    import lightning.pytorch as pl
    from torchmetrics import CatMetric, SumMetric

    from hvd_gossip.torch.lightning import GossipStrategy

    running = []

    class Counter(pl.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = torch.nn.Linear(1, 1)
            self.total = SumMetric()

        def training_step(self, batch, index):
            self.total.update(batch)
            running.append(self.total.compute().item())
            self.log("total", self.total, on_step=False, on_epoch=True)
            return self.layer(batch).sum()

        def on_validation_epoch_start(self):
            self.seen = CatMetric()

        def validation_step(self, batch, index):
            self.seen.update(batch)

        def on_validation_epoch_end(self):
            self.gathered = self.seen.compute().tolist()

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), lr=0.1)

    trainer = pl.Trainer(
        strategy=GossipStrategy(), max_epochs=2, logger=False, enable_progress_bar=False, enable_checkpointing=False,
        use_distributed_sampler=False,
    )  # fmt: skip
    model = Counter()
    loader = torch.utils.data.DataLoader(torch.full((3 + extra * here.rank,), 1.0 + here.rank))
    trainer.fit(model, loader, loader)
    everything = [1.0] * 3 + [2.0] * (3 + extra)
    assert model.gathered == everything
    assert trainer.callback_metrics["total"] == sum(everything)
    assert running[0] == (1 + here.rank if extra else 3)


# The tests below start torch.distributed, with which Lightning needs even batches.


def sharded_module(shards, seed):
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self, shards, seed):
            super().__init__()
            self.net, self.shards = network(seed), shards

        def configure_model(self):
            if self.shards:
                fully_shard(self.net, mesh=hvd.init_device_mesh(self.shards, "cpu")["shard"])

        def training_step(self, batch, index):
            return self.net(batch).square().mean()

        def configure_optimizers(self):
            return torch.optim.Adam(self.parameters(), lr=0.01)

        def on_train_start(self):
            self.first = self.snapshot()

        def snapshot(self):
            state = self.trainer.optimizers[0].state
            moments = [whole(state[p]["exp_avg"]).clone() for p in self.parameters() if p in state]
            return values(self), moments, self.trainer.optimizers[0].state_dict()["hvd_gossip"]["algorithm"]

    return Module(shards, seed)


def fit_with_diloco(module, epochs, path=None):
    import lightning

    from hvd_gossip.torch.lightning import GossipStrategy

    trainer = lightning.Trainer(
        strategy=GossipStrategy(algorithm="diloco:period=2,gain=false"), max_epochs=epochs, logger=False,
        enable_progress_bar=False, enable_checkpointing=False, enable_model_summary=False,
    )  # fmt: skip
    data = torch.randn(12 * hvd.size(), 6, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
    trainer.fit(module, torch.utils.data.DataLoader(data, batch_size=4), ckpt_path=path)
    return trainer


@pytest.mark.filterwarnings("ignore:The state of algorithm 'diloco' is reset", "ignore:.*weights_only")
@pytest.mark.ranks(2, 4, reason="a replica has two shards")
@pytest.mark.usefixtures("process_group")
def test_a_sharded_model_is_saved_whole_and_resumes_in_any_layout(here, folder):
    model = sharded_module(2, seed=0)
    fit_with_diloco(model, 1).save_checkpoint(folder / "sharded.ckpt")
    parameters, moments, outer = model.snapshot()
    plain = sharded_module(0, seed=1)
    plain.load_state_dict(torch.load(folder / "sharded.ckpt", weights_only=True)["state_dict"])
    assert torch.equal(values(plain), parameters)
    for shards in (2, 1, 0):
        resumed = sharded_module(shards, seed=1)
        assert fit_with_diloco(resumed, 2, folder / "sharded.ckpt").global_step == 6
        expected = (parameters, here.bcast(moments), outer if shards == 2 else None)
        torch.testing.assert_close(resumed.first, expected, rtol=0, atol=0)


@pytest.mark.filterwarnings("ignore:.*weights_only")
@pytest.mark.ranks(4, reason="the checkpoint is of two replicas of two shards")
@pytest.mark.usefixtures("process_group")
def test_a_stored_checkpoint_gives_each_shard_its_own_state(here):
    path = Path(__file__).parents[1] / "released/stored_1c7ae52/sharded.ckpt"
    stored = torch.load(path, weights_only=True)
    optimizer = stored["optimizer_states"][0]
    resumed = sharded_module(2, seed=1)
    assert fit_with_diloco(resumed, 2, path).global_step == 6
    parameters = torch.cat([tensor.flatten() for tensor in stored["state_dict"].values()])
    moments = [state["exp_avg"] for state in optimizer["state"].values()]
    outer = optimizer["hvd_gossip_shards"][here.rank % 2]["algorithm"]
    torch.testing.assert_close(resumed.first, (parameters, moments, outer), rtol=0, atol=0)


@pytest.mark.filterwarnings("ignore:.*weights_only")
@pytest.mark.ranks(2, 4, reason="a replica has two shards")
@pytest.mark.usefixtures("process_group")
def test_a_checkpoint_of_an_earlier_release_resumes_only_if_it_is_whole(folder, monkeypatch):
    """These hold rank 0's DTensors."""
    monkeypatch.setattr("hvd_gossip.torch.lightning.gather_checkpoint", lambda checkpoint, mesh: checkpoint)
    fit_with_diloco(sharded_module(2, seed=0), 1).save_checkpoint(folder / "half.ckpt")
    with pytest.raises(ValueError, match="holds only rank 0's shard"):
        fit_with_diloco(sharded_module(2, seed=1), 2, folder / "half.ckpt")
    model = sharded_module(1, seed=0)
    fit_with_diloco(model, 1).save_checkpoint(folder / "whole.ckpt")
    parameters, moments, outer = model.snapshot()
    resumed = sharded_module(1, seed=1)
    assert fit_with_diloco(resumed, 2, folder / "whole.ckpt").global_step == 6
    torch.testing.assert_close(resumed.first, (parameters, hvd.broadcast_object(moments), outer), rtol=0, atol=0)


@pytest.mark.ranks(2, reason="the orders of two ranks differ")
def test_parameters_in_different_orders_are_paired_by_name(here):
    import lightning

    class Layers(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layers = torch.nn.ModuleList(torch.nn.Linear(6, 6, bias=False) for _ in range(2))

        def training_step(self, batch, index):
            assert list(map(id, self.optimizers().param_groups[0]["params"])) == list(map(id, self.parameters()))
            return self.layers[0].weight.sum()

        def configure_optimizers(self):
            return torch.optim.SGD(list(self.parameters())[:: -1 if here.rank else 1], lr=0.1)

    assert fit_with_diloco(Layers(), 1).global_step > 0
