"""Lists of tensors as columns, and the parameters that an optimizer trains."""

import copy
import gc
import weakref
from itertools import count, permutations

import pytest
import torch
from torch import nn

from hvd_gossip.algorithms.feedback.trained import Block, trained_parameters
from hvd_gossip.mixing.kernels import tensor_lists
from hvd_gossip.mixing.kernels.tensor_lists import TensorList, elementwise
from hvd_gossip.utils.tensors import FormCache


@pytest.mark.parametrize("shape", [(5,), (2, 3), (2, 1, 3, 4), (2, 3, 1, 1), (2, 3, 4, 5), (2, 3, 2, 4, 5)])
def test_layouts_are_those_that_pytorch_finds(shape):
    for order in permutations(range(len(shape))):
        dense = torch.empty(shape).permute(order)
        for tensor in (dense, dense[::2], dense[..., ::2]):
            expected = {
                tensor_lists.CONTIGUOUS: tensor.is_contiguous(),
                tensor_lists.CHANNELS_LAST: tensor.is_contiguous(memory_format=torch.channels_last),
                tensor_lists.STACKED: tensor[0].is_contiguous(),
                tensor_lists.STACKED_CHANNELS_LAST: tensor[0].is_contiguous(memory_format=torch.channels_last),
            }
            assert TensorList([tensor]).forms.layouts.tolist() == [sum(filter(expected.get, expected))]


def test_kernels_get_only_tensors_that_are_alike():
    matrix = torch.zeros(2, 3)
    others = [matrix.clone(), None, torch.zeros(2, 6)[:, :3], matrix.double(), torch.zeros(3, 2).T, torch.zeros(2, 2)]
    traversal = elementwise(TensorList([matrix] * 6).forms, TensorList(others).forms)
    assert traversal.rows.tolist() == [1, 1, 2, 0, 0, 0]


def test_a_list_follows_new_memory_and_new_tensors():
    parameter = nn.Parameter(torch.zeros(4))
    tensors = TensorList([parameter, None])
    assert tensors.current() is tensors
    assert TensorList([parameter, None], tensors.outline).outline is tensors.outline
    assert TensorList([parameter[:2], None], tensors.outline).forms.lengths.tolist() == [2, 0]
    parameter.data = torch.zeros(6)
    assert tensors.current().addresses.tolist() == [parameter.data_ptr(), 0]
    assert tensors.current().forms.lengths.tolist() == [6, 0]
    assert TensorList([parameter, None], tensors.outline).forms.lengths.tolist() == [6, 0]


def test_the_caches_keep_no_tensor_alive():
    tensor = torch.zeros(4)
    reference = weakref.ref(tensor)
    outline = TensorList([tensor]).outline
    elementwise(outline.forms)
    del tensor
    gc.collect()
    assert reference() is None


def test_frozen_empty_and_tied_parameters_are_left_out():
    first, frozen, last = (nn.Parameter(torch.zeros(3)) for _ in range(3))
    frozen.requires_grad_(False)
    groups = [{"params": [first, frozen, nn.Parameter(torch.zeros(0))]}, {"params": [nn.Parameter(first.data), last]}]
    block = Block(torch.optim.SGD(groups))
    trained = trained_parameters(block)
    assert trained.positions.tolist() == [0, 4]
    assert trained.groups.tolist() == [0, 1]
    assert trained_parameters(block, {id(frozen)}).positions.tolist() == [1]


def test_a_form_cache_computes_anew_only_after_a_change():
    class Tagged(nn.Parameter):
        pass

    cache = FormCache()
    calls = count()
    parameter = Tagged(torch.ones(2, 3))

    def get(*tensors, key=None):
        return cache.get(tensors, lambda: next(calls), key)

    assert [get(parameter), get(parameter), get(parameter, key=[1]), get(parameter, key=[1])] == [0, 0, 1, 1]
    parameter.data = parameter.data.view(3, 2)
    assert [get(parameter, key=[1]), get(parameter, torch.ones(1)), get(parameter, torch.zeros(1))] == [2, 3, 3]
    assert copy.deepcopy(cache).get([parameter, torch.ones(1)], lambda: "new") == "new"
    reference = weakref.ref(parameter)
    del parameter
    assert reference() is None


def test_new_tensors_get_their_own_addresses_and_forms():
    listed = TensorList([torch.ones(2, 3)])
    for tensor in (torch.ones(2, 3), torch.ones(2, 3), torch.ones(3, 2).t(), torch.ones(2, 3).double()):
        listed = TensorList([tensor], listed.outline)
        assert listed.addresses.tolist() == [tensor.data_ptr()]
        assert listed.forms is TensorList([tensor]).forms
