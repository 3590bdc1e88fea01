"""Whether the installed build of PyTorch has kernels for a GPU, and which build to install if it has none."""

from __future__ import annotations

import platform
import re

import torch

__all__ = ["TESTED_TORCH", "missing_kernels"]

Capability = tuple[int, int]

TESTED_TORCH = "2.16"
WHEELS: dict[str, dict[str, tuple[str, ...]]] = {
    "x86_64": {
        "cu132": ("sm_75", "sm_80", "sm_90", "sm_100", "sm_120"),
        "cu126": ("sm_50", "sm_60", "sm_70"),
    },
    "aarch64": {"cu132": ("sm_80", "sm_90", "sm_100", "sm_110", "sm_120")},
}
"""Official builds of the tested version by CPU, each with the architectures for which we recommend it."""
CUDA_ARCHITECTURE = re.compile(r"(?P<kind>sm|compute)_(?P<major>\d+)(?P<minor>\d)(?P<suffix>[af]?)")


def missing_kernels(device: torch.device) -> str | None:
    """Return a message with the build to install if PyTorch cannot compute on a GPU, and otherwise None."""
    built = torch.cuda.get_arch_list()
    if torch.version.hip:
        # Features may follow the name, as in gfx90a:sramecc+:xnack-.
        needed = torch.cuda.get_device_properties(device).gcnArchName.partition(":")[0]
        is_covered = any(name.partition(":")[0] == needed for name in built)
        remedy = f"Install a ROCm build that lists {needed}, or build PyTorch with PYTORCH_ROCM_ARCH={needed}"
    else:
        capability = torch.cuda.get_device_capability(device)
        needed = f"sm_{capability[0]}{capability[1]}"
        is_covered = any(runs_on(name, capability) for name in built)
        remedy = cuda_remedy(capability)
    # The list may be incomplete, or have generic targets such as gfx11-generic, so a trial has the last word.
    if is_covered or not built or runs_a_kernel(device):
        return None
    return (
        f"PyTorch {torch.__version__} has no kernels for the {torch.cuda.get_device_name(device)} ({needed}), only for "
        f"{', '.join(built)}. {remedy}."
    )


def runs_on(architecture: str, capability: Capability) -> bool:
    """Return whether code for an entry of `torch.cuda.get_arch_list` runs on a GPU of some compute capability.

    Binary code (sm) runs on the same or a later minor version, and PTX (compute) also on later major versions. The
    suffix f limits both to their major version, and the suffix a to exactly their version.

    Example:
        >>> runs_on("sm_80", (8, 6)), runs_on("sm_80", (9, 0)), runs_on("compute_80", (9, 0))
        (True, False, True)
    """
    match = CUDA_ARCHITECTURE.fullmatch(architecture)
    if match is None:
        return False
    target = (int(match["major"]), int(match["minor"]))
    if match["suffix"] == "a":
        return capability == target
    is_portable = match["kind"] == "compute" and not match["suffix"]
    return capability >= target and (is_portable or capability[0] == target[0])


def runs_a_kernel(device: torch.device) -> bool:
    """Return whether one of PyTorch's kernels runs on a GPU."""
    try:
        torch.zeros(1, device=device).add(1).item()
    except RuntimeError:
        return False
    return True


def cuda_remedy(capability: Capability) -> str:
    """Return how to get a build of PyTorch for a compute capability."""
    for tag, architectures in WHEELS.get(platform.machine(), {}).items():
        if any(runs_on(name, capability) for name in architectures):
            # Without the tag in the version, pip would keep the installed build.
            command = f"pip install torch=={TESTED_TORCH}.0+{tag} --index-url https://download.pytorch.org/whl/{tag}"
            return f"Run `{command}`, and rebuild Horovod if you use it"
    return f"Use your site's PyTorch, or build it with TORCH_CUDA_ARCH_LIST={capability[0]}.{capability[1]}"
