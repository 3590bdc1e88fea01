"""Times the steps of one method. This changes the process for good, so each measurement needs a new one."""

from __future__ import annotations

import logging
import math
import sys
import time
import warnings
from argparse import Namespace
from collections import Counter
from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from statistics import median
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook

import hvd_gossip.torch as hvd
from emulation import workloads
from emulation.network import Cluster, Group
from emulation.workloads import Workload
from hvd_gossip.algorithms.gossip import Delays
from hvd_gossip.bench import methods
from hvd_gossip.ddp import Int4State, int4_hook
from hvd_gossip.mean_gradients.edits import CHECKED_EVERY
from hvd_gossip.mean_gradients.payoff import MEASURED_STEP
from hvd_gossip.utils import accelerator

WARMUP_STEPS = MEASURED_STEP + 2
"""The first steps compile kernels and run more checks, and then the hook measures its link."""
PROFILED_STEPS = 4
USUAL_STEPS = ("B" * 8 + "".join("L" * run + "B" for run in (1, 2, 4, 7, 11, 6))).ljust(CHECKED_EVERY, "B")
"""Blocking and late steps, of which 48% are late, as in the median of the studies. The runs grow as `Delays` lets them,
until one is cut short and a pause follows."""
Figures = dict[str, Any]
WAITS = ("cudaStreamSynchronize", "cudaEventSynchronize", "cudaDeviceSynchronize")


def alone(cluster: Cluster, workload: Workload) -> methods.Training:
    """Train without communication."""
    return methods.Training(workload.model, workload.optimizer)


def data_parallel(
    cluster: Cluster, workload: Workload, hook: Any = None, state: Callable[[], Any] = lambda: None, **options: Any
) -> methods.Training:
    """Train by DistributedDataParallel, with the options that save the most time and memory."""
    from emulation import job

    job.start_default_group(cluster)
    options |= {"gradient_as_bucket_view": True, "broadcast_buffers": False, "init_sync": False}
    with warnings.catch_warnings():
        # Only recent releases of PyTorch know the new name.
        warnings.filterwarnings("ignore", "`broadcast_buffers` is deprecated")
        return methods.data_parallel(workload.model, lambda _: workload.optimizer, hook, state(), **options)


def power_sgd(cluster: Cluster, workload: Workload, has_one_bucket: bool = False) -> methods.Training:
    """Train by PowerSGD. One bucket gives up overlap, but saves the hook's waits and batches more matrices."""
    state = partial(powerSGD_hook.PowerSGDState, None, 16, start_powerSGD_iter=2, batch_tensors_with_same_shape=True)
    megabytes = 1 + int(methods.megabytes(workload.model)) if has_one_bucket else None
    return data_parallel(cluster, workload, powerSGD_hook.powerSGD_hook, state, bucket_cap_mb=megabytes)


def ours(cluster: Cluster, workload: Workload, **options: Any) -> methods.Training:
    """Train by `hvd.DistributedOptimizer`."""
    hvd.init()
    options |= {"transport": "nccl", "backward_passes_per_step": workload.passes}
    training = methods.gossip(workload.model, lambda _: workload.optimizer, **options)
    return training._replace(finish=training.optimizer.gossip.engine.wait_for_averages)


def gossip(cluster: Cluster, workload: Workload, plan: str) -> methods.Training:
    """Train by gossip, whose steps repeat a plan. The excess loss cannot decide, because the means are emulated."""
    count_step = Delays.count_step

    def count_and_plan(delays: Delays, is_late: bool) -> None:
        count_step(delays, is_late)
        delays.max_run = sys.maxsize
        delays.pause = (2 * plan)[delays.steps % len(plan) :].index("L")

    Delays.count_step = count_and_plan
    Delays.observe = lambda *_: None
    return ours(cluster, workload, algorithm="gossip")


