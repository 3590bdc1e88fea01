"""Forwards."""

from hvd_gossip.torch.optimizer import (  # noqa: F401
    check_can_continue,
    check_can_overlap,
    check_exchange,
    check_groups,
    check_hints,
    check_overlap,
    parameter_names,
)
