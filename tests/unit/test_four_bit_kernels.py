"""The kernels of the 4-bit format and of fingerprints: C, Triton and PyTorch's operators give the same results.

Triton's interpreter runs its kernels on the CPU, and its compiler builds them for GPUs that need not be there.
"""

import json
import math
import os
import re
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import nullcontext
from pathlib import Path

import numpy as np
import pytest
import torch
from kernel_choice import use_kernels
from small_regression import packed_squares

from hvd_gossip.compression import few_bits, four_bits
from hvd_gossip.compression.fingerprints import RepeatedFingerprints, checksums, read_fingerprints, take_fingerprints
from hvd_gossip.compression.four_bits import cpu
from hvd_gossip.mixing.kernels import segments, updates
from hvd_gossip.mixing.kernels.tensor_lists import TensorList

# The interpreter computes with NumPy, which warns of infinities.
pytestmark = pytest.mark.filterwarnings("ignore:(overflow|invalid value|divide by zero) encountered")
DTYPES = [torch.float32, torch.bfloat16, torch.float16, torch.float64]
ROUNDING_KERNELS = ("pack_kernel", "add_up_kernel", "pack_squares_kernel", "add_squares_kernel")


def use(name, monkeypatch):
    """Let all tensors be handled by these kernels."""
    use_kernels(name, four_bits.KERNELS, monkeypatch)
    if name != "c":
        monkeypatch.setattr(cpu, "library", lambda: None)


def noise(seed, *shape):
    return torch.randn(*shape, generator=torch.Generator().manual_seed(seed))


def awkward_values(seed, length):
    """Return values of all magnitudes, with zeros, empty blocks, denormal numbers and some that are not finite."""
    values = noise(seed, length) * 10 ** (4 * noise(0, length))
    values[noise(seed + 1, length) > 0.5] = 0
    values[:64] = 0
    values[64:128] *= 1e-38
    values[130] = 3e38
    values[200 + seed :: 450] = (math.inf, -math.inf, math.nan)[seed % 3]
    return values


def take_means(seed, length, dtype):
    sizes = four_bits.first_sizes(awkward_values(seed, length).to(dtype))
    errors = [torch.zeros_like(sizes, dtype=torch.bfloat16)] * 4
    results = []
    for step in range(3):
        gradients = [awkward_values(seed + step + rank, length).to(dtype) for rank in range(3)]
        packed = [four_bits.pack(gradients[rank], errors[rank], sizes) for rank in range(3)]
        # The rows of a matrix may lie further apart than their length.
        parts = torch.nn.functional.pad(torch.stack([part for part, _ in packed]), (0, 6))[:, :-6]
        total, error = four_bits.add_up(parts, 1 / 3, errors[3], sizes)
        errors = [*(error for _, error in packed), error]
        memory = torch.full((length + 64,), 7, dtype=dtype)
        four_bits.unpack(total, sizes, memory[:length], age=10 * step if step % 2 else None)
        if not step % 2:
            four_bits.learn_sizes(sizes, total, 10 * step)
        results += [parts, total, memory, sizes.clone(), *errors]
    return results


@pytest.mark.sampled(9)
@pytest.mark.parametrize("name", ["triton", "operators"])
@pytest.mark.parametrize(
    ("seed", "length", "dtype"), [(0, 64 * 19, DTYPES[0]), *((i + 1, 1100, d) for i, d in enumerate(DTYPES))], ids=str
)
def test_all_kernels_give_the_bits_of_those_in_c(name, seed, length, dtype, monkeypatch):
    use("c", monkeypatch)
    expected = take_means(seed, length, dtype)
    use(name, monkeypatch)
    torch.testing.assert_close(take_means(seed, length, dtype), expected, rtol=0, atol=0, equal_nan=True)


