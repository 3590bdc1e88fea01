"""Recipes learn on many replicas, or say before the run what to change."""

import dataclasses
import math
import re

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
        recipe.warn_of_limits(TrainConfig(), config, DIGITS)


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


@pytest.mark.sampled(2, shift=1)
@pytest.mark.slow
@pytest.mark.parametrize("n", [24, 44])
def test_digits_are_learned_on_a_ring(tmp_path, n):
    """Of 44 replicas each has 33 samples: batches of 32 would leave a single one."""
    main(["simulate", f"-n={n}", "--graph=ring", "--evaluate_every=99", f"--run={tmp_path}"])
    assert log.read(tmp_path / "metrics.jsonl")[-1]["accuracy"] >= 0.9
