"""Compiles each launch of the kernels in Triton for the GPU that is named, and prints the assembly as JSON."""

import json
import sys

import torch
import triton
from triton.backends.compiler import GPUTarget
from triton.compiler import ASTSource
from triton.runtime.jit import mangle_type

from hvd_gossip.compression import few_bits
from hvd_gossip.compression.few_bits import gpu as few_bit_kernels
from hvd_gossip.compression.four_bits import BLOCK_BYTES, gpu
from hvd_gossip.mixing.kernels import gpu_tiles, gpu_updates, updates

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
    modules = (gpu, few_bit_kernels, gpu_updates)
    for module in modules:
        module.launch = compile_launch
    few_bits.KERNELS.triton = lambda device: few_bit_kernels
    updates.KERNELS.triton = lambda device: gpu_updates
    for job in (few_bits, updates):
        job.example(torch.device("cpu"))
    table = torch.zeros(16, dtype=torch.int64)
    for bits in (1, 5):
        compile_launch(few_bit_kernels.pack_kernel, 1, table, 1, bits, kind=1)
    compile_launch(few_bit_kernels.unpack_kernel, 1, table, 1, 4, True, kind=0)
    compile_launch(gpu_updates.scale_updates_kernel, 1, table, 1, 0.5, kind=2)
    packed = torch.zeros(BLOCK_BYTES, dtype=torch.uint8)
    errors = torch.zeros(64, dtype=torch.bfloat16)
    sizes = torch.zeros(64, dtype=torch.int16)
    for dtype in (torch.float32, torch.bfloat16):
        gpu.pack(packed, errors, torch.zeros(64, dtype=dtype), errors, sizes)
        gpu.unpack(torch.zeros(64, dtype=dtype), packed, sizes, 3)
    gpu.unpack(torch.zeros(64, dtype=torch.float16), packed, sizes, None)
    gpu.unpack(None, packed, sizes, 3)
    gpu.add_up(packed, errors, packed.expand(2, -1), 0.5, errors, sizes)
    for words in (sizes, sizes.int()):
        gpu.fingerprint([words], [0])
    assert {build["kernel"] for build in builds} == {
        name for module in modules for name in vars(module) if name.endswith("_kernel")
    }
    print(json.dumps(builds))
