"""Fine-tune distilgpt2 with the default, the 4-bit hook and gossip, beside DistributedDataParallel and its own hooks.

python mpi_scripts/benchmarks/slow_hosts.py --mbit 1000 python mpi_scripts/benchmarks/fine_tuning.py
python mpi_scripts/benchmarks/slow_hosts.py --mbit 1000 --torchrun mpi_scripts/benchmarks/fine_tuning.py

This needs `pip install transformers`. The hosts have no way out, so run the script once with `--steps 0` and without
them, which downloads the model. All methods get the same batches of Python's help topics.
"""

from __future__ import annotations

import argparse
import gc
import time
from contextlib import nullcontext
from functools import partial
from pydoc_data.topics import topics

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks
from transformers import AutoModelForCausalLM, AutoTokenizer

import hvd_gossip.torch as hvd
from hvd_gossip.bench import methods
from hvd_gossip.bench.workload import rate_factor
from hvd_gossip.comm.runtime import world
from hvd_gossip.compression.fingerprints import checksums
from hvd_gossip.ddp import Int4State, int4_hook
from hvd_gossip.tasks.text import cross_entropy
from hvd_gossip.utils.allocator import keep_freed_memory

MODEL = "distilbert/distilgpt2"
ALONE = "alone"
WITHOUT_MPI: dict[str, methods.Method] = {
    ALONE: methods.alone,
    "ddp": methods.data_parallel,
    "fp16": partial(methods.data_parallel, hook=default_hooks.fp16_compress_hook),
    "bf16": partial(methods.data_parallel, hook=methods.bf16_hook),
    "int4_hook": lambda model, local: methods.data_parallel(model, local, int4_hook, Int4State()),
    **{f"power_sgd_{rank}": partial(methods.power_sgd, rank=rank) for rank in (1, 4, 16, 64)},
}
LATE = "late_steps"
"""So short a run ends before gossip delays a step. This method skips the slow start, which can harm the loss."""
METHODS = WITHOUT_MPI | {
    "default": methods.default,
    "gossip": methods.gossip,
    LATE: partial(methods.gossip, algorithm="gossip:tolerance=1e9"),
}
LENGTH = 64
TEST_SEQUENCES = 48
UNTIMED_STEPS = 2
"""In these, DDP rebuilds its buckets and our methods allocate their buffers."""


class LanguageModel(nn.Module):
    """Returns the logits. Dropout is off, so that the methods differ less by chance."""

    def __init__(self, is_local: bool) -> None:
        super().__init__()
        dropouts = dict.fromkeys(["attn_pdrop", "embd_pdrop", "resid_pdrop"], 0.0)
        self.model = AutoModelForCausalLM.from_pretrained(MODEL, local_files_only=is_local, **dropouts)
        self.train()

    def forward(self, tokens: Tensor) -> Tensor:
        return self.model(tokens, use_cache=False).logits


def sequences(is_local: bool) -> Tensor:
    """Return the text in shuffled sequences of tokens, each with one more token for the targets."""
    tokenizer = AutoTokenizer.from_pretrained(MODEL, local_files_only=is_local, model_max_length=10**9)
    tokens = torch.tensor(tokenizer(" ".join(" ".join(topics.values()).split())).input_ids)
    rows = tokens.unfold(0, LENGTH + 1, LENGTH)
    return rows[torch.randperm(len(rows), generator=torch.Generator().manual_seed(0))]


def train(name: str, rows: Tensor, steps: int, rate: float) -> tuple[float, float, bool]:
    """Return the mean seconds of a step, the test loss of the mean model, and whether the replicas are equal."""
    rank = dist.get_rank()
    size = dist.get_world_size()
    model = LanguageModel(is_local=True)
    training = METHODS[name](model, partial(torch.optim.AdamW, lr=rate, fused=True))
    assert training.optimizer
    batches = rows[TEST_SEQUENCES + rank :: size]
    start = 0.0
    for step in range(steps):
        if step == 1 and name == LATE:
            methods.allow_late_steps(training.optimizer)
        if step == UNTIMED_STEPS:
            dist.barrier()
            start = time.perf_counter()
        training.optimizer.param_groups[0]["lr"] = rate * rate_factor((step + 0.5) / steps)
        batch = batches[step % len(batches)][None]
        training.step(cross_entropy, batch[:, :-1], batch[:, 1:])
    training.finish()
    dist.barrier()
    seconds = (time.perf_counter() - start) / (steps - UNTIMED_STEPS)
    replicas = [None] * size
    dist.all_gather_object(replicas, tuple(checksums(model.parameters())))
    with nullcontext() if name in WITHOUT_MPI else hvd.averaged(model), torch.no_grad():
        test = rows[rank:TEST_SEQUENCES:size]
        loss = cross_entropy(model(test[:, :-1]), test[:, 1:])
    dist.all_reduce(loss)
    return seconds, loss.item() / size, len(set(replicas)) == 1


def main() -> None:
    """Print each method's step, the part of it beyond that of ranks which train alone, and its test loss."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--steps", type=int, default=30)
    parser.add_argument("--lr", type=float, default=1e-4)
    choices = list(WITHOUT_MPI if dist.is_torchelastic_launched() else METHODS)
    parser.add_argument("--methods", nargs="+", choices=choices, default=choices)
    options = parser.parse_args()
    if options.steps <= UNTIMED_STEPS:
        LanguageModel(is_local=False)
        sequences(is_local=False)
        return
    if dist.is_torchelastic_launched():
        dist.init_process_group("gloo")
    else:
        hvd.init()
        methods.start_gloo(world.current())
    torch.set_num_threads(1)
    keep_freed_memory()
    if not dist.is_initialized() or dist.get_world_size() == 1:
        raise SystemExit("this benchmark needs several ranks and Gloo")
    rows = sequences(is_local=True)
    computation = 0.0
    for name in dict.fromkeys([ALONE, *options.methods]):
        seconds, loss, are_equal = train(name, rows, options.steps, options.lr)
        gc.collect()
        computation = seconds if name == ALONE else computation
        if dist.get_rank() == 0:
            times = f"step {seconds:.2f} s, beyond computation {seconds - computation:.2f} s"
            print(f"{name:12} {times}, loss {loss:.4f}, replicas {'equal' if are_equal else 'differ'}", flush=True)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
