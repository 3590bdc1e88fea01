"""The driver: one training loop for ranks and simulated replicas, on three layers.

- What is asked: `options`, checked by `config` and completed by `recipe`.
- Records: `records` and `norms` write and read the run folder, and know no backend.
- Data and replicas: `setup` builds task, algorithm and graph, and `backends` the replicas with their batches.

`run` starts a run, and `trainer` is the loop.
"""

from hvd_gossip.train.options import TrainConfig

__all__ = ["TrainConfig"]
