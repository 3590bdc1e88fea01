"""A task's scheduler is refused if its own length contradicts that of the run."""

import dataclasses
import json
import re
import sys

import own_recipes
import pytest
import torch
from own_recipes import config_of
from plain_training import stopped_in_second_epoch
from torch.optim import lr_scheduler as s

from hvd_gossip.train import run
from hvd_gossip.train.own_recipe import check_schedule
from hvd_gossip.train.records import log

STEPS = 1000


def check(build, steps=STEPS):
    scheduler = build(torch.optim.SGD([torch.zeros(1)], lr=1.0, momentum=0.9))
    check_schedule("t", scheduler, steps, has_begun=False)
    return scheduler


def warm(optimizer, later, milestone=5):
    return s.SequentialLR(optimizer, [s.LinearLR(optimizer, 0.1, total_iters=milestone), later], [milestone])


def beside_warmup(optimizer, other):
    return s.ChainedScheduler([s.LinearLR(optimizer, 0.1, total_iters=100), other])


class Fractional(s.CosineAnnealingLR):
    def get_lr(self):
        return [1 - self.last_epoch / 100 / self.T_max]


WRONG = {
    "T_max=10, but takes 1,000": lambda o: s.CosineAnnealingLR(o, 10),
    "T_max=500, but takes 1,000": lambda o: s.CosineAnnealingLR(o, 500),
    "T_max=2000, but the run has only 1,000": lambda o: s.CosineAnnealingLR(o, 2000),
    "T_max=95, but takes 995": lambda o: warm(o, s.CosineAnnealingLR(o, 95)),
    "T_max=20, but takes 1,000": lambda o: beside_warmup(o, s.CosineAnnealingLR(o, 20)),
    "T_max=30, but takes 995": lambda o: beside_warmup(o, warm(o, s.CosineAnnealingLR(o, 30))),
    "PolynomialLR has total_iters=500": lambda o: s.PolynomialLR(o, 500),
    "LinearLR has total_iters=500": lambda o: s.LinearLR(o, 1.0, 0.0, 500),
    "LinearLR has total_iters=10,": lambda o: s.LinearLR(o, 1.0, 0.1, 10),
    "LinearLR has total_iters=4000": lambda o: s.LinearLR(o, 0.1, 1.0, 4000),
    "total_steps=999": lambda o: s.OneCycleLR(o, 1.0, 999),
    "total_steps=8000": lambda o: s.OneCycleLR(o, 1.0, epochs=10, steps_per_epoch=800),
    "milestones[-1]=8,": lambda o: s.MultiStepLR(o, [5, 8], 0.5),
    "milestones[-1]=1600": lambda o: s.MultiStepLR(o, [600, 1600]),
    "SequentialLR has milestones[-1]=3000": lambda o: warm(o, s.ExponentialLR(o, 0.99), 3000),
    "step_size=3000": lambda o: s.StepLR(o, 3000),
    "T_0=3000": lambda o: s.CosineAnnealingWarmRestarts(o, 3000),
    "step_size_up=2000": lambda o: s.CyclicLR(o, 0.1, 1.0),
}
RIGHT = {
    "cosine": lambda o: s.CosineAnnealingLR(o, STEPS),
    "short warm-up": lambda o: s.LinearLR(o, 0.1, total_iters=5),
    "warm-up by a milestone": lambda o: s.MultiStepLR(o, [5], 10),
    "warm-up and cosine": lambda o: warm(o, s.CosineAnnealingLR(o, STEPS - 400), 400),
    "warm-up and unshortened cosine": lambda o: warm(o, s.CosineAnnealingLR(o, STEPS), 400),
    "chained": lambda o: beside_warmup(o, s.CosineAnnealingLR(o, STEPS - 100)),
    "short final decay": lambda o: s.SequentialLR(o, [s.ConstantLR(o, 1.0), s.LinearLR(o, 1.0, 0.0, 50)], [950]),
    "decay to a floor": lambda o: s.LinearLR(o, 1.0, 0.1, 500),
    "constant factor": lambda o: s.ConstantLR(o, 0.5, 10**9),
    "milestones": lambda o: s.MultiStepLR(o, [5, 300], 0.5),
    "warm restarts": lambda o: s.CosineAnnealingWarmRestarts(o, 10),
    "cycles": lambda o: s.CyclicLR(o, 0.1, 1.0, 10),
    "one cycle": lambda o: s.OneCycleLR(o, 1.0, STEPS),
    "subclass with another unit": lambda o: Fractional(o, 10),
}


@pytest.mark.parametrize("message", WRONG)
def test_a_wrong_length_is_refused_with_the_remedy(message):
    with pytest.raises(ValueError, match=f"{re.escape(message)}.*from the argument `steps`"):
        check(WRONG[message])


@pytest.mark.parametrize("name", RIGHT)
def test_a_schedule_that_fits_is_accepted(name):
    scheduler = check(RIGHT[name])
    assert 0 <= scheduler.get_last_lr()[0] <= 10


@pytest.mark.parametrize("steps", [2, 3, 5])
def test_a_decay_may_end_one_step_early_in_a_short_run(steps):
    assert check(lambda o: s.CosineAnnealingLR(o, steps - 1), steps).get_last_lr() == pytest.approx([0])


def test_the_schedules_of_transformers_are_checked():
    optimization = pytest.importorskip("transformers.optimization", reason="Transformers is not installed")
    check(lambda o: optimization.get_cosine_schedule_with_warmup(o, 5, STEPS))
    with pytest.raises(ValueError, match="num_training_steps=10, but takes 1,000"):
        check(lambda o: optimization.get_cosine_schedule_with_warmup(o, 1, 10))


FILE = """
import dataclasses, own_recipes, torch

def task(folder):
    scheduler = lambda optimizer, steps: torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, {})
    return dataclasses.replace(own_recipes.task(folder), scheduler=scheduler)
"""


def config_with_length(tmp_path, monkeypatch, length, n, **options):
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.setattr(own_recipes, "RECORDS", [])
    (tmp_path / "cosine.py").write_text(FILE.format(length))
    config = config_of("adamw,linear,all", n, tmp_path / "run", **options)
    return dataclasses.replace(config, task=str(tmp_path / "cosine.py"))


def test_a_stored_run_with_a_wrong_length_resumes(tmp_path, monkeypatch):
    config = config_with_length(tmp_path, monkeypatch, 3, 2)
    with monkeypatch.context() as earlier, stopped_in_second_epoch():
        earlier.setattr("hvd_gossip.train.own_recipe.find_wrong_length", lambda *_: None)
        run.simulate(config)
    about = tmp_path / "run/about.json"
    about.write_text(json.dumps(json.loads(about.read_text()) | {"rules": 3}))
    with pytest.warns(UserWarning, match="T_max=3, but takes 12 steps"):
        run.simulate(config)
    assert len(log.read(tmp_path / "run/metrics.jsonl")) == 3


def test_an_elastic_run_with_a_fixed_length_survives_a_resize(tmp_path, monkeypatch):
    config = config_with_length(tmp_path, monkeypatch, 15, 2, elastic=True, steps_per_epoch=0)
    with stopped_in_second_epoch():
        run.simulate(config)
    with pytest.warns(UserWarning, match="T_max=15, but takes 30 steps"):
        folder = run.simulate(dataclasses.replace(config, n=1))
    assert len(log.read(folder / "metrics.jsonl")) == 3