METHODS: dict[str, tuple[str, Callable[[Cluster, Workload], methods.Training]]] = {
    "alone": ("no communication", alone),
    "ddp": ("DDP", data_parallel),
    "ddp_bf16": ("DDP, bf16 hook", partial(data_parallel, hook=methods.bf16_hook)),
    "powersgd": ("PowerSGD, rank 16", power_sgd),
    "powersgd_flat": ("PowerSGD, one bucket", partial(power_sgd, has_one_bucket=True)),
    "mean": ("4-bit mean", partial(ours, algorithm="auto")),
    "hook": ("4-bit hook", partial(data_parallel, hook=int4_hook, state=Int4State)),
    "late": ("gossip, 48% late", partial(gossip, plan=USUAL_STEPS)),
    "all_late": ("gossip, all late (best case)", partial(gossip, plan="L")),
    "ring": ("gossip on a ring", partial(ours, graph="ring")),
    "one_peer": (
        "D-PSGD, one peer, overlap",
        partial(ours, algorithm="dpsgd:order=awc", graph="one_peer_exponential", compression="bf16", overlap=True),
    ),
}
"""The label of each method, and the function that wraps a model."""
RIVALS = ("alone", "ddp", "ddp_bf16", "powersgd", "powersgd_flat")


def step_of(workload: Workload, training: methods.Training, device: torch.device) -> Callable[[], None]:
    """Return a function that takes one step, as an ordinary script does."""
    model = training.forward
    optimizer = training.optimizer
    parameters = list(workload.model.parameters())
    scaler = torch.amp.GradScaler(device.type, init_scale=1.0, enabled=workload.precision == "fp16")
    accumulating = getattr(model, "no_sync", nullcontext)

    def run_pass() -> None:
        loss = workload.loss(model)
        if workload.passes > 1:
            loss = loss / workload.passes
        scaler.scale(loss).backward()

    def step() -> None:
        optimizer.zero_grad()
        for _ in range(workload.passes - 1):
            with accumulating():
                run_pass()
        run_pass()
        if workload.clip_norm:
            scaler.unscale_(optimizer)
            nn.utils.clip_grad_norm_(parameters, workload.clip_norm)
        scaler.step(optimizer)
        scaler.update()

    return step


def time_steps(step: Callable[[], None], count: int, device: torch.device) -> float:
    """Return the mean seconds of a step. An exchange may outlast its step, so an untimed step comes first."""
    step()
    if device.type != "cuda":
        begin = time.perf_counter()
        for _ in range(count):
            step()
        return (time.perf_counter() - begin) / count
    stopwatch = accelerator.Stopwatch(device)
    start = stopwatch.start()
    for _ in range(count):
        step()
    stopwatch.stop(start)
    return stopwatch.take_seconds(waits=True) / count


def count_traffic(step: Callable[[], None], count: int, finish: Callable[[], None], cluster: Cluster) -> Figures:
    """Return the traffic of a step, and its seconds. `finish` waits for exchanges that another thread launches."""
    finish()
    cluster.network.nbytes = cluster.nvlink.nbytes = cluster.transfers = 0
    seconds = time_steps(step, count - 1, cluster.device)
    finish()
    return {
        "network_bytes": cluster.network.nbytes / count,
        "nvlink_bytes": cluster.nvlink.nbytes / count,
        "transfers": cluster.transfers / count,
        "seconds": seconds,
    }


def profile_steps(step: Callable[[], None], count: int) -> Figures:
    """Return the kernels of a step, and the calls in which a thread of the host waits for the GPU."""
    with torch.profiler.profile(activities=[torch.profiler.ProfilerActivity.CUDA], acc_events=True) as profile:
        for _ in range(count):
            step()
    events = sorted(profile.events(), key=lambda event: event.time_range.start)
    kernels = Counter[str]()
    for event in events:
        if event.device_type == torch.autograd.DeviceType.CUDA and "spin_kernel" not in event.name:
            kernels[event.name] += event.device_time / 1000 / count
    # The profiler itself waits at the end.
    last_launch = max(event.time_range.start for event in events if "Launch" in event.name)
    waits = [event for event in events if event.name in WAITS and event.time_range.start < last_launch]
    return {
        "kernel_ms": dict(kernels.most_common()),
        "waits": len(waits) / count,
        "wait_ms": sum(event.cpu_time for event in waits) / 1000 / count,
    }


