"""Compiles each launch of the kernels in Triton for the named GPU and dtypes, and prints the assembly as JSON."""

import json
import sys

import torch
import triton
from triton.backends.compiler import GPUTarget
from triton.compiler import ASTSource
from triton.runtime.jit import mangle_type

from hvd_gossip.compression import few_bits, four_bits
from hvd_gossip.compression.few_bits import gpu as few_bit_kernels
from hvd_gossip.compression.four_bits import gpu
from hvd_gossip.mixing.kernels import gpu_tiles, gpu_updates, gpu_windows, updates, window_means

TARGETS = {
    "sm_80": (GPUTarget("cuda", 80, 32), "ptx", "cubin"),
    "sm_90": (GPUTarget("cuda", 90, 32), "ptx", "cubin"),
    "gfx90a": (GPUTarget("hip", "gfx90a", 64), "llir", "hsaco"),
}
builds = []


def compile_launch(kernel, tiles, *arguments, **constants):
    given = dict(zip(kernel.arg_names, arguments, strict=False))
    constants |= {p.name: given.pop(p.name) for p in kernel.params if p.is_constexpr and p.name in given}
    signature = {name: mangle_type(value) for name, value in given.items()}
    signature |= dict.fromkeys(constants, "constexpr")
    target, text, binary = TARGETS[sys.argv[1]]
    compiled = triton.compile(ASTSource(kernel, signature, constants), target, gpu_tiles.OPTIONS)
    assert compiled.asm[binary]
    builds.append({"kernel": kernel.__name__, "text": compiled.asm[text]})


if __name__ == "__main__":
    modules = (gpu, few_bit_kernels, gpu_updates, gpu_windows)
    for job, module in zip((four_bits, few_bits, updates, window_means), modules, strict=True):
        module.launch = compile_launch
        job.KERNELS.triton = lambda *_, module=module: module
        for dtype in sys.argv[2:]:
            job.example(torch.device("cpu"), getattr(torch, dtype))
    assert {build["kernel"] for build in builds} == {
        name for module in modules for name in vars(module) if name.endswith("_kernel")
    }
    print(json.dumps(builds))
