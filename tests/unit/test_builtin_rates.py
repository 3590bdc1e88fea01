"""Every built-in model trains at the default learning rate of its task, however many replicas there are."""

import dataclasses
from functools import cache
from importlib import import_module

import pytest
import torch

from hvd_gossip import tasks
from hvd_gossip.models import IMAGE_MODELS, SPEECH_MODELS, TEXT_MODELS
from hvd_gossip.tasks.user_task import check_kinds
from hvd_gossip.train import recipe
from hvd_gossip.train.config import resolve
from hvd_gossip.train.optimizers import create_optimizer
from hvd_gossip.train.options import TrainConfig

WORD_MODELS = [*TEXT_MODELS, "lstm_small"]
BUNDLED = {
    "digits": IMAGE_MODELS,
    "python_topics": WORD_MODELS,
    "characters": ["gpt", "lstm", "tdnn"],
    "acoustic": SPEECH_MODELS,
}
WITH_FILES = {
    **dict.fromkeys(("fashion_mnist", "cifar10", "imagenet"), IMAGE_MODELS),
    **dict.fromkeys(("recorded_speech", "kaldi"), SPEECH_MODELS),
    "wikitext2": WORD_MODELS,
}
LARGE_MODELS = ("resnet50", "densenet100", "blstm")
STEPS = 30
WARMUP = 10

load = cache(tasks.load)


@pytest.mark.sampled(3)
@pytest.mark.parametrize(
    ("name", "model"),
    [
        pytest.param(name, model, marks=[pytest.mark.exhaustive] if model in LARGE_MODELS else [])
        for name, models in BUNDLED.items()
        for model in models
    ],
)
def test_a_bundled_pair_learns_at_its_highest_default_rate(name, model):
    task = load(name)
    assert task.models.keys() == set(BUNDLED[name])
    config = resolve(TrainConfig(task=name, model=model), task, 96)
    torch.manual_seed(1)
    network = task.models[model]()
    optimizer = create_optimizer(config.optimizer, network.parameters(), recipe.peak_of(config.lr, 96))
    factor = recipe.factor(config.lr, 96, WARMUP, STEPS)
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, factor)
    losses = []
    for rows in torch.randint(len(task.train), (STEPS, 32)):
        inputs, targets = task.train.__getitems__(rows.tolist())
        optimizer.zero_grad()
        loss = task.loss(network(inputs), targets)
        loss.backward()
        optimizer.step()
        scheduler.step()
        losses.append(loss.item())
    assert max(losses) < 1.5 * losses[0]
    # Deep LSTMs leave their first plateau only later.
    gain = 0.02 if model.startswith("blstm") else 0.2
    assert sum(losses[-5:]) / 5 < (1 - gain) * losses[0]


@pytest.mark.parametrize("name", WITH_FILES)
def test_a_recipe_for_files_limits_the_rate_of_every_model(name):
    of_task = import_module(f"hvd_gossip.tasks.{name}").RECIPE
    assert of_task.by_model.keys() <= set(WITH_FILES[name])
    for model in WITH_FILES[name]:
        assert of_task.for_model(model).lr <= of_task.for_model(model).max_lr


def test_a_stored_run_keeps_the_rate_that_all_models_shared(monkeypatch):
    task = load("python_topics")
    # The fitted batch size depends on the length of the text, which differs between versions of Python.
    monkeypatch.setattr(type(task.train), "__len__", lambda self: 3319)
    new, old = (resolve(TrainConfig(model="gpt", recipe_version=version), task, 3) for version in (None, 2))
    assert (new.lr.base, new.data.batch_size) == (0.05, 18)
    assert (old.lr.base, old.data.batch_size) == (0.5, 16)


@pytest.mark.parametrize("by_model", [0.1, {"cnn": 0.1}, {"cnn": {"epochs": 2}}, {"cnn": {"lr": -1}}])
def test_a_task_file_gives_its_models_only_rates(by_model):
    task = dataclasses.replace(load("digits"), recipe=tasks.Recipe(by_model=by_model))
    with pytest.raises(ValueError, match="by_model must map model names to a positive lr or max_lr"):
        check_kinds(task)
