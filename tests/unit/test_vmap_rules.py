"""Our rules for layers under `vmap` give the values of plain replicas, without transposing their images."""

import copy

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.func import functional_call, stack_module_state, vmap

from hvd_gossip.models.densenet import DenseNet
from hvd_gossip.models.resnet import CifarResNet
from hvd_gossip.sim.vmap_rules import VmapRules, has_channels_last

N = 3


class Unusual(nn.Module):
    """Has calls that the rules must adapt to, or leave to PyTorch."""

    def __init__(self):
        super().__init__()
        self.first = nn.Conv2d(3, 4, (3, 2), padding=(2, 1), dilation=2, padding_mode="reflect")
        self.grouped = nn.Conv2d(6, 4, 3, padding="same", groups=2)
        self.plain_norm = nn.BatchNorm2d(4, affine=False)
        self.batch_norm = nn.BatchNorm2d(4, track_running_stats=False)
        self.frozen = nn.BatchNorm2d(4).eval()
        self.last = nn.BatchNorm1d(4)

    def forward(self, images):
        x = self.plain_norm(self.first(images.contiguous(memory_format=torch.channels_last)))
        x = torch.cat([x, torch.ones(len(x), 2, *x.shape[2:], dtype=x.dtype)], 1)
        x = self.batch_norm(self.grouped(F.pad(x, (1, 2, 0, -1), value=0.5)))
        x = self.frozen(torch.cat([x, x.square()], dim=2))
        x = F.conv2d(F.max_pool2d(x, 2), weight=torch.ones(4, 4, 1, 1, dtype=x.dtype)) + self.first(images[0]).mean()
        return self.last(F.adaptive_avg_pool2d(F.pad(x, (0, 1)), 1).flatten(1))


MODELS = {
    "resnet": lambda: CifarResNet((3, 8, 8), 4, 1),
    "densenet": lambda: DenseNet((3, 8, 8), 4, 1, 2),
    "unusual": Unusual,
}


@pytest.mark.parametrize("is_training", [True, False])
@pytest.mark.parametrize("shares_inputs", [True, False])
@pytest.mark.parametrize("name", MODELS)
def test_outputs_gradients_and_statistics_are_those_of_plain_replicas(name, shares_inputs, is_training):
    torch.manual_seed(0)
    replicas = [MODELS[name]().double().to(memory_format=torch.channels_last) for _ in range(N)]
    for replica in replicas:
        for tensor in (*replica.parameters(), *filter(torch.is_floating_point, replica.buffers())):
            tensor.data += torch.rand_like(tensor) / 4
        if not is_training:
            replica.eval()
    inputs = torch.randn(N, 5, 3, 8, 8, dtype=torch.float64)
    parameters, buffers = stack_module_state(replicas)
    template = copy.deepcopy(replicas[0])
    run = vmap(lambda tensors, x: functional_call(template, tensors, x), in_dims=(0, None if shares_inputs else 0))
    with VmapRules(channels_last=True):
        outputs = run(parameters | buffers, inputs[0] if shares_inputs else inputs)
    outputs.sin().sum().backward()
    for index, replica in enumerate(replicas):
        expected = replica(inputs[0 if shares_inputs else index])
        expected.sin().sum().backward()
        torch.testing.assert_close(outputs[index], expected)
        for key, parameter in replica.named_parameters():
            torch.testing.assert_close(parameters[key].grad[index], parameter.grad)
        for key, buffer in replica.named_buffers():
            torch.testing.assert_close(buffers[key][index], buffer)


@pytest.mark.parametrize("shape", [(5, 3), (5, 3, 4), (5, 3, 4, 2)])
def test_batch_norm_keeps_16_bits_in_the_usual_format(shape):
    inputs = torch.randn(N, *shape, dtype=torch.bfloat16)
    mean, variance, weight, bias = vectors = torch.rand(4, N, 3)
    expected = vectors.clone()
    with VmapRules(channels_last=False):
        outputs = vmap(F.batch_norm)(inputs, mean, variance, weight, bias, training=True)
    for index in range(N):
        torch.testing.assert_close(outputs[index], F.batch_norm(inputs[index], *expected[:, index], training=True))
    torch.testing.assert_close(vectors, expected)


def test_the_channels_of_all_replicas_stay_last():
    model = CifarResNet((3, 8, 8), 4, 1).to(memory_format=torch.channels_last).eval()
    with VmapRules(channels_last=True):
        hidden = vmap(lambda x: model.stages(model.stem(x)))(torch.randn(N, 5, 3, 8, 8))
    assert hidden.permute(1, 3, 4, 0, 2).is_contiguous()


def test_shared_statistics_cannot_be_updated():
    with VmapRules(channels_last=True), pytest.raises(RuntimeError, match="running_mean"):
        vmap(nn.BatchNorm2d(3))(torch.randn(N, 5, 3, 2, 2))


def test_only_the_format_of_larger_kernels_tells():
    assert has_channels_last(nn.Conv2d(2, 2, 3).to(memory_format=torch.channels_last).parameters())
    assert not has_channels_last(nn.Conv2d(2, 2, 3).parameters())
    assert not has_channels_last(nn.Conv2d(2, 2, 1).parameters())
