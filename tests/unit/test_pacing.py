"""Paced steps: how the padding is spread over the layers, and what counts toward it."""

import itertools

import numpy as np
import pytest
import torch
from torch import nn

from hvd_gossip.bench import pacing
from hvd_gossip.models import SmallGPT


class Clock:
    """A time that passes only when it is told to."""

    def __init__(self, monkeypatch, lateness=0.0):
        self.now = self.busy = 0.0
        self.lateness = lateness
        monkeypatch.setattr(pacing, "time", self)

    def perf_counter(self):
        return self.now

    def thread_time(self):
        return self.busy

    def sleep(self, seconds):
        self.now += seconds + self.lateness

    def compute(self, seconds):
        self.now += seconds
        self.busy += seconds


def layers():
    return nn.Sequential(*(nn.Linear(4, 4, bias=False) for _ in range(4)))


def step(pacer, model, inputs=None):
    pacer.begin_step()
    model(torch.ones(1, 4) if inputs is None else inputs).sum().backward()


def test_gradients_become_ready_one_after_the_other(monkeypatch):
    clock, model, ready = Clock(monkeypatch), layers(), []
    pacer = pacing.Pacer(model, iter([12.0]))
    for parameter in model.parameters():
        parameter.register_post_accumulate_grad_hook(lambda _: ready.append(clock.now))
    step(pacer, model)
    assert ready == pytest.approx([6, 8, 10, 12])


@pytest.mark.parametrize(("way", "expected"), [("compute", 12.0), ("block", 13.0), ("oversleep", 12.2)])
def test_computation_and_late_wake_ups_count_toward_a_step_but_blocking_does_not(monkeypatch, way, expected):
    clock, model = Clock(monkeypatch, lateness=0.2 * (way == "oversleep")), layers()
    pacer = pacing.Pacer(model, iter([12.0]))
    if way != "oversleep":
        model[2].register_forward_pre_hook(lambda *_: (clock.compute if way == "compute" else clock.sleep)(1.0))
    step(pacer, model)
    assert clock.now == pytest.approx(expected)


def test_each_step_has_its_length_although_attention_calls_no_module_for_its_output(monkeypatch):
    clock, model = Clock(monkeypatch), SmallGPT(10, 4, length=3)
    pacer = pacing.Pacer(model, iter([1.0, 2.0, 0.5]))
    for expected in (1.0, 3.0, 3.5):
        step(pacer, model, torch.zeros(1, 3, dtype=torch.int64))
        assert clock.now == pytest.approx(expected)


def test_the_share_of_an_unused_parameter_is_slept_in_the_next_step(monkeypatch):
    clock, model = Clock(monkeypatch), layers()
    model.unused = nn.Parameter(torch.zeros(64))
    pacer = pacing.Pacer(model, itertools.repeat(3.0))
    for _ in range(10):
        step(pacer, model)
    assert clock.now == pytest.approx(10 * 3.0 - 1.0)


def test_lengths_have_the_given_mean_and_spread():
    times = pacing.paced_times(0.1, spread=0.2, slow_rank=3, seed=1, size=4)
    lengths = np.array([times(number) for number in range(3000)])
    assert lengths.mean(axis=0) == pytest.approx([0.3, 0.1, 0.1, 0.1], rel=0.015)
    assert lengths.std(axis=0) == pytest.approx([0.06, 0.02, 0.02, 0.02], rel=0.05)
