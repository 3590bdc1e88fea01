"""Horovod's elastic training: ranks come and go, and training continues from the last commit of a state."""

from hvd_gossip.torch.elastic import sampler, state
from hvd_gossip.torch.elastic.running import run
from hvd_gossip.torch.elastic.sampler import ElasticSampler
from hvd_gossip.torch.elastic.state import (
    HostsUpdatedInterrupt,
    ModelStateHandler,
    ObjectState,
    OptimizerStateHandler,
    SamplerStateHandler,
    State,
    StateHandler,
    TorchState,
    get_handler_registry,
    set_handler_registry,
)

__all__ = [
    "ElasticSampler",
    "HostsUpdatedInterrupt",
    "ModelStateHandler",
    "ObjectState",
    "OptimizerStateHandler",
    "SamplerStateHandler",
    "State",
    "StateHandler",
    "TorchState",
    "get_handler_registry",
    "run",
    "sampler",
    "set_handler_registry",
    "state",
]
