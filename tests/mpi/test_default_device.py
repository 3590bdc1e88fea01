"""Scripts may call `torch.set_default_device("cuda")`. The meta device stands for it, since it holds no values."""

import ast
from pathlib import Path

import pytest
import torch
from gossip_scripts import Script
from torch.utils._device import _device_constructors

import hvd_gossip
from hvd_gossip import torch as hvd

pytestmark = pytest.mark.usefixtures("initialized")
LIBRARY = ("algorithms", "comm", "compression", "metrics", "mixing", "sim", "torch", "utils")


@pytest.mark.ranks(1, reason="this reads the source")
def test_every_new_tensor_names_its_device():
    constructors = {f"torch.{function.__name__}" for function in _device_constructors()}
    root = Path(hvd_gossip.__file__).parent
    for path in (path for folder in LIBRARY for path in (root / folder).rglob("*.py")):
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.Call) and ast.unparse(node.func) in constructors:
                assert "device" in [keyword.arg for keyword in node.keywords], f"{path}:{node.lineno}"


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    "options",
    [
        {"overlap": True},
        {"algorithm": "gossip:delay=true", "compression": "int4"},
        {"algorithm": "allreduce", "allreduce_backend": "gloo"},
        {"algorithm": "choco:gain=false", "graph": "ring"},
    ],
    ids=str,
)
def test_the_default_device_changes_no_result(options):
    def run(device):
        script = Script("sgd", **options)
        inputs = torch.randn(3, 5, dtype=torch.float64, generator=torch.Generator().manual_seed(hvd.rank()))
        with torch.device(device):
            for _ in range(6):
                script.optimizer.zero_grad()
                script.model(inputs).square().mean().backward()
                script.optimizer.step()
            script.load(script.save())
            hvd.broadcast_optimizer_state(script.optimizer)
            hvd.join()
            distance = hvd.consensus_distance(script.model)
            return hvd.allgather_object((distance, hvd.merge(script.model)(inputs).tolist()))

    assert run("meta") == run("cpu")