@pytest.mark.parametrize("name", ["c", "operators"])
def test_pieces_change_no_bit(name, monkeypatch):
    use(name, monkeypatch)
    expected = take_means(0, 1100, torch.float32)
    monkeypatch.setattr(segments, "PIECE_BLOCKS", 3)
    torch.testing.assert_close(take_means(0, 1100, torch.float32), expected, rtol=0, atol=0, equal_nan=True)


def test_a_nan_with_all_bits_set_stays_one_in_bfloat16(monkeypatch):
    use("triton", monkeypatch)
    packed = torch.full((four_bits.BLOCK_BYTES,), 0xFF, dtype=torch.uint8)
    packed[-3:-1] = torch.tensor([0, 0xFC])
    sizes = torch.zeros(64, dtype=torch.int16)
    assert four_bits.unpack(packed, sizes, torch.zeros(64, dtype=torch.bfloat16)).isnan().all()


@pytest.mark.parametrize("fault", [None, "error", "wrong result"])
def test_kernels_that_do_not_work_on_a_gpu_give_way_to_operators(fault, monkeypatch):
    pytest.importorskip("triton", reason="Triton is not installed")

    def example(device, dtype):
        if device.type == "cuda" and fault == "error":
            raise RuntimeError("Failed to find C compiler")
        return [torch.tensor(device.type == "cuda" and fault == "wrong result")]

    kernels = segments.Kernels("", "hvd_gossip.compression.four_bits.gpu", example)
    monkeypatch.setattr(segments, "has_triton", lambda device: True)
    reason = "Failed to find C compiler" if fault == "error" else "they gave other results"
    with pytest.warns(RuntimeWarning, match=f"do not work on cuda:0 .{reason}") if fault else nullcontext():
        assert (kernels.triton(torch.device("cuda", 0)) is None) == bool(fault)


def test_no_other_thread_gets_kernels_that_are_on_trial(monkeypatch):
    gpu = torch.device("cuda", 0)
    others = []

    def example(device, dtype):
        assert kernels.triton(gpu) is math
        others.append(pool.submit(kernels.triton, gpu))
        wait(others, timeout=0.1)
        raise RuntimeError("no compiler")

    kernels = segments.Kernels("", "math", example)
    monkeypatch.setattr(segments, "has_triton", lambda device: True)
    with ThreadPoolExecutor(1) as pool, pytest.warns(RuntimeWarning, match="no compiler") as caught:
        assert kernels.triton(gpu, torch.bfloat16) is None
    assert [other.result() for other in others] == [None]
    assert len(caught) == 1


def test_the_cache_is_local_and_private_unless_the_user_names_one(monkeypatch, tmp_path):
    def cache():
        with segments.local_cache():
            return Path(os.environ["TRITON_CACHE_DIR"])

    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.setenv("TRITON_CACHE_DIR", "own")
    assert cache() == Path("own")
    monkeypatch.delenv("TRITON_CACHE_DIR")
    folder = cache()
    assert folder.parent == tmp_path and "TRITON_CACHE_DIR" not in os.environ
    folder.chmod(0o777)
    assert cache() != folder


def variant_of(kernel, tiles, *arguments, **constants):
    """Return what makes Triton compile a kernel again."""
    key = [kernel.__name__, *constants.items()]
    for name, value in zip(kernel.arg_names, arguments, strict=False):
        assert name not in kernel.fn.__annotations__, "constants are passed by keyword"
        key.append(getattr(value, "dtype", type(value)))
        if name not in (kernel.rewriter.kwargs["do_not_specialize"] or ()) and not isinstance(value, float):
            number = value if isinstance(value, int) else value.data_ptr()
            key.append((number == 1, number % 16 == 0))
    return tuple(key)


