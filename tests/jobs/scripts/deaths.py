"""Rank 0 dies in a step, and each next rank at a stage of the recovery from the death of the one before it.

Arguments: the stages with commas, and then `train` with its options, or those of an optimizer as JSON.
"""

import json
import os
import signal
import sys

import torch
from forced_plans import always_delay

import hvd_gossip.torch as hvd
from hvd_gossip.cli.main import main
from hvd_gossip.comm.runtime import recovery, world
from hvd_gossip.comm.transport.choice import TransportChoice
from hvd_gossip.torch.engine.mixer_builder import MixerBuilder
from hvd_gossip.torch.engine.runner import OptimizerRunner
from hvd_gossip.torch.engine.surviving import SurvivingRunner

STAGES = {
    "step": (OptimizerRunner, "step", lambda runner, *_: runner.step_count == 5),
    # The rank before this one has died, and still has its number.
    "notice": (world.World, "revoke", lambda _: hvd.rank() == 1),
    "agree": (recovery, "agree", lambda _, succeeded: hvd.rank() == 1 and not succeeded),
    "shrink": (recovery, "shrink", lambda _: hvd.rank() == 1),
    # It is gone.
    "adopt": (world.World, "adopt", lambda ranks, comm: ranks is world.current() and comm.rank == 0),
    "build": (MixerBuilder, "_surviving", lambda *_: hvd.rank() == 0),
    "bind": (TransportChoice, "follow", lambda *_: hvd.rank() == 0),
    "confirm": (recovery, "agree", lambda _, succeeded: hvd.rank() == 0 and succeeded),
    "resume": (recovery, "Loss", lambda *_: hvd.rank() == 0),
    "rejoin": (SurvivingRunner, "_follow_script", lambda own: hvd.rank() == 0 < own.rejoin_step <= own.step_count),
}


def die_before(owner, name, condition):
    function = getattr(owner, name)

    def dying(*arguments, **options):
        if condition(*arguments):
            os.kill(os.getpid(), signal.SIGKILL)
        return function(*arguments, **options)

    setattr(owner, name, dying)


def train(target, width=3, overlap=False, **options):
    """Print the least and the largest bias of the mean model, which each rank draws to its own target."""
    if "delay=true" in options.get("algorithm", ""):
        # The first rank dies before steps would have begun to be late.
        always_delay()
    model = torch.nn.Linear(width, 4)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.25)
    hvd.DistributedOptimizer(optimizer, overlap=model if overlap else None, **options)
    for step in range(60):
        optimizer.zero_grad()
        (0.5 * (model(torch.zeros(width)) - target).square().sum()).backward()
        optimizer.step()
        if step == 20:
            hvd.barrier()
    with hvd.averaged(model):
        sys.stdout.write(json.dumps([hvd.size(), model.bias.min().item(), model.bias.max().item()]) + "\n")


hvd.init(on_failure="continue")
stages = ["step", *sys.argv[1].split(",")]
if hvd.rank() < len(stages):
    die_before(*STAGES[stages[hvd.rank()]])
if sys.argv[2] == "train":
    main(sys.argv[2:])
else:
    train(hvd.rank(), **json.loads(sys.argv[2]))
