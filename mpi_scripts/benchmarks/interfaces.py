"""Time each interface beside its plain rival, on a small and a large input.

    mpirun -n 2 python mpi_scripts/benchmarks/interfaces.py [--parts hook lightning] [--seconds 5]

The inputs are two BERT classifiers with AdamW and two short sequences per rank, so that communication counts. Rivals
take turns, and times are medians. FSDP shards a replica over half of the ranks. The driver trains an MLP and
ResNet-20 on `digits` instead. `bench_simulator.py` times the simulator.
"""

from __future__ import annotations

import argparse
import logging
import statistics
import tempfile
import time
import warnings
from collections.abc import Callable, Mapping
from copy import deepcopy
from functools import partial
from itertools import accumulate, pairwise
from pathlib import Path
from typing import Any

import lightning
import torch
import torch.distributed as dist
import transformers
from lightning.pytorch.strategies import DDPStrategy, Strategy
from torch import Tensor, nn
from torch.distributed.algorithms.model_averaging.utils import average_parameters
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader

import hvd_gossip.torch as hvd
from hvd_gossip import tasks
from hvd_gossip.bench import methods
from hvd_gossip.bench.measure import Candidate, measure
from hvd_gossip.comm.runtime import world
from hvd_gossip.comm.transport import horovod
from hvd_gossip.ddp import Int4State, int4_hook
from hvd_gossip.torch.lightning import GossipStrategy
from hvd_gossip.torch.transformers import GossipTrainer
from hvd_gossip.train import run
from hvd_gossip.train.options import TrainConfig
from hvd_gossip.train.records import log

__all__ = ["main"]

SIZES = {"small": (2, 64), "large": (12, 256)}
"""The layers and the width of the models, which have 0.2 and 10 million parameters."""
MODELS = {"small": "mlp", "large": "resnet20"}
LENGTHS = {"small": 1, "large": 1 << 20}
"""The values in a collective operation."""
BATCH_SIZE = 2
VOCABULARY = 1000
FITTED_STEPS = 24
"""The length of one run of a trainer. The first third is not timed."""
ADAMW = partial(torch.optim.AdamW, lr=1e-4, fused=True)

Times = dict[str, float]
"""Seconds by name. The first entry is the rival."""


def create_model(size: str) -> nn.Module:
    layers, width = SIZES[size]
    torch.manual_seed(0)
    config = transformers.BertConfig(
        vocab_size=VOCABULARY,
        hidden_size=width,
        num_hidden_layers=layers,
        num_attention_heads=2,
        intermediate_size=4 * width,
    )
    return transformers.BertForSequenceClassification(config)


def create_samples(count: int) -> list[dict[str, Tensor]]:
    rows = torch.randint(VOCABULARY, (count, 8), generator=torch.Generator().manual_seed(hvd.rank()))
    return [{"input_ids": row, "labels": row[0] % 2} for row in rows]


def time_calls(calls: Mapping[str, Callable[[], Any]], seconds: float) -> Times:
    candidates = [Candidate(name, call) for name, call in calls.items()]
    return {timing.name: timing.median for timing in measure(world.current(), candidates, seconds, 0.1)}


def time_methods(chosen: Mapping[str, methods.Method], size: str, seconds: float) -> Times:
    trainings = {name: method(create_model(size), ADAMW) for name, method in chosen.items()}
    batch = torch.utils.data.default_collate(create_samples(BATCH_SIZE))

    def loss(outputs: Any, labels: Tensor) -> Tensor:
        return nn.functional.cross_entropy(outputs.logits, labels)

    steps = {name: partial(training.step, loss, *batch.values()) for name, training in trainings.items()}
    times = time_calls(steps, seconds)
    for training in trainings.values():
        training.finish()
        training.free()
    return times


