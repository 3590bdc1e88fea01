"""The GPUs and libraries of this machine, and where they let the ranks run."""

from __future__ import annotations

import json
import os
import platform
import shlex
import subprocess
import sys
from typing import NamedTuple

import hvd_gossip
from hvd_gossip.utils.cores import usable_cores

PROBE_SECONDS = 90
PROBE = """
import importlib.metadata, importlib.util, json, torch
cards = [torch.cuda.get_device_name(index) for index in range(torch.cuda.device_count())]
versions = [f"PyTorch {torch.__version__}"]
if cards:
    versions.append(f"CUDA {torch.version.cuda}" if torch.version.cuda else f"ROCm {torch.version.hip}")
if cards and torch.distributed.is_available() and torch.distributed.is_nccl_available():
    versions.append("NCCL " + ".".join(map(str, torch.cuda.nccl.version())))
if cards and importlib.util.find_spec("triton"):
    versions.append("Triton " + importlib.import_module("triton").__version__)
print(json.dumps([cards, versions]))
"""
"""Runs in a process of its own, because a broken driver can make CUDA hang."""


class Machine(NamedTuple):
    """What the driver knows before it starts a job.

    Attributes:
        cards: The name of each GPU.
        versions: Those of the libraries, each with its name.
        launcher: The user's command that starts the ranks, or nothing.
    """

    cards: list[str]
    versions: list[str]
    cores: int
    launcher: list[str]

    @property
    def has_real_layout(self) -> bool:
        """Whether the ranks run where those of a training would, instead of on emulated nodes."""
        return bool(self.launcher) or len(self.cards) > 1

    def describe_layout(self) -> str:
        if self.launcher:
            return f"The ranks are started by {shlex.join(self.launcher)}."
        if self.has_real_layout:
            return f"Each of {len(self.cards)} ranks has a GPU."
        if self.cards:
            return "Four ranks share the GPU over NCCL, as two nodes of two."
        return "There is no GPU. Four ranks run on CPUs with Gloo, as two nodes of two."

    def describe(self) -> str:
        cards = ", ".join(f"{self.cards.count(card)} x {card}" for card in dict.fromkeys(self.cards)) or "no GPU"
        versions = [f"hvd_gossip {hvd_gossip.__version__}", f"Python {platform.python_version()}", *self.versions]
        return f"{cards} and {self.cores} cores on this node; {', '.join(versions)}"

    def describe_blind_spots(self) -> str | None:
        if self.launcher:
            return None
        if self.has_real_layout:
            return "One node cannot show the network, or stages between nodes. Set HVD_GOSSIP_LAUNCHER for these."
        if self.cards:
            return (
                "One GPU cannot show: NVLink, InfiniBand and GPUDirect; whether ranks keep to their own GPUs; "
                "deadlocks of kernels that run at the same time; more than four ranks; and the speed of exchanges and "
                "steps (the parts speed and steps). gpu_steps.py times steps on one GPU, with emulated links."
            )
        return "CPUs cannot show: NCCL, streams, Triton's kernels, GPU memory, waits for a GPU, and speed."


def find_machine() -> Machine:
    """Return this machine.

    Raises:
        RuntimeError: PyTorch cannot list the GPUs.
    """
    try:
        probe = subprocess.run([sys.executable, "-c", PROBE], capture_output=True, text=True, timeout=PROBE_SECONDS)
    except subprocess.TimeoutExpired:
        raise RuntimeError(f"PyTorch did not list the GPUs within {PROBE_SECONDS} s") from None
    if probe.returncode:
        raise RuntimeError(f"PyTorch could not list the GPUs:\n{probe.stderr}")
    cards, versions = json.loads(probe.stdout.splitlines()[-1])
    return Machine(cards, versions, usable_cores(), shlex.split(os.environ.get("HVD_GOSSIP_LAUNCHER", "")))
