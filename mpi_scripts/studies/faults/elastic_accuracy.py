"""Train on Fashion-MNIST while the job goes from 2 to 4 to 3 to 4 emulated hosts, and compare with 4 fixed hosts.

    python mpi_scripts/studies/faults/elastic_accuracy.py

Two hosts are added, one is withdrawn and returns, and then the host of rank 0 dies and returns. The script needs root
and Debian's package dataset-fashion-mnist. It uses the MPI of the active environment.
"""

from __future__ import annotations

import argparse
import json
import re
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.data import BatchSampler

import hvd_gossip.torch as hvd
from hvd_gossip.tasks.fashion_mnist import fashion_mnist

sys.path.append(str(Path(__file__).parents[3] / "tests" / "jobs"))
from elastic_jobs import Cluster, cluster

BATCH_SIZE = 64
EPOCHS = 4
COMMIT_STEPS = 10
SIZES = (2, 4, 3, 4, 3, 4)
"""Each of these numbers of hosts gets an equal part of the schedule."""
DEATH = 4
"""The stage that a death begins."""


def train_on_rank(options: argparse.Namespace) -> None:
    """Train an MLP with AdamW, and count how often each sample is used."""
    hvd.init()
    torch.manual_seed(options.seed)
    task: Any = fashion_mnist(options.folder)
    length = len(task.train)
    model = nn.Sequential(nn.Flatten(), nn.Linear(784, 64), nn.ReLU(), nn.Linear(64, 10))
    optimizer = hvd.DistributedOptimizer(torch.optim.AdamW(model.parameters()), algorithm=options.algorithms[0])
    sampler = hvd.elastic.ElasticSampler(task.train, seed=options.seed)

    @hvd.elastic.run
    def train(state: Any) -> None:
        while sampler.epoch < EPOCHS:
            for number, indices in enumerate(BatchSampler(sampler, BATCH_SIZE, drop_last=False)):
                progress = (sampler.epoch + sampler.processed_num / length) / EPOCHS
                if options.on_rank == "changing":
                    wait_for_hosts(state, int(progress * len(SIZES)))
                optimizer.param_groups[0]["lr"] = 1.5e-3 * hvd.size() ** 0.5 * (1 - progress)
                optimizer.zero_grad()
                F.cross_entropy(model(task.train.inputs[indices]), task.train.labels[indices]).backward()
                optimizer.step()
                sampler.record_batch(number, BATCH_SIZE)
                state.uses[sampler.epoch] += hvd.allgather(torch.tensor(indices)).bincount(minlength=length)
                if number % COMMIT_STEPS == 0:
                    state.commit()
            sampler.set_epoch(sampler.epoch + 1)

    uses = torch.zeros(EPOCHS, length, dtype=torch.int8)
    state: Any = hvd.elastic.TorchState(model, optimizer, sampler=sampler, uses=uses)
    train(state)
    with hvd.averaged(model), torch.no_grad():
        accuracy = (model(task.test.inputs).argmax(1) == task.test.labels).float().mean().item()
    if hvd.rank() == 0:
        missed = (state.uses == 0).sum(1).tolist()
        repeated = (state.uses - 1).clamp(min=0).sum(1).tolist()
        Path("result").write_text(json.dumps({"accuracy": accuracy, "missed": missed, "repeated": repeated}))


def wait_for_hosts(state: Any, stage: int) -> None:
    """Ask for the hosts of a stage, and wait for them. Otherwise the run would be over before they have started."""
    request = Path(f"stage {stage}")
    # A death takes the job back to the end of the stage before.
    while hvd.size() != SIZES[stage] and not (stage == DEATH - 1 and Path(f"stage {DEATH}").exists()):
        request.touch()
        time.sleep(0.2)
        state.check_host_updates()


def change_hosts(hosts: Cluster) -> None:
    """Give the job the hosts of each stage when it asks for them."""
    for stage, size in list(enumerate(SIZES))[1:]:
        hosts.wait_for((hosts.folder / f"stage {stage}").exists)
        if stage == DEATH:
            hosts.kill(1)
        elif stage == DEATH + 1:
            hosts.revive(1)
        else:
            hosts.list(*range(1, size + 1))


def run_job(options: argparse.Namespace, algorithm: str, kind: str) -> None:
    """Run a job on fixed or changing hosts, and print its result."""
    with tempfile.TemporaryDirectory() as name, cluster(4, Path(name)) as hosts:
        first = SIZES[0] if kind == "changing" else 4
        hosts.list(*range(1, first + 1))
        program = ["python", __file__, "--on_rank", kind, "--algorithms", algorithm]
        program += ["--seed", options.seed, "--folder", options.folder]
        hosts.launch(f"--min-np {first} --blacklist-cooldown-range 1 1", *program)
        if kind == "changing":
            change_hosts(hosts)
        if hosts.finish():
            sys.exit(hosts.output)
        result = json.loads((hosts.folder / "result").read_text())
        sizes = " ".join(re.findall(r"with (\d+) ranks on", hosts.output))
    samples = f"samples missed in each epoch {result['missed']}, repeated {result['repeated']}"
    print(f"{algorithm:7} hosts {sizes:12} accuracy {result['accuracy']:.2%}, {samples}", flush=True)


def main() -> None:
    """Run the jobs, or be one of their ranks."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--algorithms", nargs="+", default=["auto", "gossip"])
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--folder", default="/usr/share/datasets/fashion-mnist")
    parser.add_argument("--on_rank", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.on_rank:
        train_on_rank(options)
        return
    for algorithm in options.algorithms:
        for kind in ("fixed", "changing"):
            run_job(options, algorithm, kind)


if __name__ == "__main__":
    main()
