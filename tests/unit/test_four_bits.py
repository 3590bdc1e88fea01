"""The 4-bit format of gradients, alone and in the mean of simulated replicas."""

import math
import weakref

import pytest
import torch

from hvd_gossip.mean_gradients import buckets
from hvd_gossip.mean_gradients.buckets import Buckets, Destination
from hvd_gossip.mean_gradients.simulated import FourBitMixer

LENGTH = 64 * 11


def noise(seed, *shape):
    return torch.randn(*shape, generator=torch.Generator().manual_seed(seed))


def mean_of(mixer, gradients):
    rows = gradients.clone()
    mixer.mix([rows])
    assert torch.equal(rows.nan_to_num(), rows[:1].nan_to_num().expand_as(rows))
    return rows[0]


def errors_in_units(mixer, scales, steps):
    """Return the error of each step and value, relative to the standard deviation of the value's mean."""
    errors = []
    for step in steps:
        gradients = noise(step, mixer.size, LENGTH) * scales
        errors.append((mean_of(mixer, gradients) - gradients.mean(0)) / scales * mixer.size**0.5)
    return torch.stack(errors)


@pytest.mark.parametrize("replicas", [2, 8, 40])
@pytest.mark.parametrize("spread", [1, 1e3, 1e8])
def test_the_error_of_a_value_does_not_depend_on_its_neighbors(replicas, spread):
    scales = torch.ones(LENGTH)
    scales[::7] = spread
    scales[3::64] = 1 / spread**0.5
    errors = errors_in_units(FourBitMixer(replicas), scales, range(120))[80:]
    for scale in scales.unique():
        assert errors[:, scales == scale].square().mean().sqrt() < 0.4


def test_what_is_rounded_away_arrives_later():
    errors = errors_in_units(FourBitMixer(4), torch.ones(LENGTH), range(400))
    # Independent errors would add up to twenty times one of them.
    assert errors.sum(0).std() < 1.5 * errors.std()


def test_sizes_follow_a_value_that_changes_its_magnitude():
    mixer = FourBitMixer(4)
    scales = torch.ones(LENGTH)
    errors_in_units(mixer, scales, range(10))
    scales[::64] = 1e4
    scales[1::64] = 1e-2
    errors = errors_in_units(mixer, scales, range(10, 150))[100:]
    for scale in scales.unique():
        assert errors[:, scales == scale].square().mean().sqrt() < 0.4


def test_values_without_a_gradient_are_exactly_zero():
    mixer = FourBitMixer(40)
    for step in range(10):
        is_used = noise(100 + step, LENGTH) > 0
        mean = mean_of(mixer, noise(step, 40, LENGTH) * is_used)
        assert not mean[~is_used].any()
        assert mean[is_used].count_nonzero() > 0.7 * is_used.sum()


@pytest.mark.parametrize("first_step", [0, 5])
@pytest.mark.parametrize("bad", [math.nan, math.inf, -math.inf, 1e6, 1e30])
@pytest.mark.parametrize("where", [slice(5, None, 64), slice(None)], ids=["some", "all"])
def test_a_bad_batch_shows_in_its_mean_and_in_no_later_one(first_step, bad, where):
    mixer = FourBitMixer(4)
    ones = torch.ones(LENGTH)
    for step in range(first_step):
        mean_of(mixer, noise(step, 4, LENGTH))
    gradients = noise(99, 4, LENGTH)
    gradients[1, where] = bad
    mean = mean_of(mixer, gradients)
    torch.testing.assert_close(mean[where], gradients.mean(0)[where], rtol=0.5, atol=0, equal_nan=True)
    assert torch.equal(mean.isfinite(), gradients.mean(0).isfinite())
    errors = errors_in_units(mixer, ones, range(10, 14))
    assert errors.abs().max() < 8
    assert errors[-1].square().mean().sqrt() < 0.6


def test_the_loss_scale_changes_nothing():
    plain, scaled = FourBitMixer(4), FourBitMixer(4)
    for step in range(5):
        gradients = noise(step, 4, LENGTH)
        assert torch.equal(mean_of(scaled, gradients * 2**16), mean_of(plain, gradients) * 2**16)


