"""A script's autocast reaches its own optimizer and closure, but none of the package's arithmetic."""

import pytest
import torch
from torch import nn

from hvd_gossip import torch as hvd

pytestmark = pytest.mark.usefixtures("initialized")


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    ("dtype", "autocast"), [(torch.float32, torch.bfloat16), (torch.bfloat16, torch.float16)], ids=["fp32", "bf16"]
)
@pytest.mark.parametrize(
    "options",
    [
        {"compression": "int4"},
        {"algorithm": "gossip:delay=true", "compression": "int4"},
        {"graph": "ring"},
        {"graph": "ring", "algorithm": "choco:compressor=low_rank"},
        {"graph": "ring", "algorithm": "choco:compressor=fp16"},
        {"algorithm": "adaptive_period:period=2,initial=2"},
    ],
    ids=str,
)
@pytest.mark.filterwarnings("ignore:.*bfloat16")
def test_training_inside_autocast_gives_the_same_bits(options, dtype, autocast):
    def train(has_autocast):
        torch.manual_seed(hvd.rank())
        # Autocast does not change what this model computes.
        model = nn.LayerNorm(8, dtype=dtype)
        optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), **options)
        with torch.autocast("cpu", autocast, enabled=has_autocast):
            for inputs in torch.randn(5, 4, 8, dtype=dtype):
                optimizer.zero_grad()
                (model(inputs) - 1).square().mean().backward()
                optimizer.step()
            distance = hvd.consensus_distance(model)
            with hvd.averaged(model):
                return distance, model.weight.tolist(), model.bias.tolist()

    assert train(True) == train(False)


@pytest.mark.parametrize("options", [{}, {"algorithm": "dpsgd"}], ids=str)
def test_the_optimizer_and_its_closure_keep_autocast(options):
    seen = []

    class Recording(torch.optim.SGD):
        def step(self, closure=None):
            loss = super().step(closure)
            seen.append(torch.is_autocast_enabled("cpu"))
            return loss

    def closure():
        loss = model(torch.ones(2)).sum()
        loss.backward()
        return loss

    model = nn.Linear(2, 1)
    hvd.broadcast_parameters(model.state_dict(), root_rank=0)
    optimizer = hvd.DistributedOptimizer(Recording(model.parameters(), lr=0.1), **options)
    with torch.autocast("cpu"):
        assert optimizer.step(closure).dtype == torch.bfloat16
        assert torch.is_autocast_enabled("cpu")
    assert seen == [True]
