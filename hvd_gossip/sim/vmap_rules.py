"""Faster rules for some layers under `vmap` on a GPU.

PyTorch's rule splits BatchNorm into three passes, and returns float32 under autocast. Ours makes one call.

`vmap` turns the convolutions of r replicas into one grouped convolution on `[batch, r * channels, height, width]`.
PyTorch's rules for the layers between them move the replicas to the front, which transposes all activations. If the
model has its channels last, ours keep the images of all replicas in one tensor of that format.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor
from torch.overrides import TorchFunctionMode

from hvd_gossip.utils.torch_internals import is_in_one_transform, rebatch, tree_leaves, unbatch

__all__ = ["VmapRules", "has_channels_last"]


def has_channels_last(parameters: Iterable[Tensor]) -> bool:
    """Return whether a model stores kernels with their channels last."""
    kernels = (parameter for parameter in parameters if parameter.dim() == 4 and not parameter.is_contiguous())
    return any(kernel.is_contiguous(memory_format=torch.channels_last) for kernel in kernels)


class VmapRules(TorchFunctionMode):
    """Applies the rules directly inside `vmap`. A rule returns None to leave a call to PyTorch.

    Args:
        channels_last: whether the model stores its kernels in this format.
    """

    def __init__(self, channels_last: bool) -> None:
        super().__init__()
        self._rules = CHANNELS_LAST_RULES if channels_last else RULES

    def __torch_function__(self, function: Any, types: Any, arguments: Any = (), options: Any = None) -> Any:
        options = options or {}
        rule = self._rules.get(function)
        if rule and arguments and is_in_one_transform() and (count := count_replicas((arguments, options))):
            result = rule(count, *arguments, **options)
            if result is not None:
                return result
        return function(*arguments, **options)


def count_replicas(arguments: Any) -> int:
    """Return the number of replicas in the arguments of a call, or 0 if all share them."""
    tensors = (unbatch(leaf) for leaf in tree_leaves(arguments) if isinstance(leaf, Tensor))
    return next((len(tensor) for tensor in tensors if tensor is not None), 0)


def is_image(value: Any) -> bool:
    """Return whether a replica sees a value as a batch of images."""
    return isinstance(value, Tensor) and value.dim() == 4 and value.layout == torch.strided


def of_each(tensor: Tensor, count: int) -> Tensor:
    """Return the values of all replicas, `[replicas, …]`, even if they share them."""
    values = unbatch(tensor)
    return tensor.expand(count, *tensor.shape) if values is None else values


def joined_vector(vector: Tensor | None, count: int) -> Tensor | None:
    """Return one value per channel of `joined` images."""
    return None if vector is None else of_each(vector, count).flatten().contiguous()


def as_pixels(images: Tensor, count: int) -> Tensor:
    """Return a view of shape `[batch, height, width, replicas, channels]`."""
    return of_each(images, count).permute(1, 3, 4, 0, 2)


def from_pixels(pixels: Tensor) -> Tensor:
    """Undo `as_pixels`."""
    return rebatch(pixels.permute(0, 3, 4, 1, 2), 1)


def joined(images: Tensor, count: int) -> Tensor:
    """Return channels-last images with the channels of all replicas. This is a view if a rule has made them."""
    return as_pixels(images, count).contiguous().flatten(3).permute(0, 3, 1, 2)


def separated(images: Tensor, count: int) -> Tensor:
    """Undo `joined`."""
    return rebatch(images.unflatten(1, (count, -1)), 1)


def conv2d(
    count: int,
    images: Tensor,
    weight: Tensor,
    bias: Tensor | None = None,
    stride: Any = 1,
    padding: Any = 0,
    dilation: Any = 1,
    groups: int = 1,
) -> Tensor | None:
    if not is_image(images):
        return None
    kernels = of_each(weight, count).permute(0, 1, 3, 4, 2).contiguous().flatten(0, 1).permute(0, 3, 1, 2)
    outputs = F.conv2d(joined(images, count), kernels, None, stride, padding, dilation, groups * count)
    if bias is not None:
        # cuDNN adds it separately too, and the compiler of PyTorch 2.11 fails on a convolution with a reshaped bias.
        outputs = outputs + of_each(bias, count).reshape(-1, 1, 1).to(outputs.dtype)
    return separated(outputs, count)


def batch_norm(
    channels_last: bool,
    count: int,
    inputs: Tensor,
    running_mean: Tensor | None,
    running_var: Tensor | None,
    weight: Tensor | None = None,
    bias: Tensor | None = None,
    training: bool = False,
    momentum: float = 0.1,
    eps: float = 1e-5,
) -> Tensor | None:
    written = [unbatch(vector) for vector in (running_mean, running_var) if training and vector is not None]
    # An update would be lost in a copy.
    if any(values is None or not values.is_contiguous() for values in written):
        return None
    mean, variance, scale, shift = (joined_vector(v, count) for v in (running_mean, running_var, weight, bias))
    if channels_last and is_image(inputs):
        together = joined(inputs, count)
    else:
        together = of_each(inputs, count).transpose(0, 1).flatten(1, 2).contiguous()
    return separated(F.batch_norm(together, mean, variance, scale, shift, training, momentum, eps), count)


def pool(function: Callable[..., Tensor], count: int, images: Tensor, *arguments: Any, **options: Any) -> Tensor | None:
    """Apply a function that treats each channel by itself."""
    if not is_image(images):
        return None
    return separated(function(joined(images, count), *arguments, **options), count)


def pad(count: int, images: Tensor, pad: Sequence[int], mode: str = "constant", value: Any = None) -> Tensor | None:
    if not is_image(images) or mode != "constant" or len(pad) not in (2, 4, 6):
        return None
    pixels = [*pad, 0, 0, 0, 0][:4]
    channels = pad[4:] or [0, 0]
    return from_pixels(F.pad(as_pixels(images, count), [*channels, 0, 0, *pixels], mode, value))


def cat(count: int, parts: Sequence[Tensor], dim: int = 0, **options: Any) -> Tensor | None:
    if options or dim not in (1, -3) or not all(map(is_image, parts)):
        return None
    return from_pixels(torch.cat([as_pixels(part, count) for part in parts], dim=-1))


def contiguous(count: int, images: Tensor, memory_format: Any = None) -> Tensor | None:
    """`vmap` refuses this memory format."""
    if not is_image(images) or memory_format != torch.channels_last:
        return None
    return separated(joined(images, count), count)


RULES: dict[Any, Callable[..., Tensor | None]] = {F.batch_norm: partial(batch_norm, False)}
CHANNELS_LAST_RULES: dict[Any, Callable[..., Tensor | None]] = {
    F.conv2d: conv2d,
    F.batch_norm: partial(batch_norm, True),
    F.pad: pad,
    torch.cat: cat,
    Tensor.contiguous: contiguous,
    **{function: partial(pool, function) for function in (F.avg_pool2d, F.max_pool2d, F.adaptive_avg_pool2d)},
}
