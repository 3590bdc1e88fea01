"""D-PSGD on a ring in plain PyTorch, with a model of its own for each replica, and runs of the zoo to compare."""

import contextlib
import json
from collections import defaultdict

import model_zoo
import pytest
import torch
from model_zoo import RECIPE
from torch import nn
from torch.utils.data import BatchSampler, DistributedSampler

from hvd_gossip.graphs import schedule
from hvd_gossip.sim.random_streams import python_numbers, seed_of
from hvd_gossip.train.interruptions import EXIT_STATUS, Request
from hvd_gossip.train.options import DataConfig, LRScheduleConfig, TrainConfig
from hvd_gossip.train.trainer import Trainer
from hvd_gossip.utils.seeding import Purpose, Seeds

SEED = 5


def zoo_config(name, n, folder, **options):
    options = {"graph": "ring", "algorithm": "dpsgd", "seed": SEED, "progress": "none", "device": "cpu", **options}
    lr = LRScheduleConfig(scaling="none", decay="none")
    return TrainConfig(model_zoo.__file__, n=n, run=str(folder), data=DataConfig(name), lr=lr, **options)


@contextlib.contextmanager
def stopped_in_second_epoch():
    """Let the run inside stop after one step of its second epoch, as after a signal."""
    request = Trainer._request_after_step
    with pytest.MonkeyPatch.context() as patch, pytest.raises(SystemExit, match=str(EXIT_STATUS)):
        patch.setattr(Trainer, "_request_after_step", lambda self: Request.STOP if self.state.epoch else request(self))
        yield


def new_model(task):
    torch.manual_seed(SEED)
    model = task.models["net"]().train()
    return model.float() if next(model.parameters()).dtype == torch.bfloat16 else model


def batches_of(task, n, rank, epoch):
    sampler = DistributedSampler(task.train, n, rank, seed=SEED)
    sampler.set_epoch(epoch)
    return [[task.train[index] for index in batch] for batch in BatchSampler(sampler, RECIPE.batch_size, False)]


def labels_per_sample(samples):
    return sum(int((samples[index]["labels"] != 255).sum()) for index in range(len(samples))) / len(samples)


def train_plainly(name, n):
    """Return the `state_dict` of the averaged model."""
    task = model_zoo.task(name)
    models = [new_model(task) for _ in range(n)]
    optimizers = [torch.optim.SGD(m.parameters(), RECIPE.lr, 0.9, weight_decay=RECIPE.weight_decay) for m in models]
    names = [key for key, _ in models[0].named_parameters()]
    trained = {key for key, parameter in models[0].named_parameters() if parameter.requires_grad}
    states = [torch.manual_seed(seed_of(SEED, rank)).get_state() for rank in range(n)]
    weights = torch.from_numpy(schedule("ring", n)(0).matrix().toarray())
    epochs = ([batches_of(task, n, rank, epoch) for rank in range(n)] for epoch in range(RECIPE.epochs))
    for step, batches in enumerate(batches for shards in epochs for batches in zip(*shards, strict=True)):
        for rank, samples in enumerate(batches):
            torch.set_rng_state(states[rank])
            optimizers[rank].zero_grad()
            with python_numbers(SEED, rank, step):
                loss = model_zoo.plain_loss(name, models[rank], samples)
            # Several replicas give every label the same weight.
            is_weighted = name == "one row" and n > 1
            weight = labels_per_sample(samples) / labels_per_sample(task.train) if is_weighted else 1
            (weight * loss).backward()
            optimizers[rank].step()
            states[rank] = torch.get_rng_state()
        for key, parameters in zip(names, zip(*(model.parameters() for model in models), strict=True), strict=True):
            if key in trained:
                mixed = torch.tensordot(weights.to(parameters[0].dtype), torch.stack(parameters).detach(), 1)
                for parameter, value in zip(parameters, mixed, strict=True):
                    parameter.data = value.clone()
    return average(models)


@torch.no_grad()
def average(models):
    state = {key: value.clone() if torch.is_tensor(value) else value for key, value in models[0].state_dict().items()}
    for key, value in state.items():
        if torch.is_tensor(value) and value.is_floating_point():
            state[key] = torch.stack([model.state_dict()[key] for model in models]).mean(0)
    return state


@torch.no_grad()
def recalibrated(name, n, state):
    """Return the state with the statistics of what BatchNorm's layers see in training. No attribute may matter."""
    task = model_zoo.task(name)
    counts = defaultdict(int)
    sums = defaultdict(float)
    for rank in range(n):
        model = new_model(task)
        model.load_state_dict(state)
        own = defaultdict(list)
        for key, layer in model.named_modules():
            if isinstance(layer, nn.BatchNorm1d | nn.BatchNorm2d) and layer.training:
                layer.register_forward_pre_hook(
                    lambda _, x, seen=own[key]: seen.append(x[0].transpose(0, 1).flatten(1))
                )
        for step, samples in enumerate(batches_of(task, n, rank, RECIPE.epochs)):
            with Seeds(SEED).use(Purpose.CALIBRATION, rank, RECIPE.epochs, step):
                model_zoo.plain_loss(name, model, samples)
        for key, seen in own.items():
            if seen:
                mean = sum(x.mean(1) for x in seen) / len(seen)
                counts[key] += len(seen)
                sums[key] += torch.stack([len(seen) * mean, sum(x.var(1) for x in seen) + len(seen) * mean**2])
    state = dict(state)
    for key, count in counts.items():
        mean, second = sums[key] / count
        state[f"{key}.running_mean"] = mean
        state[f"{key}.running_var"] = second - mean**2
        state[f"{key}.num_batches_tracked"] = torch.tensor(count)
    return state


def check_model(name, path, expected, tolerance=1e-7):
    """Check a saved model against a state, and that plain PyTorch reproduces its recorded loss."""
    saved = torch.load(path, weights_only=True)
    torch.testing.assert_close(dict(saved), dict(expected), rtol=tolerance, atol=tolerance)
    task = model_zoo.task(name)
    model = new_model(task).eval()
    model.load_state_dict(saved)
    loss = model_zoo.plain_loss(name, model, [task.test[index] for index in range(len(task.test))]).item()
    record = json.loads(path.with_suffix(".json").read_text())
    assert record["error" if name == "detector" else "loss"] == pytest.approx(loss, rel=1e-6)
