"""Any composition of unusual layers is simulated, resumed and exported as plain PyTorch trains it."""

import io

import pytest
import torch
from hypothesis import given, settings, strategies as st
from model_zoo import LAYERS, WIDTH
from plain_training import check_model, recalibrated, stopped_in_second_epoch, train_plainly, zoo_config
from torch import nn
from torch.nn.functional import cross_entropy

from hvd_gossip.sim import Simulator, probe
from hvd_gossip.train.export import export
from hvd_gossip.train.run import simulate

BATCHED = {"linear", "norm", "frozen", "FrozenNorm", "SharedNorm", "TrainingOnlyNorm", "Tied", "InPlace"}


@pytest.mark.slow
@settings.get_profile("costly")
@given(st.lists(st.sampled_from(sorted(LAYERS)), min_size=1, max_size=4), st.sampled_from([3, 4]))
def test_composed_layers_train_as_in_plain_pytorch(tmp_path_factory, layers, n):
    # The statistics behind this layer depend on its attributes, which the reference does not carry over.
    name = "+".join(sorted(layers, key=lambda layer: layer == "WarmUp"))
    folder = tmp_path_factory.mktemp("composed")
    with stopped_in_second_epoch():
        simulate(zoo_config(name, n, folder / "run"))
    simulate(zoo_config(name, n, folder / "run"))
    expected = recalibrated(name, n, train_plainly(name, n))
    check_model(name, folder / "run/merged.pt", expected)
    check_model(name, export(folder / "run", folder / "exported.pt"), expected)


def network(name):
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(WIDTH, WIDTH), LAYERS[name](), nn.Linear(WIDTH, 3)).double()


def sgd(parameters):
    return torch.optim.SGD(parameters, lr=0.1, momentum=0.9)


@pytest.mark.sampled(5)
@pytest.mark.parametrize("name", sorted(LAYERS.keys() - {"dropout", "LayerDrop"}))
def test_the_simulator_keeps_the_state_of_each_replica(name):
    """The simulator finds by itself whether it may use vmap. Probes and a checkpoint change nothing."""
    source = torch.Generator().manual_seed(1)
    inputs = torch.randn(4, 3, 5, WIDTH, generator=source, dtype=torch.float64)
    labels = torch.randint(3, (4, 3, 5), generator=source)
    sim, resumed = (Simulator(network(name), 3, sgd, algorithm="solo", uneven=True) for _ in range(2))
    for step in range(4):
        probe(sim, (inputs[step], labels[step]), 0.1)
        sim.step((inputs[step], labels[step]))
        if step == 1:
            torch.save(sim.state_dict(), file := io.BytesIO())
            resumed.load_state_dict(torch.load(io.BytesIO(file.getvalue()), weights_only=True))
            sim = resumed
    if name in BATCHED:
        assert sim.gradients.obstacle is None
    for index in range(3):
        model = network(name)
        optimizer = sgd(model.parameters())
        for step in range(4):
            optimizer.zero_grad()
            cross_entropy(model(inputs[step, index]), labels[step, index]).backward()
            optimizer.step()
        torch.testing.assert_close(sim.stack.replica(index).state_dict(), model.state_dict())


def test_chunks_that_would_lose_state_are_given_up_with_a_warning():
    sim = Simulator(network("Reassigned"), 2, sgd, algorithm="solo", chunk=2)
    with pytest.warns(UserWarning, match="chunk=2 has no effect.*assigns or resizes a buffer"):
        sim.step((torch.ones(2, 5, WIDTH, dtype=torch.float64), torch.zeros(2, 5, dtype=torch.int64)))
    assert sim.stack.module_buffers["1.mean"].all()


def test_a_model_that_unfreezes_parameters_is_refused():
    model = network("frozen")
    model.register_forward_pre_hook(lambda module, _: module.requires_grad_() and None)
    sim = Simulator(model, 2, sgd, algorithm="solo")
    with pytest.raises(ValueError, match="unfreezes '1.weight'"):
        sim.step((torch.ones(2, 5, WIDTH, dtype=torch.float64), torch.zeros(2, 5, dtype=torch.int64)))


def test_dicts_are_batched_like_tuples():
    inputs, labels = torch.randn(3, 5, WIDTH, dtype=torch.float64), torch.randint(3, (3, 5))
    expected = Simulator(network("norm"), 3, sgd).step((inputs, labels))
    listed = [{"input": x, "y": y} for x, y in zip(inputs, labels, strict=True)]
    for batches in ({"input": inputs, "y": labels}, listed):
        sim = Simulator(network("norm"), 3, sgd, lambda f, batch: cross_entropy(f(input=batch["input"]), batch["y"]))
        assert torch.equal(sim.step(batches), expected) and sim.gradients.obstacle is None
