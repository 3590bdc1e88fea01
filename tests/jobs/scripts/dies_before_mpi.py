"""Rank 2 dies before it imports the package."""

import os

if os.environ["OMPI_COMM_WORLD_RANK"] == "2":
    os._exit(3)

import hvd_gossip.torch as hvd

hvd.init(on_failure="continue")