def measure(model: str, method: str, options: Namespace) -> Figures:
    """Return the figures of one method on one model."""
    # This import starts MPI, which must not happen before the process is forked.
    from emulation import job

    logging.disable(logging.INFO)
    device = accelerator.current_device()
    workload = workloads.build(model, options.folder, options.batch_size, device)
    workload = workload._replace(passes=options.passes or workload.passes)
    cluster = Cluster(options.nodes, options.gpus_per_node, device)
    job.become_rank_0(cluster)
    training = METHODS[method][1](cluster, workload)
    step = step_of(workload, training, device)
    # The peers of the exponential graph repeat after this many steps. Some are on the same node.
    period = (cluster.size - 1).bit_length() if method == "one_peer" and cluster.gpus_per_node > 1 else 1
    for _ in range(3 if method == "alone" else WARMUP_STEPS):
        step()
    if device.type == "cuda":
        torch.cuda.reset_peak_memory_stats()
    traffic = count_traffic(step, period * math.ceil(3 / period), training.finish, cluster)
    shortest = traffic.pop("seconds")
    figures: Figures = {"step_ms": [], "link_ms": [], "timed_steps": [], **traffic}
    delays = training.optimizer.gossip.feedback if method in ("late", "all_late") else None
    if delays:
        # This restarts the count of late steps.
        delays.summary()
    if method == "late":
        # A part of the plan would have another share of late steps.
        period = len(USUAL_STEPS)
    for gbits in options.gbits:
        cluster.network.gbits = gbits
        link = max(cluster.network.seconds(traffic["network_bytes"]), cluster.nvlink.seconds(traffic["nvlink_bytes"]))
        # Unless that takes too long, the timed steps include one of the periodic checks.
        count = min(CHECKED_EVERY, options.seconds / max(shortest, link))
        count = period * math.ceil(count / period)
        figures["timed_steps"].append(count)
        figures["step_ms"].append(1000 * time_steps(step, count, device))
        figures["link_ms"].append(1000 * link)
    if delays:
        figures["late_share"] = delays.summary()["delayed_part"]
    if device.type == "cuda":
        figures["peak_bytes"] = torch.cuda.max_memory_allocated()
        cluster.network.gbits = max(options.gbits)
        step()
        torch.cuda.synchronize()
        figures |= profile_steps(step, PROFILED_STEPS)
    parameters = list(workload.model.parameters())
    if not all(parameter.isfinite().all() for parameter in parameters):
        raise RuntimeError("the parameters are not finite, so the steps may have been skipped")
    figures["parameters"] = sum(parameter.numel() for parameter in parameters)
    return figures | {"batch_size": workload.batch_size, "passes": workload.passes, "precision": workload.precision}


def describe_machine() -> Figures:
    """Return the device, the versions, and the host's microseconds for an emulated call and for one of NCCL."""
    device = accelerator.current_device()
    if device.type != "cuda":
        return {"device": "CPU", "versions": f"PyTorch {torch.__version__}"}
    nccl = ".".join(map(str, torch.cuda.nccl.version()))
    dist.init_process_group("nccl", rank=0, world_size=1, store=dist.HashStore(), device_id=device)
    sent, received = torch.zeros(2, 1024, device=device)
    emulated = Group(Cluster(2, 1, device), range(2))
    calls = {
        "emulated_us": lambda: emulated.alltoall([received] * 2, [sent] * 2).wait(),
        "nccl_us": lambda: dist.group.WORLD.alltoall([received], [sent]).wait(),
    }
    costs = {name: 1e6 * median(time_call(call) for _ in range(200)) for name, call in calls.items()}
    dist.destroy_process_group()
    versions = f"PyTorch {torch.__version__}, NCCL {nccl}"
    return {"device": torch.cuda.get_device_name(device), "versions": versions, **costs}


def time_call(call: Callable[[], object]) -> float:
    """Return the host's seconds for a call on an idle GPU."""
    torch.cuda.synchronize()
    begin = time.perf_counter()
    call()
    return time.perf_counter() - begin
