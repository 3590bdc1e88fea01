"""Horovod's rules about what may happen between two steps."""

from __future__ import annotations

import copy
import warnings
from functools import partial

import pytest
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

from hvd_gossip import torch as hvd

ALGORITHMS = ["dpsgd", "allreduce"]


def distributed(algorithm="dpsgd", make=lambda p: torch.optim.SGD(p, lr=0.1), **options):
    torch.manual_seed(0)
    module = nn.Linear(3, 2)
    optimizer = hvd.DistributedOptimizer(
        make(module.parameters()), graph="complete", algorithm=algorithm, allreduce_backend="mpi", **options
    )
    return module, optimizer


def backward(module: nn.Module) -> torch.Tensor:
    loss = module(torch.ones(1, 3)).square().sum()
    loss.backward()
    return loss


@pytest.mark.parametrize("algorithm", ALGORITHMS)
@pytest.mark.parametrize("passes", [1, 3])
def test_passes_are_counted_where_there_are_other_ranks(here, algorithm, passes):
    module, optimizer = distributed(algorithm, backward_passes_per_step=passes)
    for _ in range(2):
        for _ in range(passes):
            backward(module)
        optimizer.step()
        optimizer.zero_grad()
    for _ in range(passes):
        backward(module)
    if here.size == 1:
        backward(module)
        return
    with pytest.raises(AssertionError, match=f"more than backward_passes_per_step = {passes} times"):
        backward(module)
    optimizer.step()
    optimizer.set_backward_passes_per_step(passes + 1)
    for _ in range(passes + 1):
        backward(module)


def test_zero_grad_would_lose_gradients_before_a_step(here):
    module, optimizer = distributed()
    backward(module)
    if here.size > 1:
        with pytest.raises(AssertionError, match="call one of them first"):
            optimizer.zero_grad()
        assert module.weight.grad is not None
    optimizer.synchronize()
    optimizer.zero_grad()
    assert module.weight.grad is None


def test_a_loss_for_another_optimizer_leaves_no_gradients_behind(here):
    """As in a GAN, whose discriminator computes the loss of the generator."""
    generator, first = distributed()
    discriminator = nn.Linear(2, 1)
    second = hvd.DistributedOptimizer(torch.optim.SGD(discriminator.parameters(), lr=0.1), graph="complete")
    discriminator(generator(torch.ones(1, 3))).sum().backward()
    if here.size > 1:
        with pytest.raises(AssertionError, match=r"as in a GAN, call loss\.backward\(inputs="):
            second.zero_grad()
    second.synchronize()
    first.step()
    first.zero_grad()
    second.zero_grad()
    discriminator(generator(torch.ones(1, 3))).sum().backward(inputs=list(generator.parameters()))
    first.step()
    second.zero_grad()


def test_a_closure_computes_gradients_as_often_as_it_likes(here):
    def trained(module, optimizer):
        losses = []

        def closure():
            optimizer.zero_grad()
            losses.append(backward(module).item())
            return losses[-1]

        for _ in range(2):
            optimizer.step(closure)
        optimizer.zero_grad()
        return losses, module.weight

    make = partial(torch.optim.LBFGS, lr=0.1, max_iter=4)
    module, optimizer = distributed(make=make)
    plain = copy.deepcopy(module)
    losses, weight = trained(module, optimizer)
    assert len(losses) == 8
    torch.testing.assert_close((losses, weight), trained(plain, make(plain.parameters())), rtol=1e-4, atol=1e-6)


def test_the_last_optimizer_of_a_parameter_counts(here):
    module, first = distributed()
    backward(module)
    first.step()
    second = hvd.DistributedOptimizer(torch.optim.SGD(module.parameters(), lr=0.1), graph="complete")
    for _ in range(3):
        backward(module)
        expected = module.weight - 0.1 * module.weight.grad
        second.step()
        torch.testing.assert_close(module.weight, expected)
    assert (first.gossip.step_count, second.gossip.step_count) == (1, 3)
    if here.size > 1:
        backward(module)
        with pytest.raises(AssertionError, match="more than backward_passes_per_step"):
            backward(module)


