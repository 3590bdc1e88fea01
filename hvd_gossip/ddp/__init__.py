"""The 4-bit mean gradient as a hook of DistributedDataParallel and of FSDP2. It needs no MPI."""

from hvd_gossip.balance.loader import BalancedLoader
from hvd_gossip.comm.transport import torch_group
from hvd_gossip.ddp.hooks import int4_hook, register_fsdp_hook
from hvd_gossip.ddp.state import Int4State
from hvd_gossip.utils import inherited_garbage, signals

__all__ = ["BalancedLoader", "Int4State", "int4_hook", "register_fsdp_hook"]

# Scripts create their process group before their hook, and NCCL reads this setting only once.
torch_group.keep_launch_order()

inherited_garbage.freeze_in_children()
# A script with the hook need not call `hvd.init`.
signals.relay_stop_requests()
