"""Methods with settings of the user's choice, written as `KIND:option=value,…`."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import torch
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks

from hvd_gossip.algorithms.registry import GOSSIP
from hvd_gossip.bench.methods import (
    Method,
    data_parallel,
    default,
    gossip,
    horovod,
    megabytes,
    periodic_average,
    power_sgd,
)
from hvd_gossip.comm.runtime.world import World
from hvd_gossip.comm.transport import horovod as horovod_transport
from hvd_gossip.comm.transport.default_group import start_default_group
from hvd_gossip.mixing.dtypes import COMPRESSION_DTYPES
from hvd_gossip.utils import spec_string
from hvd_gossip.utils.option_checks import check_flag, check_integer

__all__ = ["KINDS", "from_spec", "is_spec"]


def is_spec(text: str) -> bool:
    """Return whether a text describes a method as `KIND:option=value,…`, rather than being a part of a name."""
    kind, colon, _ = text.partition(":")
    return bool(colon) and kind in KINDS


def from_spec(world: World, text: str) -> Method:
    """Return the method that a spec string describes; all ranks call this together.

    Raises:
        ValueError: an option is unknown or invalid, or the method's library is not available.
    """
    method: Method = spec_string.build("method", text, KINDS, world=world)
    return method


def horovod_kind(world: World, fp16: bool = False) -> Method:
    """Return Horovod's optimizer."""
    if not horovod_transport.installed():
        raise ValueError("Horovod is not installed. Build it with mpi_scripts/setup.sh.")
    return partial(horovod, world, fp16=check_flag("fp16", fp16))


def ddp_kind(world: World, fp16: bool = False, buckets: int = 1) -> Method:
    """Return DistributedDataParallel with about so many buckets; by itself it gives a small model only one."""
    hook = default_hooks.fp16_compress_hook if check_flag("fp16", fp16) else None
    check_integer("buckets", buckets)
    start_default_group(world, "gloo")
    return lambda model, local: data_parallel(model, local, hook, bucket_cap_mb=megabytes(model) / buckets)


def power_sgd_kind(world: World, rank: int) -> Method:
    """Return DistributedDataParallel with its PowerSGD hook."""
    check_integer("rank", rank)
    start_default_group(world, "gloo")
    return partial(power_sgd, rank=rank)


def local_sgd_kind(world: World, period: int) -> Method:
    """Return PyTorch's local SGD."""
    check_integer("period", period)
    start_default_group(world, "gloo")
    return partial(periodic_average, period=period)


def diloco_kind(
    world: World, period: int, outer_lr: float = 0.7, outer_momentum: float = 0.9, compression: str = "none"
) -> Method:
    """Return DiLoCo, which PyTorch does not have, as this package implements it."""
    options = {"outer_lr": outer_lr, "outer_momentum": outer_momentum, "compression": compression}
    return gossip_kind(world, spec_string.label("diloco", period=period, **options))


def default_kind(world: World, compression: str = "auto", balanced: bool = False) -> Method:
    """Return `hvd.DistributedOptimizer` without a named method, which averages gradients."""
    spec_string.check_choice("compression", compression, ["auto", *COMPRESSION_DTYPES])
    return partial(default, compression=compression, balanced=check_flag("balanced", balanced))


def gossip_kind(
    world: World,
    algorithm: str = "auto",
    graph: str = "auto",
    compression: str = "auto",
    overlap: bool = False,
    fit_to_link: bool = False,
    balanced: bool = False,
) -> Method:
    """Return `hvd.DistributedOptimizer` with these arguments. "auto" means what it does in `hvd-gossip train`."""
    spec_string.check_choice("compression", compression, ["auto", *COMPRESSION_DTYPES])
    method: Method = partial(
        gossip,
        algorithm=GOSSIP if algorithm == graph == "auto" and not fit_to_link else algorithm,
        graph=graph,
        compression=COMPRESSION_DTYPES.get(compression, compression),
        overlap=check_flag("overlap", overlap),
        fit_to_link=fit_to_link,
        balanced=check_flag("balanced", balanced),
    )
    # Arguments that do not fit together should be reported now, and not after other methods have trained for an hour.
    training = method(nn.Linear(1, 1), torch.optim.SGD)
    training.free()
    if balanced and training.is_asynchronous:
        raise ValueError("balanced=true cannot be combined with an asynchronous algorithm. Remove it.")
    return method


KINDS: dict[str, Callable[..., Method]] = {
    "horovod": horovod_kind,
    "ddp": ddp_kind,
    "power_sgd": power_sgd_kind,
    "local_sgd": local_sgd_kind,
    "diloco": diloco_kind,
    "default": default_kind,
    "gossip": gossip_kind,
}
"""The factories of methods whose options are given in a spec string."""
