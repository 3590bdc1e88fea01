"""The factors by which replicas on a graph clip their own SGD gradients."""

from functools import partial

import pytest
import torch
from torch import nn

from hvd_gossip.algorithms.feedback import clipping
from hvd_gossip.sim import Simulator

LIMIT = 2.0


def clipped_gradients(gradients):
    """Return what each replica of a ring steps with, given the gradients as rows."""
    model = nn.Linear(gradients.shape[1], 1, bias=False).double()
    sgd = partial(torch.optim.SGD, lr=0.1)
    sim = Simulator(model, len(gradients), sgd, lambda model, x: model(x).sum(), graph="ring", clip_norm=LIMIT)
    sim.step((gradients[:, None],))
    return sim.gradients.views[0][:, 0]


def noise(n, size):
    return size * torch.randn(n, 64, dtype=torch.float64, generator=torch.Generator().manual_seed(n)) / 8


@pytest.mark.parametrize("n", [16, 256])
@pytest.mark.parametrize("outlier", [1e3, 1e5, 1e12])
def test_an_outlier_takes_a_step_of_a_few_times_the_limit(n, outlier):
    gradients = noise(n, 1.0)
    gradients[3] *= outlier
    norms = clipped_gradients(gradients).norm(dim=1)
    assert LIMIT < norms[3] < clipping.MAX_OWN_NORM * (LIMIT + 1)


@pytest.mark.parametrize("size", [0.1, 10.0, 1e4])
def test_ordinary_gradients_get_the_factor_of_their_mean(size):
    gradients = noise(256, size)
    factor = clipping.clip_factor(gradients.mean(dim=0).norm(), LIMIT)
    torch.testing.assert_close(clipped_gradients(gradients), factor * gradients)


def test_a_gradient_near_the_limit_is_no_outlier_among_tiny_ones():
    gradients = noise(256, 1e-3)
    gradients[3] *= 2e3 * LIMIT
    torch.testing.assert_close(clipped_gradients(gradients), gradients)


@pytest.mark.parametrize("start", [0, 5, 2048, 3000, 4096])
def test_the_sketch_of_a_range_is_that_of_all_values_with_zeros_around_it(start, monkeypatch):
    # The signs are cached, and later tests need all of them.
    clipping.signs_on(torch.device("cpu"))
    monkeypatch.setattr(clipping, "CHUNK", 2048)
    matrices = list(torch.randn(2, 6144, dtype=torch.float64).split([7, 0, 5000, 1137], dim=1))
    whole = nn.functional.pad(torch.cat(matrices, dim=1), (start, 100))
    torch.testing.assert_close(clipping.sketch(matrices, whole.dtype, start), clipping.sketch([whole], whole.dtype))
