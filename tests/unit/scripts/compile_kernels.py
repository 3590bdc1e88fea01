"""Compiles each launch of the kernels in Triton for three GPUs, and prints the assembly as JSON."""

import json

import torch
import triton
from triton.backends.compiler import GPUTarget
from triton.compiler import ASTSource
from triton.runtime.jit import mangle_type

from hvd_gossip.compression.four_bits import BLOCK_BYTES, gpu

TARGETS = {
    "sm_80": (GPUTarget("cuda", 80, 32), "ptx", "cubin"),
    "sm_90": (GPUTarget("cuda", 90, 32), "ptx", "cubin"),
    "gfx90a": (GPUTarget("hip", "gfx90a", 64), "llir", "hsaco"),
}
builds = []


def compile_launch(kernel, tiles, *arguments, **constants):
    signature = dict(zip(kernel.arg_names, map(mangle_type, arguments), strict=False))
    signature |= dict.fromkeys(constants, "constexpr")
    for name, (target, text, binary) in TARGETS.items():
        compiled = triton.compile(ASTSource(kernel, signature, constants), target, gpu.OPTIONS)
        assert compiled.asm[binary]
        builds.append({"kernel": kernel.__name__, "target": name, "text": compiled.asm[text]})


if __name__ == "__main__":
    gpu.launch = compile_launch
    packed = torch.zeros(BLOCK_BYTES, dtype=torch.uint8)
    errors = torch.zeros(64, dtype=torch.bfloat16)
    sizes = torch.zeros(64, dtype=torch.int16)
    for dtype in (torch.float32, torch.bfloat16):
        gpu.pack(packed, errors, torch.zeros(64, dtype=dtype), errors, sizes)
        gpu.unpack(torch.zeros(64, dtype=dtype), packed, sizes, 3)
    gpu.unpack(torch.zeros(64, dtype=torch.float16), packed, sizes, None)
    gpu.unpack(None, packed, sizes, 3)
    gpu.add_up(packed, errors, packed.expand(2, -1), 0.5, errors, sizes)
    gpu.fingerprint(sizes.int())
    assert {build["kernel"] for build in builds} == {name for name in vars(gpu) if name.endswith("_kernel")}
    print(json.dumps(builds))
