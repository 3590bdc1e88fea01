"""What a step of gossip costs on a pretended GPU."""

import copy
import gc
import threading
from functools import partial
from types import SimpleNamespace

import pytest
import torch
from gpu_costs import COUNTING_RANK, counted_costs
from jobs.scripts.forced_plans import always_delay
from mean_scripts import assert_equal_on_all_ranks, pretend_nodes
from pretended_cuda import check_groups, pretended_cuda
from torch import nn

from hvd_gossip import torch as hvd
from hvd_gossip.algorithms import look_ahead
from hvd_gossip.graphs.analysis import methods
from hvd_gossip.mean_gradients import buckets
from hvd_gossip.utils import accelerator

pytestmark = pytest.mark.some_on_four_ranks

TENSORS, LENGTH = 8, 1024
PARAMETERS = TENSORS * LENGTH


def costs_of_a_step(costs, wrap):
    """Return the bytes per parameter and the peak in copies of the model of a settled step."""
    before = costs.allocated
    parameters = [nn.Parameter(torch.zeros(LENGTH, device="cuda")) for _ in range(TENSORS)]
    optimizer = wrap(torch.optim.AdamW(parameters, fused=True))
    generator = torch.Generator().manual_seed(hvd.rank())
    for step in range(7):
        optimizer.zero_grad()
        gradients = [torch.randn(LENGTH, generator=generator).to("cuda") for _ in parameters]
        torch.autograd.backward(parameters, gradients)
        del gradients
        gc.collect()
        costs.uses_triton = step == 6 and hvd.rank() == COUNTING_RANK
        costs.reset()
        optimizer.step()
        if hasattr(optimizer, "gossip"):
            optimizer.gossip.cancel_pending()
    copies = (costs.peak - before) / (4 * PARAMETERS)
    return SimpleNamespace(bytes=costs.bytes.total() / PARAMETERS, copies=copies, optimizer=optimizer)


