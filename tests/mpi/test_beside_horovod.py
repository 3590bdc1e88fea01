"""The same script with Horovod's optimizer and with this one, which averages gradients: the same parameters."""

from __future__ import annotations

import pytest
import torch
from torch import nn

from hvd_gossip import torch as hvd
from hvd_gossip.comm.transport import horovod as transport

CASES = {
    "plain": {},
    "sum": {"op": "Sum"},
    "predivided": {"gradient_predivide_factor": 2.0},
    "groups": {"groups": 2},
    "fp16": {"compression": "fp16"},
    "two passes": {"backward_passes_per_step": 2},
    "sparse": {},
    "sparse as dense": {"sparse_as_dense": True},
}
MISTAKES = [
    {"named_parameters": "twice"},
    {"named_parameters": "half"},
    {"named_parameters": "tensors"},
    {"backward_passes_per_step": 0},
    {"groups": 0},
    {"gradient_predivide_factor": 2.0, "op": "Sum"},
]


@pytest.fixture
def horovod(here):
    pytest.importorskip("horovod.torch", reason="Horovod is not installed")
    return transport.start(here)


def build(sparse: bool) -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(nn.Embedding(9, 4, sparse=sparse), nn.Flatten(), nn.Linear(8, 5), nn.Tanh(), nn.Linear(5, 3))


def arguments(module, options) -> dict:
    """Options as this module names them."""
    chosen = dict(options)
    if "op" in chosen:
        chosen["op"] = getattr(module, chosen["op"])
    if "compression" in chosen:
        chosen["compression"] = getattr(module.Compression, chosen["compression"])
    return chosen


def train(module, rank: int, case: str, **more) -> nn.Module:
    """A model after some steps that clip every other gradient by Horovod's recipe."""
    model, sparse = build(case.startswith("sparse")), case.startswith("sparse")
    plain = torch.optim.SGD(
        model.parameters(), lr=0.05, momentum=0.0 if sparse else 0.9, weight_decay=0 if sparse else 0.01
    )
    optimizer = module.DistributedOptimizer(plain, model.named_parameters(), **arguments(module, CASES[case]), **more)
    draw = torch.Generator().manual_seed(rank)
    for step in range(6):
        optimizer.zero_grad()
        for _ in range(CASES[case].get("backward_passes_per_step", 1)):
            tokens, labels = torch.randint(0, 9, (6, 2), generator=draw), torch.randint(0, 3, (6,), generator=draw)
            nn.functional.cross_entropy(model(tokens), labels).backward()
        if step % 2 or sparse:
            optimizer.step()
            continue
        optimizer.synchronize()
        nn.utils.clip_grad_norm_(model.parameters(), 0.5)
        with optimizer.skip_synchronize():
            optimizer.step()
    return model


@pytest.mark.sampled(3)
@pytest.mark.parametrize("case", CASES)
def test_allreduce_and_the_default_give_the_parameters_of_horovods_optimizer(here, horovod, case):
    theirs = train(horovod, here.rank, case).state_dict()
    torch.testing.assert_close(train(hvd, here.rank, case, algorithm="allreduce").state_dict(), theirs)
    # The default adds 16-bit values in float32, and so rounds differently.
    tolerances = {"rtol": 0, "atol": 1e-3} if case == "fp16" else {}
    torch.testing.assert_close(train(hvd, here.rank, case).state_dict(), theirs, **tolerances)


@pytest.mark.parametrize("mistake", MISTAKES, ids=str)
def test_mistakes_raise_the_same_kind_of_error(here, horovod, mistake):
    model = build(sparse=False)
    names = {
        "twice": [("a", parameter) for parameter in model.parameters()],
        "half": list(model.named_parameters())[:2],
        "tensors": list(model.parameters()),
    }
    for module in (horovod, hvd):
        options = arguments(module, mistake)
        if "named_parameters" in options:
            options["named_parameters"] = names[options["named_parameters"]]
        with pytest.raises(ValueError):
            module.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), **options)


@pytest.mark.parametrize(
    "options", [{}, {"compression": "int4"}, {"graph": "complete"}, {"algorithm": "allreduce"}], ids=str
)
def test_ranks_of_a_process_set_train_together_and_others_alone(here, options):
    members = list(range(1, here.size, 2))
    process_set = hvd.add_process_set(members)
    model = build(sparse=False)
    optimizer = hvd.DistributedOptimizer(
        torch.optim.SGD(model.parameters(), lr=0.1), process_set=process_set, **options
    )
    for _ in range(3):
        optimizer.zero_grad()
        model(torch.full((2, 2), here.rank)).square().sum().backward()
        optimizer.step()
    vectors = here.comm.allgather(nn.utils.parameters_to_vector(model.parameters()).detach().numpy())
    for rank, vector in enumerate(vectors):
        together = rank in members and here.rank in members
        assert (abs(vector - vectors[here.rank]).max() < 1e-6) == (together or rank == here.rank)
    hvd.remove_process_set(process_set)