def time_runs(runs: Mapping[str, Callable[[list[float]], None]], seconds: float) -> Times:
    """Return the median step of trainers, which append the time to a list after each step."""
    ranks = world.current()
    steps: dict[str, list[float]] = {name: [] for name in runs}
    end = time.monotonic() + seconds
    while ranks.bcast(time.monotonic() < end):
        for name, fit in runs.items():
            ends: list[float] = []
            fit(ends)
            steps[name] += [after - before for before, after in pairwise(ends[FITTED_STEPS // 3 :])]
    return {name: max(ranks.allgather(statistics.median(times))) for name, times in steps.items()}


def time_hook(size: str, seconds: float) -> Times:
    hooked = partial(methods.data_parallel, hook=int4_hook)
    chosen = {
        "DDP": methods.data_parallel,
        "the hook, exact": partial(hooked, state=Int4State()),
        "the hook in 4 bits": partial(hooked, state=Int4State(compression="int4")),
    }
    return time_methods(chosen, size, seconds)


def time_adpsgd(size: str, seconds: float) -> Times:
    chosen = {"DDP": methods.data_parallel, "AD-PSGD": partial(methods.gossip, graph="ring", algorithm="adpsgd")}
    return time_methods(chosen, size, seconds)


def shard(mesh: DeviceMesh, method: methods.Method, model: Any, local: methods.MakeOptimizer) -> methods.Training:
    for unit in (*model.bert.encoder.layer, model):
        fully_shard(unit, mesh=mesh)
    return method(model, local)


def time_fsdp(size: str, seconds: float) -> Times:
    mesh = init_device_mesh("cpu", (2, hvd.size() // 2), mesh_dim_names=("replicate", "shard"))
    chosen = {
        "HSDP": partial(shard, mesh, methods.alone),
        "FSDP, the mean": partial(shard, mesh["shard"], methods.default),
        "FSDP, gossip": partial(shard, mesh["shard"], methods.gossip),
    }
    return time_methods(chosen, size, seconds)


def fit_with_lightning(create_strategy: Callable[[], Strategy], size: str, ends: list[float]) -> None:
    class Classifier(lightning.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.model = create_model(size)

        def training_step(self, batch: dict[str, Tensor]) -> Tensor:
            return self.model(**batch).loss

        def on_train_batch_end(self, *_: object) -> None:
            ends.append(time.perf_counter())

        def configure_optimizers(self) -> torch.optim.Optimizer:
            return ADAMW(self.parameters())

    strategy = create_strategy()
    trainer = lightning.Trainer(
        accelerator="cpu",
        strategy=strategy,
        devices=hvd.size() if isinstance(strategy, DDPStrategy) else "auto",
        max_epochs=1,
        use_distributed_sampler=False,
        barebones=True,
    )
    samples: Any = create_samples(FITTED_STEPS * BATCH_SIZE)
    trainer.fit(Classifier(), DataLoader(samples, BATCH_SIZE))


def time_lightning(size: str, seconds: float) -> Times:
    strategies = {
        "DDPStrategy": DDPStrategy,
        "Lightning, the mean": GossipStrategy,
        "Lightning, gossip": partial(GossipStrategy, algorithm="gossip"),
    }
    return time_runs({name: partial(fit_with_lightning, create, size) for name, create in strategies.items()}, seconds)


def fit_with_trainer(trainer_class: type[transformers.Trainer], size: str, ends: list[float]) -> None:
    class Clock(transformers.TrainerCallback):
        def on_step_end(self, *_: object, **__: object) -> None:
            ends.append(time.perf_counter())

    with tempfile.TemporaryDirectory() as folder:
        arguments = transformers.TrainingArguments(
            folder,
            per_device_train_batch_size=BATCH_SIZE,
            max_steps=FITTED_STEPS,
            use_cpu=True,
            save_strategy="no",
            disable_tqdm=True,
            ddp_find_unused_parameters=False,
        )
        samples = create_samples(FITTED_STEPS * BATCH_SIZE * hvd.size())
        trainer = trainer_class(create_model(size), arguments, train_dataset=samples, callbacks=[Clock()])
        trainer.remove_callback(transformers.PrinterCallback)
        trainer.train()


def time_trainer(size: str, seconds: float) -> Times:
    trainers = {"Trainer with DDP": transformers.Trainer, "GossipTrainer": GossipTrainer}
    return time_runs({name: partial(fit_with_trainer, trainer, size) for name, trainer in trainers.items()}, seconds)


def fit_with_ddp(size: str, ends: list[float]) -> None:
    task = tasks.load("digits")
    training = methods.data_parallel(task.models[MODELS[size]](), partial(torch.optim.SGD, lr=0.01, momentum=0.9))
    for indices in torch.randperm(len(task.train)).split(BATCH_SIZE)[:FITTED_STEPS]:
        training.step(task.loss, *task.train.__getitems__(indices.tolist()))
        ends.append(time.perf_counter())


def fit_with_driver(algorithm: str, size: str, ends: list[float]) -> None:
    """Train three short epochs, and spread the time that each one records evenly over its steps."""
    ranks = world.current()
    durations = []
    with tempfile.TemporaryDirectory() as own:
        config = TrainConfig(algorithm=algorithm, model=MODELS[size], epochs=3, progress="none", merge=False)
        config.run = ranks.bcast(own)
        config.steps_per_epoch = FITTED_STEPS // 3
        config.data.batch_size = BATCH_SIZE
        run.build_trainer(config, ranks).run()
        ranks.barrier("write the records")
        records = log.read(Path(config.run) / "metrics.jsonl")
        ranks.barrier("read the records")
    for record in records:
        durations += [record["seconds"] / record["steps_taken"]] * record["steps_taken"]
    ends += accumulate(durations)


def time_driver(size: str, seconds: float) -> Times:
    runs = {f"train, {name}": partial(fit_with_driver, name, size) for name in ("mean", "gossip")}
    return time_runs({"a loop with DDP": partial(fit_with_ddp, size), **runs}, seconds)


def time_averaged(size: str, seconds: float) -> Times:
    model = create_model(size)

    def average_with_torch() -> None:
        own = deepcopy(model.state_dict())
        average_parameters(model.parameters(), dist.group.WORLD)
        model.load_state_dict(own)

    def average() -> None:
        with hvd.averaged(model):
            pass

    return time_calls({"average_parameters": average_with_torch, "hvd.averaged": average}, seconds)


def time_collective(operation: str, size: str, seconds: float) -> Times:
    """Time ours before Horovod starts, because its polling thread would slow ours down."""
    arguments = (torch.ones(LENGTHS[size]), 0) if operation == "broadcast" else (torch.ones(LENGTHS[size]),)
    ours = time_calls({f"hvd.{operation}": partial(getattr(hvd, operation), *arguments)}, seconds / 2)
    library = horovod.start(world.current())
    rival = time_calls({"Horovod": partial(getattr(library, operation), *arguments)}, seconds / 2)
    horovod.stop()
    return rival | ours


PARTS: dict[str, Callable[[str, float], Times]] = {
    "hook": time_hook,
    "lightning": time_lightning,
    "trainer": time_trainer,
    "fsdp": time_fsdp,
    "driver": time_driver,
    "averaged": time_averaged,
    "adpsgd": time_adpsgd,
    **{operation: partial(time_collective, operation) for operation in ("allreduce", "allgather", "broadcast")},
}


def main() -> None:
    """Print the time of each interface, and its ratio to the rival's."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=list(PARTS))
    parser.add_argument("--sizes", nargs="+", choices=SIZES, default=list(SIZES))
    parser.add_argument("--seconds", type=float, default=5.0, help="for each part and size")
    options = parser.parse_args()
    warnings.simplefilter("ignore")
    logging.disable(logging.WARNING)
    hvd.init()
    hvd.init_process_group()
    if hvd.rank() == 0:
        print(f"{'interface':20} {'input':6} {'ms':>8} {'ratio':>6}  rival")
    for part in options.parts:
        for size in options.sizes:
            (rival, baseline), *ours = PARTS[part](size, options.seconds).items()
            for name, seconds in ours if hvd.rank() == 0 else ():
                print(f"{name:20} {size:6} {1e3 * seconds:8.2f} {seconds / baseline:6.2f}  {rival}", flush=True)


if __name__ == "__main__":
    main()
