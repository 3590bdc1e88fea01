"""Measure what the trainer costs on CIFAR-10 and ImageNet, beside torchvision and a plain PyTorch loop. Linux only.

    python mpi_scripts/benchmarks/large_tasks.py --cifar10 FOLDER --imagenet FOLDER [--parts input computation]

Each part runs in a new process with one thread. Rivals take turns, and times are medians. The part `input` needs
torchvision and a second core. Only the number and the size of ImageNet's files matter, so they may be hard links.
"""

from __future__ import annotations

import argparse
import json
import multiprocessing
import os
import pickle
import re
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from itertools import count, product
from pathlib import Path
from typing import Any

import torch

from hvd_gossip import tasks
from hvd_gossip.train.backends.loading import BatchKey, BatchReader, Loader, loader_options
from hvd_gossip.utils import allocator

BATCH_SIZE = 16
REPLICAS = 12


def peak_gigabytes() -> float:
    """Return the most memory that this process has used."""
    return int(re.findall(r"VmHWM:\s+(\d+)", Path("/proc/self/status").read_text())[0]) * 1024 / 1e9


def in_turns(actions: dict[Any, Callable[[], Any]], rounds: int, pause: float = 0.0) -> dict[Any, float]:
    """Return the median seconds of each action, without its first call."""
    times: dict[Any, list[float]] = {name: [] for name in actions}
    for _, name in product(range(rounds + 1), actions):
        # Like a training process, this one keeps its core busy during a pause.
        end = time.perf_counter() + pause
        while time.perf_counter() < end:
            torch.ones(256, 256) @ torch.ones(256, 256)
        begin = time.perf_counter()
        actions[name]()
        times[name].append(time.perf_counter() - begin)
    return {name: statistics.median(seconds[1:]) for name, seconds in times.items()}


def in_new_process(function: Callable[..., None], *arguments: Any) -> None:
    """Call a function in a process with its own peak memory."""
    process = multiprocessing.get_context("spawn").Process(target=function, args=arguments)
    process.start()
    process.join()
    if process.exitcode:
        sys.exit(process.exitcode)


def report_cost(name: str, function: Callable[..., Any], *arguments: Any) -> Any:
    """Print the time and the memory of a call, and return its result."""
    before = peak_gigabytes()
    begin = time.perf_counter()
    result = function(*arguments)
    seconds = time.perf_counter() - begin
    print(f"{name}: {seconds:.2f} s, peak {peak_gigabytes():.2f} GB, {before:.2f} GB before", flush=True)
    return result


def receive(path: Path) -> None:
    """Do what a rank does with the task that rank 0 has sent."""
    pickle.loads(path.read_bytes()).train.__getitems__([0])


def measure_memory(options: argparse.Namespace) -> None:
    """Load CIFAR-10."""
    report_cost("loading CIFAR-10", tasks.load, "cifar10", options.cifar10)


def measure_start(options: argparse.Namespace) -> None:
    """List ImageNet, and hand the list to another process."""
    task = report_cost("listing ImageNet on rank 0", tasks.load, "imagenet", options.imagenet)
    path = options.scratch / "task"
    size = path.write_bytes(pickle.dumps(task))
    in_new_process(report_cost, f"{len(task.train):,} files in another process ({size / 1e6:.0f} MB)", receive, path)


def torchvision_batches(task: Any, size: int) -> Iterator[Any]:
    """Yield batches of torchvision's usual pipeline for a task."""
    from PIL import Image
    from torchvision import datasets, transforms

    is_cifar = task.name == "cifar10"
    crop = transforms.RandomCrop(32, padding=4) if is_cifar else transforms.RandomResizedCrop(224)
    normalize = transforms.Normalize([0.5] * 3, [0.25] * 3)
    transform = transforms.Compose([crop, transforms.RandomHorizontalFlip(), transforms.ToTensor(), normalize])
    items = task.train.pixels.permute(0, 2, 3, 1).contiguous().numpy() if is_cifar else task.train.paths
    read = Image.fromarray if is_cifar else datasets.folder.default_loader
    for key in random_keys(task, size):
        yield torch.utils.data.default_collate([(transform(read(items[index])), 0) for index in key.indices])


def random_keys(task: tasks.Task, size: int) -> Iterator[BatchKey]:
    """Yield the same training batches in each call."""
    generator = torch.Generator().manual_seed(0)
    while True:
        yield BatchKey(torch.randint(len(task.train), (size,), generator=generator).tolist(), 0)


def measure_input(options: argparse.Namespace) -> None:
    """Time a batch on one core, and what it costs the training process if a worker keeps up."""
    allocator.keep_freed_memory()
    for name, size in (("cifar10", 128), ("imagenet", 32)):
        task = tasks.load(name, getattr(options, name))
        reader = BatchReader(task, seed=1, channels_last=True)
        own = map(reader.read, random_keys(task, size))
        times = in_turns({"own": own.__next__, "rival": torchvision_batches(task, size).__next__}, 40)
        prefetched = Loader(reader, loader_options(1, 1, 0)).load(random_keys(task, size))
        times |= in_turns({"received": map(touch, prefetched).__next__}, 40, pause=2 * times["own"] + 0.01)
        print(
            f"{name}, batch of {size}: {1e3 * times['own']:.1f} ms, {times['rival'] / times['own']:.2f} times as fast "
            f"as torchvision; with a worker, {1e3 * times['received']:.2f} ms in the training process"
        )


