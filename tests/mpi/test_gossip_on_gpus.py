"""What a step of few-bit gossip costs on a pretended GPU."""

from types import SimpleNamespace

import pytest
import torch
from gpu_costs import COUNTING_RANK, counted_costs
from jobs.scripts.forced_plans import always_delay, never_delay
from mean_scripts import pretend_nodes
from pretended_cuda import check_groups, pretended_cuda
from torch import nn

from hvd_gossip import torch as hvd

TENSORS, LENGTH = 2, 4096
PARAMETERS = TENSORS * LENGTH


def costs_of_a_step(costs, wrap, **options):
    """Return the bytes per parameter, the launches and the peak in copies of the model of a settled step."""
    before = costs.allocated
    parameters = [nn.Parameter(torch.zeros(LENGTH, device="cuda")) for _ in range(TENSORS)]
    optimizer = wrap(torch.optim.AdamW(parameters, **options))
    generator = torch.Generator().manual_seed(hvd.rank())
    for step in range(7):
        for parameter in parameters:
            parameter.grad = torch.randn(LENGTH, generator=generator).to("cuda")
        if step == 5 and hasattr(optimizer, "gossip"):
            # A real model samples 1/512 of its values or less, in every fourth step.
            optimizer.gossip.feedback.state.due = 100
        costs.uses_triton = step == 6 and hvd.rank() == COUNTING_RANK
        costs.reset()
        optimizer.step()
    result = SimpleNamespace(bytes=costs.bytes.total() / PARAMETERS, launches=costs.launches.total())
    result.copies = (costs.peak - before) / (4 * PARAMETERS)
    result.optimizer = optimizer
    return result


@pytest.mark.sampled(3)
@pytest.mark.ranks(2, 4, 8, reason="one rank sends nothing")
@pytest.mark.parametrize(("bits", "delays"), [(4, always_delay), (5, never_delay)])
@pytest.mark.parametrize("nodes", ["two", "one for each rank"])
def test_the_costs_of_a_step(here, nodes, bits, delays, monkeypatch):
    per_node = here.size // 2 if nodes == "two" else 1
    pretend_nodes(monkeypatch, [rank // per_node * per_node for rank in range(here.size)])
    delays(monkeypatch.setattr)
    with pretended_cuda(monkeypatch) as cuda, counted_costs(monkeypatch) as costs:
        hvd.init()
        torch.cuda.set_device(here.rank)
        plain = costs_of_a_step(costs, lambda optimizer: optimizer, foreach=True)
        algorithm = f"adaptive_groups:bits={bits},delay=true"
        ours = costs_of_a_step(costs, lambda plain: hvd.DistributedOptimizer(plain, algorithm=algorithm), foreach=True)
        assert ours.optimizer.gossip.feedback.gain > 1.2
        ours.optimizer.gossip.cancel_pending()
        check_groups(here, cuda)
        hvd.shutdown()
    if here.rank != COUNTING_RANK:
        return
    assert ours.bytes - plain.bytes <= (125 if per_node == 1 else 150)
    # Each rank keeps the rounding error of its share of the mean.
    assert ours.copies - plain.copies <= 3.4 + 1 / here.size


@pytest.mark.ranks(2, 4, reason="one rank sends nothing")
@pytest.mark.parametrize("kind", [torch.optim.SGD, torch.optim.AdamW])
def test_a_graph_with_allreduces_step_sizes_obeys_nccl(here, kind, monkeypatch):
    def train(device):
        parameters = [nn.Parameter(torch.zeros(LENGTH, device=device)) for _ in range(TENSORS)]
        optimizer = hvd.DistributedOptimizer(kind(parameters, lr=0.1), graph="ring")
        generator = torch.Generator().manual_seed(hvd.rank())
        for _ in range(5):
            for parameter in parameters:
                parameter.grad = torch.randn(LENGTH, generator=generator).to(device)
            cuda.waits.clear()
            nn.utils.clip_grad_norm_(parameters, 1.0)
            optimizer.step()
        # Adam's samples are the only values that the host reads.
        assert kind is torch.optim.AdamW or not cuda.waits
        optimizer.gossip.cancel_pending()
        return torch.cat(parameters).detach().cpu()

    with pretended_cuda(monkeypatch) as cuda:
        hvd.init()
        torch.cuda.set_device(here.rank)
        on_gpu = train("cuda")
        check_groups(here, cuda)
        expected = train("cpu")
        hvd.shutdown()
    assert (on_gpu - expected).norm() < 1e-3 * expected.norm()
