"""The estimate of a dry run is quick and right for a slow model too."""

import time

import pytest
import torch

from hvd_gossip.dbench import budgets, estimate
from hvd_gossip.train.options import DataConfig, TrainConfig

SAMPLE_SECONDS = 0.05


@pytest.fixture
def slow_run(monkeypatch):
    """A run whose model takes a known time for each sample, on a clock that nothing else advances."""
    config, task = budgets.resolved(TrainConfig(graph="ring", channels_last=True, data=DataConfig(batch_size=64)), 16)
    now = [0.0]

    def take_time(module, inputs):
        now[0] += SAMPLE_SECONDS * len(inputs[0])

    def build():
        model = torch.nn.Sequential(torch.nn.Conv2d(1, 10, 8), torch.nn.Flatten())
        model.register_forward_pre_hook(take_time)
        return model

    monkeypatch.setitem(task.models, config.model, build)
    monkeypatch.setattr(time, "perf_counter", lambda: now[0])
    return config, task


def test_a_slow_model_is_tried_on_few_samples(slow_run):
    trial = estimate.try_model(*slow_run, full_size=8 * 64)
    # One whole step of eight replicas would take 26 seconds.
    assert time.perf_counter() < 3
    assert trial.sample_seconds == pytest.approx(SAMPLE_SECONDS)
    # The optimizer keeps a momentum for each of the 650 parameters.
    assert trial.model_bytes == trial.state_bytes == 4 * 650