def touch(batch: tuple[torch.Tensor, torch.Tensor]) -> None:
    """Read one number of each page, because shared memory is mapped only when it is used."""
    inputs = batch[0]
    inputs.as_strided((inputs.numel() // 1024,), (1024,)).sum()


def plain_steps(task: tasks.Task, memory_format: torch.memory_format, compiles: bool) -> Iterator[None]:
    """Train on one batch that is already in memory, and pause after as many batches as the simulator has in a step."""
    model = task.models["resnet20"]().to(memory_format=memory_format)
    forward = torch.compile(model) if compiles else model
    optimizer = torch.optim.SGD(model.parameters(), 0.001, momentum=0.9, weight_decay=1e-4)
    inputs, labels = task.train.__getitems__(list(range(BATCH_SIZE)))
    inputs = inputs.contiguous(memory_format=memory_format)
    for step in count(1):
        optimizer.zero_grad()
        task.loss(forward(inputs), labels).backward()
        optimizer.step()
        if step % REPLICAS == 0:
            yield


def own_steps(task: tasks.Task, options: argparse.Namespace, n: int, compiles: bool) -> Iterator[None]:
    """Do the same on a rank or in a simulation, including the loading and augmenting of batches."""
    from hvd_gossip.comm.runtime import world
    from hvd_gossip.train import setup
    from hvd_gossip.train.backends.mpi import MPIBackend
    from hvd_gossip.train.backends.simulated import SimulatedBackend
    from hvd_gossip.train.options import DataConfig, TrainConfig

    data = DataConfig(options.cifar10, BATCH_SIZE, workers=0)
    config = TrainConfig("cifar10", data=data, compile=compiles, device="cpu", run=str(options.scratch / "steps"))
    config.lr.base = 0.001
    parts = setup.build(config, n, task)
    backend = MPIBackend(parts, world.start()) if n == 1 else SimulatedBackend(parts)
    backend.start_epoch(0)
    while backend.load_batches():
        backend.step()
        if n * backend.position % REPLICAS == 0:
            yield


def measure_computation(options: argparse.Namespace) -> None:
    """Train ResNet-20 in every way, all with the allocator's settings of the commands."""
    task = tasks.load("cifar10", options.cifar10)
    allocator.keep_freed_memory()
    loops = {"plain loop": plain_steps(task, torch.contiguous_format, False)}
    for suffix, compiles in (("", False), (", compiled", True)):
        loops[f"plain loop, channels_last{suffix}"] = plain_steps(task, torch.channels_last, compiles)
        loops[f"one rank{suffix}"] = own_steps(task, options, 1, compiles)
        loops[f"{REPLICAS} simulated replicas{suffix}"] = own_steps(task, options, REPLICAS, compiles)
    times = in_turns({name: loop.__next__ for name, loop in loops.items()}, 15)
    best = min(seconds for name, seconds in times.items() if name.startswith("plain"))
    for name, seconds in times.items():
        print(f"{name}: {REPLICAS * BATCH_SIZE / seconds:.0f} images/s, {best / seconds:.2f} of the best plain loop")


def measure_epochs(options: argparse.Namespace) -> None:
    """Simulate 96 replicas on a fortieth of CIFAR-10, and send SIGTERM during the second evaluation."""
    run = options.scratch / "epochs"
    command = [sys.executable, "-m", "hvd_gossip", "simulate", "-n=96", "--task=cifar10", f"--run={run}"]
    command += [f"--data.folder={options.cifar10}", "--data.fraction=0.025", "--data.batch_size=14", "--epochs=2"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout
        print(next(line for line in process.stdout if line.startswith("epoch")), end="")
        record = json.loads((run / "metrics.jsonl").read_text())
        samples = record["test_samples"] + 96 * record["replica_test_samples"]
        time.sleep(record["seconds"] + record["evaluation_seconds"] / 3)
        print(f"{samples:,} samples evaluated; {len(list(run.glob('checkpoints/*')))} checkpoints before the signal")
        begin = time.perf_counter()
        process.terminate()
        status = process.wait()
    saved = [path.parent.name for path in run.glob("checkpoints/*/manifest.json")]
    print(f"exit status {status} after {time.perf_counter() - begin:.1f} s, with the checkpoints {saved}")


PARTS = {
    "memory": measure_memory,
    "start": measure_start,
    "input": measure_input,
    "computation": measure_computation,
    "epochs": measure_epochs,
}


def main() -> None:
    """Run the chosen parts."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--cifar10", required=True, help="the data folder of CIFAR-10")
    parser.add_argument("--imagenet", required=True, help="the data folder of ImageNet")
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=list(PARTS))
    options = parser.parse_args()
    os.environ["OMP_NUM_THREADS"] = "1"
    print(f"PyTorch {torch.__version__}", flush=True)
    with tempfile.TemporaryDirectory() as scratch:
        options.scratch = Path(scratch)
        for part in options.parts:
            in_new_process(PARTS[part], options)


if __name__ == "__main__":
    main()