@pytest.mark.sampled(2)
@pytest.mark.ranks(2, 4, 8, reason="one rank sends nothing")
@pytest.mark.parametrize("nodes", ["two", "one for each rank"])
def test_the_costs_of_a_late_step(here, nodes, monkeypatch):
    per_node = here.size // 2 if nodes == "two" else 1
    pretend_nodes(monkeypatch, [rank // per_node * per_node for rank in range(here.size)])
    always_delay(monkeypatch.setattr)
    # The tensors of a real model are longer than these limits.
    monkeypatch.setattr(buckets, "MIN_BUCKET_LENGTH", 64)
    monkeypatch.setattr(look_ahead, "MIN_CHUNK_LENGTH", 1)
    monkeypatch.setattr(look_ahead, "MAX_KEPT_LENGTH", 64)
    with pretended_cuda(monkeypatch) as cuda, counted_costs(monkeypatch) as costs:
        hvd.init()
        torch.cuda.set_device(here.rank)
        plain = costs_of_a_step(costs, lambda optimizer: optimizer)
        ours = costs_of_a_step(costs, partial(hvd.DistributedOptimizer, algorithm="gossip"))
        assert ours.optimizer.gossip.feedback.is_delayed
        check_groups(here, cuda)
        hvd.shutdown()
    if here.rank != COUNTING_RANK:
        return
    of_mean = methods.KERNEL_BYTES / per_node + methods.CHECK_BYTES
    assert ours.bytes - plain.bytes == pytest.approx(of_mean + methods.LATE_BYTES, rel=0.1 if per_node == 1 else 0.3)
    # Each rank keeps the old and the new rounding error of its share of the mean.
    assert ours.copies - plain.copies <= 3.4 + 2.7 / here.size


@pytest.mark.sampled(4)
@pytest.mark.ranks(2, 4, reason="one rank sends nothing")
@pytest.mark.parametrize("kind", [torch.optim.SGD, torch.optim.AdamW])
@pytest.mark.parametrize("compression", ["none", "int4"])
def test_late_steps_obey_nccl(here, kind, compression, monkeypatch):
    def train(device):
        parameters = [nn.Parameter(torch.zeros(100, device=device)) for _ in range(3)]
        options = {"algorithm": "gossip:delay=true", "compression": compression}
        optimizer = hvd.DistributedOptimizer(kind(parameters, lr=0.1), **options)
        generator = torch.Generator().manual_seed(hvd.rank())
        for _ in range(8):
            optimizer.zero_grad()
            (torch.cat(parameters) - torch.randn(300, generator=generator).to(device)).square().sum().backward()
            nn.utils.clip_grad_norm_(parameters, 1.0)
            optimizer.step()
        assert optimizer.gossip.feedback.is_delayed
        optimizer.gossip.cancel_pending()
        return torch.cat(parameters).detach().cpu()

    always_delay(monkeypatch.setattr)
    with pretended_cuda(monkeypatch) as cuda:
        hvd.init()
        torch.cuda.set_device(here.rank)
        on_gpu = train("cuda")
        check_groups(here, cuda)
        expected = train("cpu")
        hvd.shutdown()
    assert (on_gpu - expected).norm() < (0.1 if compression == "int4" else 1e-5) * expected.norm()


class Loop:
    """A plain loop with clipping, whose first weight gets no gradient."""

    def __init__(self, device):
        self.parameters = [nn.Parameter(torch.ones(100, device=device)) for _ in range(3)]
        optimizer = torch.optim.AdamW(self.parameters, lr=0.1, weight_decay=0)
        self.optimizer = hvd.DistributedOptimizer(optimizer, algorithm="gossip:delay=true")
        self.generator = torch.Generator().manual_seed(hvd.rank())

    def step(self, before_step=lambda: None):
        """Return whether the step was late."""
        targets = accelerator.to_device(torch.randn(299, generator=self.generator), self.parameters[0].device)
        self.optimizer.zero_grad()
        (torch.cat(self.parameters)[1:] - targets).square().sum().backward()
        nn.utils.clip_grad_norm_(self.parameters, 1.0)
        before_step()
        self.optimizer.step()
        return self.optimizer.gossip.feedback.is_delayed

    def values(self):
        with hvd.averaged(nn.ParameterList(self.parameters)):
            return torch.cat(self.parameters).detach().cpu()


@pytest.fixture
def late_gpu(here, monkeypatch):
    always_delay(monkeypatch.setattr)
    with pretended_cuda(monkeypatch) as cuda:
        hvd.init()
        torch.cuda.set_device(here.rank)
        yield cuda
        check_groups(here, cuda)
        hvd.shutdown()


@pytest.mark.ranks(2, 4, reason="one rank sends nothing")
def test_the_script_of_a_late_step_never_waits_for_the_gpu(late_gpu, monkeypatch):
    on_gpu = Loop("cuda")
    for _ in range(5):
        on_gpu.step()
    waiting_threads = []
    wait = late_gpu.wait

    def note_wait(*arguments):
        waiting_threads.append(threading.current_thread().name)
        wait(*arguments)

    with monkeypatch.context() as patch:
        patch.setattr(late_gpu, "wait", note_wait)
        patch.setattr(late_gpu, "is_behind", True)
        assert all(on_gpu.step() for _ in range(4))
    assert set(waiting_threads) == {"hvd_gossip exchange"}
    values = on_gpu.values()
    on_cpu = Loop("cpu")
    for _ in range(9):
        on_cpu.step()
    torch.testing.assert_close(values, on_cpu.values())
    excess_losses = [loop.optimizer.gossip.feedback.excess_loss for loop in (on_gpu, on_cpu)]
    assert excess_losses[0] == pytest.approx(excess_losses[1], rel=1e-3)


@pytest.mark.ranks(2, 4, reason="one rank sends nothing")
def test_late_steps_resume_and_join_while_the_gpu_is_behind(late_gpu):
    def train(device, resumes):
        loop = Loop(device)
        for step in range(7 + 2 * hvd.rank()):
            loop.step()
            if resumes and step == 4:
                loop.optimizer.load_state_dict(copy.deepcopy(loop.optimizer.state_dict()))
        hvd.join()
        values = loop.values()
        # The ranks shut down with this step's mean and sums under way.
        assert loop.step()
        return values

    expected = train("cpu", resumes=False)
    late_gpu.is_behind = True
    torch.testing.assert_close(train("cuda", resumes=True), expected)


@pytest.mark.ranks(2, 4, reason="one rank sends nothing")
@pytest.mark.parametrize("editors", ["all", "the last rank"])
@pytest.mark.parametrize("edited", ["weight", "weight through data", "gradient through data"])
def test_a_gpu_finds_edits_and_keeps_them(late_gpu, edited, editors, caplog):
    loop = Loop("cuda")
    weight = loop.parameters[0]
    assert [loop.step() for _ in range(5)][-1]

    def edit():
        if editors == "all" or hvd.rank() == hvd.size() - 1:
            tensors = {"weight": weight.detach(), "weight through data": weight.data}
            tensors.get(edited, weight.grad.data[1:])[0].fill_(7)

    late_gpu.is_behind = True
    are_late = [loop.step(edit), loop.step(), loop.step()]
    late_gpu.is_behind = False
    # Only a write that PyTorch has counted on all ranks is known before the step.
    assert are_late == [(edited, editors) != ("weight", "all"), False, False]
    assert weight[0].item() == (7 if "weight" in edited else 1)
    assert_equal_on_all_ranks(torch.cat(loop.parameters).detach().cpu())
    cause = "writes to the weights" if "weight" in edited else "edits the gradients"
    assert hvd.rank() or any(cause in line for line in caplog.messages)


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