@pytest.mark.parametrize("dtype", DTYPES[:3], ids=str)
@pytest.mark.parametrize("job", [four_bits, few_bits, updates], ids=lambda job: job.__name__)
def test_the_trial_on_a_gpu_runs_each_variant_and_would_pass(job, dtype, monkeypatch):
    expected = job.example(torch.device("cpu"), dtype)
    module = use_kernels("triton", job.KERNELS, monkeypatch)
    tried = set()
    launch = module.launch

    def note_launch(*arguments, **constants):
        tried.add(variant_of(*arguments, **constants))
        launch(*arguments, **constants)

    def check_launch(*arguments, **constants):
        assert variant_of(*arguments, **constants) in tried

    monkeypatch.setattr(module, "launch", note_launch)
    torch.testing.assert_close(job.example(torch.device("cpu"), dtype), expected, rtol=0, atol=0)
    assert {variant[0] for variant in tried} == {name for name in vars(module) if name.endswith("_kernel")}
    monkeypatch.setattr(module, "launch", check_launch)
    for length in [256, 272, 300, 1024]:
        take_means(0, length, dtype)
        packed_squares(noise(0, 1, length).to(dtype))


def test_a_triton_that_flushes_denormal_operands_gives_the_same_bits(monkeypatch):
    def results():
        tiny = noise(0, 64) * 2e-38
        packed = four_bits.pack(tiny, torch.zeros(64).bfloat16(), torch.zeros(64, dtype=torch.int16))
        momentum = torch.zeros(64)
        lists = [TensorList([tensor]) for tensor in (torch.zeros(64), torch.ones(64), momentum, tiny.abs())]
        updates.correct_momenta(updates.Corrections(*lists, np.ones(1)))
        return *packed, momentum

    def flushing(operation):
        return lambda *handles: operation(*(type(h)(h.data * (abs(h.data) >= 2.0**-126), h.dtype) for h in handles))

    expected = results()
    for job in (four_bits, updates):
        use_kernels("triton", job.KERNELS, monkeypatch)
    builder = pytest.importorskip("triton.runtime.interpreter").interpreter_builder
    for name in ("create_precise_divf", "create_precise_sqrt"):
        monkeypatch.setattr(builder, name, flushing(getattr(builder, name)))
    torch.testing.assert_close(results(), expected, rtol=0, atol=0)


@pytest.mark.parametrize("name", ["triton", "operators"])
def test_all_kernels_give_the_same_fingerprints(name, monkeypatch):
    tensors = [noise(0, 3, length).to(dtype).T for length in (1, 700) for dtype in (*DTYPES, torch.complex64)]
    expected = read_fingerprints(take_fingerprints(tensors))
    use(name, monkeypatch)
    monkeypatch.setattr(four_bits, "PIECE_ROWS", 2)
    assert read_fingerprints(take_fingerprints(tensors)) == expected