def test_a_mean_sends_an_eighth_of_the_bytes():
    mixer = FourBitMixer(16)
    mean_of(mixer, noise(0, 16, LENGTH))
    first = mixer.traffic.bytes
    mean_of(mixer, noise(1, 16, LENGTH))
    exact = 2 * 15 / 16 * 4 * LENGTH
    assert first / exact == 0.5
    assert (mixer.traffic.bytes - first) / exact == pytest.approx(4.375 / 32, abs=1e-3)


def test_buckets_cover_each_value_once_and_wait_for_all_their_tensors(monkeypatch):
    monkeypatch.setattr(buckets, "MIN_BUCKET_LENGTH", 64)
    monkeypatch.setattr(buckets, "MAX_BUCKET_LENGTH", 256)
    dtypes = [torch.float32, torch.complex64, torch.bfloat16]
    lengths = [5, 0, 1500, 64, 3, 700, 1, 130, 90]
    parameters = [torch.zeros(length, dtype=dtypes[index % 3]) for index, length in enumerate(lengths)]
    flat = Buckets(parameters, 0.2)
    for index, parameter in enumerate(parameters):
        parameter.grad = torch.full_like(parameter, index + 1)
    copies = list(map(flat.gather, flat.all))
    destination = Destination(flat, [True] * len(lengths), [False] * len(lengths))
    for bucket, values in zip(flat.all, copies, strict=True):
        assert 0 < len(values) <= 512
        assert set(values.unique().tolist()) - {0} <= {index + 1 for index in bucket.members}
        destination.write(bucket, 2 * values)
    destination.close()
    assert all((parameter.grad == 2 * (index + 1)).all() for index, parameter in enumerate(parameters))


@pytest.mark.parametrize("form", [torch.clone, torch.t, torch.conj, torch.Tensor.to_sparse, lambda values: None])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.complex64])
def test_a_gradient_of_any_form_returns_from_its_bucket(form, dtype):
    parameter = torch.zeros(7, 7, dtype=dtype)
    parameter.grad = form(torch.randn(7, 7, dtype=dtype, generator=torch.Generator().manual_seed(0)))
    expected = torch.zeros_like(parameter) if parameter.grad is None else 2 * parameter.grad.to_dense()
    flat = Buckets([parameter], 1)
    (bucket,) = flat.all
    values = flat.gather(bucket)
    destination = Destination(flat, [True], [False])
    destination.write(bucket, 2 * values)
    destination.close()
    assert torch.equal(parameter.grad, expected)


def test_a_bucket_frees_its_views_with_its_vector():
    flat = Buckets([torch.zeros(7, 7), torch.zeros(3)], 1)
    (bucket,) = flat.all
    vector = torch.zeros(bucket.end)
    view = weakref.ref(flat.views(bucket, vector)[0])
    assert flat.views(bucket, vector)[0] is view()
    del vector
    assert view() is None


def test_a_bucket_keeps_nothing_of_its_last_mean():
    parameters = [torch.zeros(2, 3, 2, 2).to(memory_format=torch.channels_last), torch.zeros(3), torch.zeros(5)]
    flat = Buckets(parameters, 1)
    (bucket,) = flat.all
    flat.gather(bucket).fill_(torch.nan)
    parameters[0].grad = torch.arange(24.0).view(2, 3, 2, 2)
    expected = torch.zeros(bucket.end)
    expected[:24] = parameters[0].grad.permute(0, 2, 3, 1).flatten()
    assert torch.equal(flat.gather(bucket), expected)


def test_the_stride_of_a_dimension_of_size_one_does_not_matter():
    flat = Buckets([torch.zeros(4, 1, 3)], 1)
    for strides, is_planned in [((3, 99, 1), True), ((1, 99, 4), False), ((3, 3, 1), True), ((0, 0, 0), False)]:
        assert flat.find_unplanned([0], [torch.empty_strided((4, 1, 3), strides)]) == ([] if is_planned else [0])
