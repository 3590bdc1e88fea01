"""The driver: options, one training loop for ranks and simulated replicas, checkpoints, records."""

from hvd_gossip.compat.aliases import keep_old_names
from hvd_gossip.train.options import TrainConfig

__all__ = ["TrainConfig"]

keep_old_names(__name__)
