"""The package's own arithmetic ignores autocast, TF32 and oneDNN's bfloat16 mode."""

import pytest
import torch
from reduced_precision import SETTINGS, RoundedFactors, reduced_precision, sketch_errors
from torch import nn

from hvd_gossip.algorithms import LocalOptimizer
from hvd_gossip.compression.low_rank import LowRank
from hvd_gossip.mixing import products
from hvd_gossip.sim import EventSimulator, Simulator
from hvd_gossip.sim.compute_times import ComputeTimes


@pytest.mark.parametrize("dtype", [torch.float32, torch.complex64], ids=str)
@pytest.mark.parametrize("shape", [(3, 40, 25), (25, 3, 40), (40, 200, 3), (0, 3, 4), (3, 0, 4)], ids=str)
def test_products_in_blocks_are_exact(monkeypatch, shape, dtype):
    monkeypatch.setattr(products, "BLOCK_VALUES", 100)
    rows, inner, columns = shape
    a = torch.randint(1000, (rows, inner)).to(dtype)
    b = torch.randint(50, (columns, inner)).to(dtype).T
    expected = a @ b
    total = torch.ones(columns, rows, dtype=dtype).T
    with reduced_precision("medium"), RoundedFactors(), torch.autocast("cpu"):
        assert torch.equal(products.matmul(a, b), expected)
        products.add_product_(total, a, b, -1.0)
    assert torch.equal(total, 1 - expected)


@pytest.mark.parametrize("setting", SETTINGS)
def test_a_sketch_shows_a_small_difference_between_replicas(setting):
    with reduced_precision(setting), RoundedFactors():
        read, added = sketch_errors("cpu", 128)
        # The script's own products are still rounded.
        assert torch.mm(torch.full((1, 1), 1025.0), torch.ones(1, 1)) == 1024
    assert read < 0.01
    assert added < 1e-5


@pytest.mark.parametrize("has_autocast", [False, True])
def test_the_low_rank_compressor_keeps_a_matrix_of_its_rank(has_autocast):
    torch.manual_seed(0)
    x = torch.outer(torch.randn(30), torch.randn(30)).flatten()
    out = torch.empty_like(x)
    compressor = LowRank(rank=1)
    with torch.autocast("cpu") if has_autocast else reduced_precision("medium"), RoundedFactors():
        compressor.decode(compressor.encode(x, 0), out, 0)
    torch.testing.assert_close(out, x)


def test_the_dot_product_of_an_algorithm_ignores_autocast():
    with torch.autocast("cpu"):
        assert LocalOptimizer(print).dot([torch.tensor([1024.0, 1.0])], [torch.ones(2)]).tolist() == [1025]


@pytest.mark.parametrize(
    "options",
    [
        {"graph": "ring"},
        {"graph": "star", "algorithm": "dpsgd", "compression": "fp16"},
        {"graph": "ring", "algorithm": "choco:compressor=low_rank"},
        {"graph": "ring", "algorithm": "choco:compressor=fp16"},
        {"graph": "ring", "algorithm": "adpsgd", "compression": "fp16"},
        {"algorithm": "adaptive_period:period=2,initial=2"},
        {"algorithm": "gossip:delay=true", "compression": "int4"},
    ],
    ids=str,
)
def test_a_simulated_step_inside_autocast_is_the_same_but_the_optimizer_sees_it(options):
    def train(has_autocast):
        torch.manual_seed(0)
        seen = set()

        class Recording(torch.optim.SGD):
            def step(self):
                seen.add(torch.is_autocast_enabled("cpu"))
                super().step()

        # Autocast changes neither this model nor its loss.
        simulator = Simulator(
            nn.LayerNorm(8),
            4,
            lambda parameters: Recording(parameters, lr=0.1),
            lambda model, inputs, targets: (model(inputs) - targets).square().mean(),
            **options,
        )
        inputs, targets = torch.randn(2, 4, 5, 8)
        with torch.autocast("cpu", enabled=has_autocast):
            if simulator.algorithm.asynchronous:
                times = ComputeTimes(4, "constant:seconds=0.1", [], 0)
                EventSimulator(simulator, lambda rank: (inputs[rank], targets[rank]), times).run(12)
            else:
                for _ in range(5):
                    simulator.step((inputs, targets))
        assert seen == {has_autocast}
        return simulator.buffers[0]

    assert torch.equal(train(True), train(False))
