"""The updates of a late step of gossip."""

import math

import numpy as np
import pytest
import torch
from kernel_choice import use_kernels

from hvd_gossip.algorithms.look_ahead import MAX_KEPT_LENGTH, Scratch, inner_product, look_ahead
from hvd_gossip.mixing.kernels import updates
from hvd_gossip.mixing.kernels.tensor_lists import TensorList, real


@pytest.mark.filterwarnings("ignore:optimizer contains a parameter group with duplicate")
def test_a_parameter_that_is_listed_twice_looks_ahead_as_it_steps():
    ahead, plain = (torch.nn.Parameter(torch.ones(3)) for _ in range(2))
    for parameter in (ahead, plain):
        parameter.grad = torch.arange(3.0)
    look_ahead(torch.optim.SGD([ahead, ahead], lr=0.25))
    torch.optim.SGD([plain, plain], lr=0.25).step()
    assert torch.equal(ahead, plain)


@pytest.mark.parametrize("optimizer_class", [torch.optim.AdamW, torch.optim.Adafactor, torch.optim.NAdam])
def test_reused_copies_of_the_state_change_no_bit(optimizer_class):
    def train(scratch):
        torch.manual_seed(0)
        parameters = [torch.nn.Parameter(torch.randn(shape)) for shape in [(3,), (MAX_KEPT_LENGTH, 2), (3,), (2, 2)]]
        optimizer = optimizer_class(parameters, lr=0.1)
        for skipped in (None, None, None, 0, 2, 2, None):
            for index, parameter in enumerate(parameters):
                parameter.grad = None if index == skipped else torch.randn_like(parameter)
            look_ahead(optimizer, 0.5, scratch=scratch)
            optimizer.step()
        return parameters, optimizer.state_dict()["state"]

    torch.testing.assert_close(train(Scratch()), train(None), rtol=0, atol=0)


def test_only_small_copies_are_kept():
    scratch = Scratch()
    first, second = (scratch.copy("a", [torch.full((n,), value) for n in (2, MAX_KEPT_LENGTH + 1)]) for value in (1, 2))
    assert [int(copy[-1]) for copy in (*first, *second)] == [2, 1, 2, 2]


@pytest.mark.filterwarnings("ignore:Sparse")
@pytest.mark.parametrize("layout", [torch.sparse_coo, torch.sparse_csr], ids=str)
def test_the_excess_loss_of_a_sparse_gradient(layout):
    gradient = torch.eye(2).to_sparse(layout=layout)
    assert inner_product([gradient], TensorList([torch.full((2, 2), 3.0)]), TensorList([torch.ones(2, 2)])) == 4


def model_of(seed, dtype):
    """Return tensors of many lengths and layouts, of which the last has a masked logit."""
    generator = torch.Generator().manual_seed(seed)
    shapes = [(2, 3, 4, 5), (4, 6), (), (0,), (1024,), (2500,)]
    kernel, matrix, *others = (torch.randn(shape, generator=generator).to(dtype) for shape in shapes)
    others[-1][7] = -math.inf
    return [kernel.contiguous(memory_format=torch.channels_last), matrix.t(), *others]


@pytest.mark.filterwarnings("ignore:invalid value encountered")
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float64], ids=str)
@pytest.mark.parametrize("kernels", ["c", "triton", "operators"])
def test_the_inner_product_skips_missing_gradients_and_infinite_weights(kernels, dtype, monkeypatch):
    use_kernels(kernels, updates.KERNELS, monkeypatch)
    gradients, ahead, common = (model_of(seed, dtype) for seed in range(3))
    gradients[-1][7] = 0
    gradients[2] = None
    triples = zip(gradients, ahead, common, strict=True)
    expected = sum((g.double() * (y.double() - x.double())).nansum() for g, y, x in triples if g is not None)
    total = inner_product(gradients, TensorList(ahead), TensorList(common))
    # Operators round each of the 3,700 products to the dtype.
    assert total.item() == pytest.approx(expected.item(), abs=1.0 if dtype is torch.bfloat16 else 1e-3)


@pytest.mark.parametrize("keeps_first", [False, True])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
@pytest.mark.parametrize("kernels", ["triton", "operators"])
def test_a_boolean_in_memory_chooses_the_model_that_stays(kernels, dtype, keeps_first, monkeypatch):
    use_kernels(kernels, updates.KERNELS, monkeypatch)
    first, second = model_of(0, dtype), model_of(1, dtype)
    updates.copy_either(TensorList(first), TensorList(second), torch.tensor(keeps_first))
    expected = model_of(0 if keeps_first else 1, dtype)
    assert all(map(torch.equal, first + second, expected + expected))


@pytest.mark.parametrize("rows", [1, 3])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.complex64], ids=str)
@pytest.mark.parametrize("kernels", ["c", "triton", "operators"])
def test_a_sample_has_the_chosen_values_of_each_replica(kernels, dtype, rows, monkeypatch):
    use_kernels(kernels, updates.KERNELS, monkeypatch)
    generator = torch.Generator().manual_seed(0)
    stack = torch.randn(rows, 9000, dtype=dtype, generator=generator)
    transposed = torch.randn(rows, 5, 7, dtype=dtype, generator=generator).mT
    tensors = [stack[:, 100:8100].view(rows, 80, 100), None, transposed, stack[:, :1].real.double()]
    coordinates = updates.Coordinates(np.array([5, 0, 1, 0]), np.array([7, 1, 3, 1]), np.array([1100, 4, 12, 1]))
    expected = []
    for tensor, start, stride, count in zip(tensors, *coordinates, strict=True):
        values = torch.zeros(rows, count) if tensor is None else real(tensor).reshape(rows, -1)
        expected.append(values[:, start::stride][:, :count].float())
    assert torch.equal(updates.sample(TensorList(tensors), coordinates, rows, torch.empty(0)), torch.cat(expected, 1))


def test_an_optimizer_that_fails_ahead_leaves_the_gradients_as_they_were():
    class Failing(torch.optim.SGD):
        def step(self, closure=None):
            raise FloatingPointError

    parameter = torch.nn.Parameter(torch.ones(2))
    gradient = parameter.grad = torch.ones(2)
    with pytest.raises(FloatingPointError):
        look_ahead(Failing([parameter]), 0.5)
    assert parameter.grad is gradient
    assert gradient.tolist() == [1, 1]
