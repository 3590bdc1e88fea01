"""The training script of `dying_hosts.py`, for each method. It runs until it is killed."""

from __future__ import annotations

import argparse
import json
import socket
import time
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

STEP_SECONDS = 0.25
"""The sleep that stands for a GPU's computation."""
SAVE_STEPS = 2
"""Steps from one commit or checkpoint to the next."""
WIDTH = 512


def take_step(model: nn.Module, optimizer: Any) -> None:
    """Train on one random batch."""
    optimizer.zero_grad()
    loss = model(torch.randn(8, WIDTH)).square().mean()
    time.sleep(STEP_SECONDS)
    loss.backward()
    optimizer.step()


def record(step: int, size: int) -> None:
    """Write down that a step is complete, and how many hosts took part."""
    with Path("steps").open("a") as file:
        file.write(json.dumps({"step": step, "size": size, "time": time.monotonic()}) + "\n")


def train_with_commits(model: nn.Module, optimizer: Any, on_failure: str) -> None:
    """Train with `hvd.elastic`."""
    import hvd_gossip.torch as hvd

    hvd.init(on_failure=on_failure)
    optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters())

    @hvd.elastic.run
    def train(state: Any) -> None:
        while True:
            take_step(model, optimizer)
            state.step += 1
            record(state.step, hvd.size())
            if state.step % SAVE_STEPS == 0:
                state.commit()

    train(hvd.elastic.TorchState(model, optimizer, step=0))


def train_with_checkpoints(model: nn.Module, optimizer: Any) -> None:
    """Train with DistributedDataParallel, from the last checkpoint if there is one."""
    dist.init_process_group("gloo", timeout=timedelta(seconds=20))
    checkpoint = Path("checkpoint.pt")
    step = 0
    if checkpoint.exists():
        saved = torch.load(checkpoint)
        model.load_state_dict(saved["model"])
        optimizer.load_state_dict(saved["optimizer"])
        step = saved["step"]
    parallel = nn.parallel.DistributedDataParallel(model)
    while True:
        take_step(parallel, optimizer)
        step += 1
        record(step, dist.get_world_size())
        if step % SAVE_STEPS == 0 and dist.get_rank() == 0:
            torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict(), "step": step}, "new.pt")
            Path("new.pt").rename(checkpoint)


def train_with_torchft(model: nn.Module, optimizer: Any) -> None:
    """Train as one of torchft's replica groups."""
    import torchft

    def load(saved: dict[str, Any]) -> None:
        model.load_state_dict(saved["model"])
        optimizer.load_state_dict(saved["optimizer"])

    host = socket.gethostname()
    store = dist.TCPStore(host, 0, is_master=True, wait_for_workers=False)
    manager = torchft.Manager(
        torchft.ProcessGroupGloo(timeout=timedelta(seconds=1)),
        load,
        lambda: {"model": model.state_dict(), "optimizer": optimizer.state_dict()},
        min_replica_size=1,
        rank=0,
        world_size=1,
        store_addr=host,
        store_port=store.port,
        replica_id=host,
    )

    def average(parameter: torch.Tensor) -> None:
        manager.allreduce(parameter.grad).wait()

    # torchft's own DistributedDataParallel fails an assertion when a peer dies under Gloo.
    for parameter in model.parameters():
        parameter.register_post_accumulate_grad_hook(average)
    managed = torchft.Optimizer(manager, optimizer)
    while True:
        before = manager.current_step()
        take_step(model, managed)
        if manager.current_step() == before + 1:
            record(before + 1, manager.num_participants())


def main() -> None:
    """Train with the method that the command line names."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("method", choices=["commits", "checkpoints", "torchft"])
    parser.add_argument("--on_failure", default="abort")
    options = parser.parse_args()
    model = nn.Linear(WIDTH, WIDTH, bias=False)
    optimizer = torch.optim.AdamW(model.parameters())
    if options.method == "commits":
        train_with_commits(model, optimizer, options.on_failure)
    elif options.method == "checkpoints":
        train_with_checkpoints(model, optimizer)
    else:
        train_with_torchft(model, optimizer)


if __name__ == "__main__":
    main()
