"""The updates of a late step of gossip."""

import pytest
import torch

from hvd_gossip.algorithms.look_ahead import inner_product, look_ahead


@pytest.mark.filterwarnings("ignore:optimizer contains a parameter group with duplicate")
def test_a_parameter_that_is_listed_twice_looks_ahead_as_it_steps():
    ahead, plain = (torch.nn.Parameter(torch.ones(3)) for _ in range(2))
    for parameter in (ahead, plain):
        parameter.grad = torch.arange(3.0)
    look_ahead(torch.optim.SGD([ahead, ahead], lr=0.25))
    torch.optim.SGD([plain, plain], lr=0.25).step()
    assert torch.equal(ahead, plain)


@pytest.mark.filterwarnings("ignore:Sparse")
@pytest.mark.parametrize("layout", [torch.sparse_coo, torch.sparse_csr], ids=str)
def test_the_excess_loss_of_a_sparse_gradient(layout):
    gradient = torch.eye(2).to_sparse(layout=layout)
    assert inner_product([gradient], [torch.full((2, 2), 3.0)], [torch.ones(2, 2)]) == 4
