"""One final merge: the mean of the replicas, and BatchNorm's statistics of the data of all ranks."""

from __future__ import annotations

import copy

import pytest
import torch
from torch import nn

from hvd_gossip import torch as hvd
from hvd_gossip.torch.averaging import copy_mean

pytestmark = pytest.mark.prefers_four_ranks


def replica(rank: int) -> nn.Module:
    torch.manual_seed(rank)
    model = nn.Sequential(nn.BatchNorm1d(3), nn.Linear(3, 5), nn.ReLU(), nn.BatchNorm1d(5), nn.Linear(5, 2)).double()
    nn.init.normal_(model[0].weight)
    model[0].running_mean.fill_(100.0 * rank)
    return model


def batches(rank: int, count: int, size: int = 16) -> list[torch.Tensor]:
    """Each rank's data lies elsewhere."""
    generator = torch.Generator().manual_seed(10 + rank)
    return [torch.randn(size, 3, generator=generator, dtype=torch.float64) * (1 + rank) + rank for _ in range(count)]


@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16, torch.float32, torch.float64])
def test_logits_that_are_masked_with_the_lowest_float_stay_finite(here, dtype):
    mask = [torch.finfo(dtype).min, -torch.inf]
    model = nn.ParameterList([torch.tensor([*mask, 2 * here.rank], dtype=dtype)])
    assert hvd.merge(model)[0].tolist() == [*mask, here.size - 1]


def test_parameters_are_the_mean_for_good(here):
    model = replica(here.rank)
    everyone = here.comm.allgather({name: p.detach().numpy() for name, p in model.named_parameters()})
    assert hvd.merge(model) is model
    for name, parameter in model.named_parameters():
        expected = sum(torch.from_numpy(one[name]) for one in everyone) / here.size
        torch.testing.assert_close(parameter.detach(), expected, rtol=0, atol=1e-14)
    assert float(model[0].running_mean[0]) == pytest.approx(100 * (here.size - 1) / 2), "means, where no data is given"
    assert hvd.consensus_distance(model) < 1e-12


def test_statistics_of_the_first_layer_are_those_of_all_data(here):
    """By the law of total variance, as far as ranks differ; with one batch a rank they are exact."""
    model = replica(here.rank)
    data = torch.cat([batch for rank in range(here.size) for batch in batches(rank, 1)])
    hvd.merge(model, batches(here.rank, 1))
    torch.testing.assert_close(model[0].running_mean, data.mean(0), rtol=0, atol=1e-12)
    within = torch.stack([batches(rank, 1)[0].var(0) for rank in range(here.size)]).mean(0)
    between = torch.stack([batches(rank, 1)[0].mean(0) for rank in range(here.size)]).var(0, correction=0)
    torch.testing.assert_close(model[0].running_var, within + between, rtol=0, atol=1e-12)


def test_new_ranks_start_as_the_mean_of_the_others(here):
    """Sums of integers are exact, so that the mean is rounded once."""
    count = max(1, here.size - 1)
    model = nn.BatchNorm1d(3)
    values = torch.arange(3.0) + 7 * torch.arange(here.size)[:, None] ** 2
    model.weight.data.copy_(values[here.rank])
    model.running_mean.copy_(values[here.rank])
    copy_mean(here, model, count)
    expected = values[here.rank] if here.rank < count else (values[:count].double().sum(0) / count).float()
    assert torch.equal(model.weight, expected) and torch.equal(model.running_mean, expected)


def test_all_ranks_hold_one_model_afterwards(here):
    model = replica(here.rank).train()
    hvd.merge(model, batches(here.rank, 3))
    everyone = here.comm.allgather([value.numpy() for value in model.state_dict().values()])
    assert all((one == other).all() for ranks in everyone for one, other in zip(ranks, everyone[0], strict=True))
    assert model.training
    assert int(model[0].num_batches_tracked) == 3 * here.size


def test_ranks_weigh_as_much_as_their_batches(here):
    """As one process that sees all batches would find it; the last rank has none, unless it is alone."""
    counts = [rank + 1 for rank in range(here.size)]
    counts[-1] = counts[-1] if here.size == 1 else 0
    model = replica(here.rank)
    merged = copy.deepcopy(hvd.merge(replica(here.rank)))
    hvd.merge(model, batches(here.rank, counts[here.rank]))
    everything = [batch for rank, count in enumerate(counts) for batch in batches(rank, count)]
    torch.optim.swa_utils.update_bn(everything, merged)
    for index in (0, 3):
        torch.testing.assert_close(model[index].running_mean, merged[index].running_mean, rtol=0, atol=1e-12)
    assert int(model[0].num_batches_tracked) == sum(counts)


def test_equal_data_everywhere_is_what_one_process_finds(here):
    model = replica(0)
    single = copy.deepcopy(model)
    hvd.merge(model, batches(0, 4))
    torch.optim.swa_utils.update_bn(batches(0, 4), single)
    for name, value in single.state_dict().items():
        if not name.endswith("num_batches_tracked"):
            torch.testing.assert_close(model.state_dict()[name], value, rtol=0, atol=1e-12)


def test_a_merge_without_any_data_is_refused(here):
    with pytest.raises(ValueError, match="batches is empty on every rank"):
        hvd.merge(replica(here.rank), [])


def test_a_model_without_batchnorm_needs_no_data(here):
    model = nn.Linear(2, 1)
    nn.init.constant_(model.weight, float(here.rank))
    hvd.merge(model, [])
    assert model.weight.tolist() == [[(here.size - 1) / 2] * 2]


def test_the_mean_inside_averaged_has_the_statistics_of_a_merge_and_leaves_no_trace(here):
    """The same batches give the same model; afterwards replica, counters and random numbers are what they were."""
    model, merged = replica(here.rank), hvd.merge(replica(here.rank), batches(here.rank, 2))
    model.append(nn.Dropout(0.5))
    local, drawn = copy.deepcopy(model.state_dict()), torch.get_rng_state()
    with hvd.averaged(model, batches(here.rank, 2)):
        for name, value in merged.state_dict().items():
            torch.testing.assert_close(model.state_dict()[name], value, rtol=0, atol=1e-12, msg=name)
    for name, value in model.state_dict().items():
        assert torch.equal(value, local[name]), name
    assert torch.equal(torch.get_rng_state(), drawn)


def test_no_batch_on_any_rank_is_refused_everywhere(here):
    model = replica(here.rank)
    local = copy.deepcopy(model.state_dict())
    with pytest.raises(ValueError, match="batches is empty on every rank"), hvd.averaged(model, []):
        pass
    for name, value in model.state_dict().items():
        assert torch.equal(value, local[name]), name