def test_parameters_that_are_frozen_by_turns(here):
    """As in a GAN: each optimizer steps while the other's parameters need no gradient."""
    parts = [nn.Linear(3, 3), nn.Linear(3, 1)]
    optimizers = [hvd.DistributedOptimizer(torch.optim.Adam(part.parameters()), graph="ring") for part in parts]
    for step in range(6):
        for index, part in enumerate(parts):
            part.requires_grad_(index == step % 2)
        for optimizer in optimizers:
            optimizer.zero_grad()
        parts[1](parts[0](torch.ones(2, 3))).sum().backward()
        assert [part.weight.grad is not None for part in parts] == [step % 2 == 0, step % 2 == 1]
        optimizers[step % 2].step()


@pytest.mark.parametrize("algorithm", ALGORITHMS)
def test_step_after_synchronize_without_skipping_warns_where_gradients_are_averaged_twice(here, algorithm):
    module, optimizer = distributed(algorithm)
    backward(module)
    optimizer.synchronize()
    if algorithm == "allreduce":
        message = r"optimizer\.step\(\) called without optimizer\.skip_synchronize\(\).* gradients are averaged twice"
        with pytest.warns(UserWarning, match=message) as caught:
            optimizer.step()
        assert caught[0].filename == __file__
    else:
        optimizer.step()  # gossip has no gradients to average again, and nothing to warn of
    backward(module)
    optimizer.synchronize()
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        with optimizer.skip_synchronize():
            optimizer.step()


def test_sums_are_taken_again_without_skipping(here):
    """As by Horovod: a second sum over ranks of what is equal on all of them."""
    module, optimizer = distributed("allreduce", op=hvd.Sum)
    backward(module)
    own = module.bias.grad.clone()
    optimizer.synchronize()
    torch.testing.assert_close(module.bias.grad, own * here.size)
    with pytest.warns(UserWarning, match="averaged twice"):
        optimizer.step()
    torch.testing.assert_close(module.bias.grad, own * here.size**2)


@pytest.mark.parametrize(
    ("groups", "message"),
    [(0, "a positive number"), ("ab", "a positive number"), ([[1]], "contains something else"), (None, "twice")],
)
def test_groups_that_are_none_are_told(here, groups, message):
    module = nn.Linear(2, 1)
    groups = [[module.bias], [module.bias]] if groups is None else groups
    with pytest.raises(ValueError, match=message):
        hvd.DistributedOptimizer(torch.optim.SGD(module.parameters(), lr=0.1), groups=groups)


@pytest.mark.filterwarnings("ignore:None of the inputs")
@pytest.mark.parametrize("depths", [(1, 1, 1), (0, 1), (1, 0), (2, 0, 2)], ids=str)
def test_a_layer_in_several_reentrant_checkpoints_is_in_one_pass(here, depths):
    layer = nn.Linear(3, 3)
    plain = torch.optim.SGD(layer.parameters(), lr=0.1)
    optimizer = hvd.DistributedOptimizer(plain, backward_passes_per_step=2, algorithm="dpsgd")

    def block(x, depth):
        return checkpoint(block, x, depth - 1, use_reentrant=True) if depth else layer(x)

    def one_pass():
        x = torch.ones(3, requires_grad=True)
        for depth in depths:
            x = block(x, depth)
        x.sum().backward()

    for _ in range(2):
        optimizer.step()
        one_pass()
        one_pass()
    if here.size > 1:
        with pytest.raises(AssertionError, match="more than backward_passes_per_step = 2 times"):
            one_pass()


@pytest.mark.filterwarnings("ignore")
@pytest.mark.ranks(2, reason="two ranks show it, and compiling takes long")
def test_compiled_autograd_gives_the_same_step(here):
    (module, optimizer), (plain, reference) = distributed(), distributed()
    with torch._dynamo.config.patch(compiled_autograd=True):
        torch.compile(backward, backend="eager")(module)
    backward(plain)
    optimizer.step()
    reference.step()
    torch.testing.assert_close(module.weight, plain.weight)