@pytest.mark.parametrize("name", ["c", "triton", "operators"])
@pytest.mark.parametrize("dtype", [torch.float32, torch.complex64])
def test_repeated_fingerprints_follow_each_change_of_a_parameter(dtype, name, monkeypatch):
    use(name, monkeypatch)
    parameter = torch.nn.Parameter(noise(0, 6, 6).to(dtype) * (1 + 1j if dtype.is_complex else 1))
    changes = [
        lambda values: values.mul_(2),
        lambda values: values + 1,
        lambda values: values[:4],
        lambda values: values[:, :4],
        lambda values: values.mul_(2),
        lambda values: values.contiguous() + 1,
        lambda values: values.t(),
        lambda values: values.conj() if dtype.is_complex else values.double(),
    ]
    repeated = RepeatedFingerprints()
    found = read_fingerprints(repeated.take([parameter]))
    for change in changes:
        parameter.data = change(parameter.data)
        found += read_fingerprints(repeated.take([parameter]))
        assert found[-1:] == read_fingerprints(take_fingerprints([parameter]))
    assert len(set(found)) == len(found)


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("target", "dtype"),
    [("sm_80", "float32"), pytest.param("sm_90", "float16", marks=pytest.mark.exhaustive), ("gfx90a", "bfloat16")],
)
def test_every_kernel_compiles_for_gpus_with_exact_arithmetic(tmp_path, target, dtype):
    pytest.importorskip("triton", reason="Triton is not installed")
    environment = os.environ | {"TRITON_INTERPRET": "0", "TRITON_CACHE_DIR": str(tmp_path)}
    command = [sys.executable, Path(__file__).with_name("scripts") / "compile_kernels.py", target, dtype]
    job = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert job.returncode == 0, job.stderr
    builds = json.loads(job.stdout)
    assert builds
    for build in builds:
        name, text = build["kernel"], build["text"]
        if target == "gfx90a":
            # A correctly rounded division consists of multiply-adds there, so the text is that of LLVM.
            assert not re.search(
                r"fmuladd|llvm\.fma|amdgcn\.rcp|fdiv\.fast|!fpmath| (contract|arcp|afn|fast) ", text
            ), name
            assert "preserve-sign" not in text and "preservesign" not in text, name
            divisions = text.count(" fdiv ")
        else:
            assert not re.search(r"\b(fma|mad)\.\S*f32|\.approx|div\.full|\.ftz", text), name
            # Without a rounding mode, the assembler would be free to fuse these.
            assert not re.search(r"\b(add|sub|mul)\.f32", text), name
            divisions = text.count("div.rn.f32")
            # Reductions through shared memory make these kernels several times slower.
            assert "squares" not in name or ".shared.b" not in text, name
        assert bool(divisions) == (name in (*ROUNDING_KERNELS, "windows_kernel")), name


@pytest.mark.sampled(5)
@pytest.mark.parametrize("name", ["c", "triton", "operators"])
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.bfloat16, torch.complex64])
def test_a_fingerprint_notices_any_changed_value(dtype, name, monkeypatch):
    use(name, monkeypatch)
    values = (noise(0, 3, 11).abs() + 1).to(dtype).T
    changed = [values.clone() for _ in range(values.numel())]
    for index, other in enumerate(changed):
        other[divmod(index, 3)] *= -1
    tensors = [values, values.clone(), -values, None, *changed]
    first, same, *others = read_fingerprints(take_fingerprints(tensors))
    assert first == same
    assert first not in others


@pytest.mark.parametrize("name", ["c", "triton", "operators"])
@pytest.mark.parametrize("length", [1, 50, 1021, 3000])
def test_a_fingerprint_notices_edits_that_keep_the_sum_of_the_bits(length, name, monkeypatch):
    use(name, monkeypatch)
    row = noise(0, length + 1)
    # The gradient of a classifier with two classes has this form.
    values = torch.stack([row, -row])
    changed = [values, -values, values.flip(1), values.roll(1), values.view(-1, 2).t()]
    assert len(set(read_fingerprints(take_fingerprints(changed)))) == len(changed)


@pytest.mark.parametrize("name", ["c", "triton", "operators"])
@pytest.mark.parametrize("dtype", [torch.bool, torch.uint8, torch.float8_e5m2, torch.int64, torch.half, torch.cfloat])
def test_checksums_follow_the_values_and_not_the_layout(dtype, name, monkeypatch):
    use(name, monkeypatch)
    values = torch.arange(15).view(3, 5).to(dtype)
    changed = values.clone()
    changed[-1, -1] = values[0, 0]
    first, transposed, other, *rest = checksums([values, values.T.contiguous().T, changed, values[:0], values[1, 1]])
    assert first == transposed
    assert len({first, other, *rest}) == 4


def test_the_checksum_of_a_sparse_tensor_needs_no_dense_copy():
    places = ([[1], [2]], [[1], [2]], [[2], [1]])
    sparse = [torch.sparse_coo_tensor(at, [1.0], (1 << 20, 1 << 20), check_invariants=True) for at in places]
    first, same, moved, scaled = checksums([*sparse, 2 * sparse[0]])
    assert first == same
    assert len({first, moved, scaled}) == 3
