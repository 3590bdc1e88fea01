"""Recipes learn on many replicas, or say before the run what to change."""

import dataclasses
import math
import re
from importlib import import_module

import pytest

from hvd_gossip import tasks
from hvd_gossip.cli.main import main
from hvd_gossip.train import recipe, setup
from hvd_gossip.train.config import nested, resolve
from hvd_gossip.train.options import DataConfig, LRScheduleConfig, TrainConfig
from hvd_gossip.train.records import log, run_folder

DIGITS = tasks.load("digits")


def test_a_fitted_recipe_keeps_its_limits_and_raises_no_doubt():
    for n in range(1, 180):
        config, shard = resolve(TrainConfig(), DIGITS, n), math.ceil(len(DIGITS.train) / n)
        assert n * config.lr.base == pytest.approx(min(0.02 * n, 0.08))
        assert config.epochs * math.ceil(shard / config.data.batch_size) >= 40
        assert shard % config.data.batch_size not in range(1, 8)
        recipe.warn_of_limits(TrainConfig(), config, DIGITS, n)


def test_what_needs_no_fitting_stays():
    assert {recipe.fit(TrainConfig(), DIGITS, n) for n in (1, 2, 3, 4)} == {DIGITS.recipe}
    assert recipe.fit(TrainConfig(), dataclasses.replace(DIGITS, recipe=tasks.Recipe()), 96) == tasks.Recipe()
    config = resolve(TrainConfig(epochs=2, lr=LRScheduleConfig(base=0.5), data=DataConfig(batch_size=14)), DIGITS, 96)
    assert (config.epochs, config.lr.base, config.data.batch_size) == (2, 0.5, 14)


def test_doubts_are_told_with_what_to_change():
    with pytest.warns(
        UserWarning, match=re.escape("(use --lr.base 0.00083); training ends after step 10 (use --epochs 40)")
    ):
        setup.build(TrainConfig(fit_recipe=False), 96)
    with pytest.warns(UserWarning, match="the batch size is only 2 .use at most 179 replicas"):
        setup.build(TrainConfig(), 1008)


def test_an_elastic_run_keeps_its_length(tmp_path):
    config = TrainConfig(run=str(tmp_path / "run"), elastic=True)
    run_folder.claim(tmp_path / "run", nested(resolve(config, DIGITS, 48))).close()
    assert resolve(run_folder.choose_part(config, 4), DIGITS, 4).epochs == 40


@pytest.mark.exhaustive
@pytest.mark.slow
@pytest.mark.parametrize("n", [24, 44])
def test_digits_are_learned_on_a_ring(tmp_path, n):
    """Of 44 replicas each has 33 samples: batches of 32 would leave a single one."""
    main(["simulate", f"-n={n}", "--graph=ring", "--evaluate_every=99", f"--run={tmp_path}"])
    assert log.read(tmp_path / "metrics.jsonl")[-1]["accuracy"] >= 0.9


LARGE = {"cifar10": 50_000, "imagenet": 1_281_167, "wikitext2": 59_675, "kaldi": 34_000_000}


def large_task(name):
    return dataclasses.replace(
        DIGITS, train=range(LARGE[name]), recipe=import_module(f"hvd_gossip.tasks.{name}").RECIPE
    )


@pytest.mark.parametrize("name", LARGE)
def test_large_recipes_fit_the_scales_of_the_papers(name):
    task = large_task(name)
    for n in range(12, 1009, 12):
        config = resolve(TrainConfig(), task, n)
        size = config.data.batch_size
        steps, last = divmod(math.ceil(len(task.train) / n), size)
        assert n * config.lr.base <= 1.001 * task.recipe.max_lr
        assert size <= 1.6 * max(8, task.recipe.max_global_batch / n)
        assert last == 0 or last >= int(size * (2 / 3 if steps < 40 else 1 / 5))
        recipe.warn_of_limits(TrainConfig(), config, task, n)


def test_the_first_version_of_a_large_recipe_is_not_fitted():
    configs = [TrainConfig(model="resnet20", recipe_version=version) for version in (None, 1)]
    new, old = (resolve(config, large_task("cifar10"), 96) for config in configs)
    assert (new.data.batch_size, round(96 * new.lr.base, 6), new.channels_last) == (9, 0.4, True)
    assert (old.data.batch_size, old.lr.base, old.channels_last, old.evaluate) == (128, 0.1, False, "all")


def test_a_rate_that_was_chosen_for_the_full_batch_is_doubted():
    given = TrainConfig(lr=LRScheduleConfig(base=0.1))
    task = large_task("cifar10")
    with pytest.warns(UserWarning, match="batches shrink to 9 at learning rate 9.6"):
        recipe.warn_of_limits(given, resolve(given, task, 96), task, 96)
