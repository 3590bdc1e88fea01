"""Operations take tensors of every shape, layout, dtype and size; each rank may have another layout."""

from __future__ import annotations

import random

import pytest
import torch

from hvd_gossip import torch as hvd
from hvd_gossip.comm.collectives import exchanges
from hvd_gossip.comm.transport import staging

pytestmark = pytest.mark.filterwarnings("ignore:ComplexHalf")

INTEGERS = ["bool", "uint8", "int8", "int16", "uint16", "int32", "uint32", "int64", "uint64"]
FLOATS = ["float8_e4m3fn", "float8_e5m2", "float16", "bfloat16", "float32", "float64"]
DTYPES = [*INTEGERS, *FLOATS, "complex32", "complex64", "complex128"]
SHAPES = [(), (0,), (1,), (7,), (1, 1), (0, 3), (3, 0), (5, 1), (1, 4), (2, 3, 1, 2)]


def with_strides(x, strides):
    return x.new_empty(200).as_strided(x.shape, strides, 1).copy_(x)


def inference(x):
    with torch.inference_mode():
        return x.clone()


LAYOUTS = [
    torch.clone,
    inference,
    lambda x: with_strides(x, [3 * step for step in x.stride()]),
    lambda x: with_strides(x, [step if n > 1 else 7 for step, n in zip(x.stride(), x.shape, strict=True)]),
    lambda x: with_strides(x, [step if n > 1 else 0 for step, n in zip(x.stride(), x.shape, strict=True)]),
    lambda x: x.transpose(0, -1).clone(memory_format=torch.contiguous_format).transpose(0, -1),
    lambda x: x.conj().clone().conj(),
    lambda x: torch.complex(x, -x).conj().imag if x.dtype in (torch.float32, torch.float64) else x.clone(),
    lambda x: x.clone().requires_grad_(x.is_floating_point()),
]


def check_operations(here, dtype, shape, shared: random.Random, own: random.Random):
    rank, n = here.rank, here.size
    wide = torch.complex128 if dtype.is_complex else torch.float64
    numbers = torch.randint(3, (2, n, *shape), generator=torch.Generator().manual_seed(shared.getrandbits(32)))
    x = (numbers[0] + 1j * numbers[1] if dtype.is_complex else numbers[0]).to(dtype).to(wide)
    is_inexact = dtype.is_floating_point or dtype.is_complex

    def check(name, expected, /, *arguments, **options):
        forms = [name + when + where for when in ("", "_async", "_nonblocking") for where in ("", "_")]
        form = shared.choice([form for form in forms if form in hvd.__all__])
        tensor = own.choice(LAYOUTS)(x[rank].to(dtype))
        with torch.inference_mode(own.random() < 0.3):
            result = getattr(hvd, form)([tensor] if "grouped" in form else tensor, *arguments, **options)
        result = result if form.rstrip("_") == name else hvd.synchronize(result)
        result = result if isinstance(result, torch.Tensor) else result[0]
        assert result.dtype == dtype
        assert tensor.untyped_storage().resizable() and result.untyped_storage().resizable(), form
        assert (result is tensor) == form.endswith("_")
        assert result is tensor or torch.equal(tensor.detach().to(wide), x[rank])
        torch.testing.assert_close(result.detach().to(wide), expected.to(dtype).to(wide), msg=f"{form} of {shape}")

    rows, mean = [torch.atleast_1d(part) for part in x], x.mean(0) if is_inexact else x.mean(0).trunc()
    grouped = shared.choice(["", "grouped_"])
    check(f"{grouped}allreduce", mean)
    check("allreduce", x.prod(0), op=hvd.Product)
    if not dtype.is_complex:
        check("allreduce", x.amax(0), op=hvd.Max)
    check("broadcast", x[-1], n - 1)
    check(f"{grouped}allgather", torch.cat(rows))
    check("neighbor_allgather", torch.cat([rows[0][:0], *rows[:rank], *rows[rank + 1 :]]), graph="complete")
    if shape:
        check(f"{grouped}reducescatter", mean.tensor_split(n)[rank])
        splits = [len(part) for part in x[0].tensor_split(n)]
        check("alltoall", torch.cat([part.split(splits)[rank] for part in x]), splits)
    if is_inexact:
        check("neighbor_allreduce", mean, graph="complete", name=shared.choice([None, "x"]))
        check("hierarchical_neighbor_allreduce", mean)
    if is_inexact and n % 2 == 0:
        pair = (x[rank] + x[rank ^ 1]) / 2
        check("pair_gossip", pair, rank ^ 1)
        check("neighbor_allreduce", pair, self_weight=0.5, src_weights={rank ^ 1: 0.5}, dst_weights=[rank ^ 1])


@pytest.mark.sampled(3)
@pytest.mark.parametrize("dtype", DTYPES)
def test_random_layouts_and_forms(here, dtype):
    shared, own = random.Random(dtype), random.Random(f"{dtype} {here.rank}")
    for shape in shared.sample(SHAPES, 5):
        check_operations(here, getattr(torch, dtype), shape, shared, own)


@pytest.mark.parametrize("dtype", [torch.uint8, torch.bfloat16, torch.complex64])
def test_more_than_mpi_can_count(here, monkeypatch, dtype):
    monkeypatch.setattr(staging, "MAX_COUNT", 5)
    monkeypatch.setattr(exchanges, "CHUNK_BYTES", 16)
    for shape in [(7,), (1, 9)]:
        check_operations(here, dtype, shape, random.Random(0), random.Random(here.rank))
    assert hvd.allgather_object("a" * here.rank) == ["a" * rank for rank in range(here.size)]


def test_expanded_tensors_and_gradients_of_scalars(here):
    x = torch.tensor(float(here.rank), requires_grad=True)
    mean = torch.full((2, 3), (here.size - 1) / 2)
    torch.testing.assert_close(hvd.allreduce(x.expand(2, 3)), mean)
    torch.testing.assert_close(hvd.neighbor_allreduce(x.expand(2, 3), graph="complete"), mean)
    hvd.allgather(x).square().sum().backward()
    assert x.grad.tolist() == 2 * here.rank


def test_expanded_buffers_in_any_order(here):
    model = torch.nn.Linear(1, 1)
    model.register_buffer("grid", torch.full((1, 3), float(here.rank)).expand(2, 3))
    with hvd.averaged(model):
        assert model.grid.tolist() == [[(here.size - 1) / 2] * 3] * 2
    hvd.broadcast_parameters(dict(sorted(model.state_dict().items(), reverse=here.rank > 0)), here.size - 1)
    assert model.grid.tolist() == [[here.size - 1] * 3] * 2


@pytest.mark.parametrize("algorithm", ["auto", "dpsgd", "allreduce"])
def test_buffers_and_optimizer_states_stay_resizable(here, algorithm):
    """The observers of quantization-aware training resize their buffers in a forward pass."""
    hvd.init()
    model = torch.nn.Sequential(torch.nn.Linear(3, 3), hvd.SyncBatchNorm(3))
    optimizer = hvd.DistributedOptimizer(torch.optim.Adam(model.parameters()), algorithm=algorithm)
    for _ in range(2):
        hvd.broadcast_parameters(model.state_dict(), root_rank=0)
        model(torch.randn(4, 3)).sum().backward()
        optimizer.step()
    hvd.broadcast_optimizer_state(optimizer, root_rank=0)
    with hvd.averaged(model):
        pass
    hvd.merge(model)
    hvd.elastic.TorchState(model, optimizer).sync()
    states = [value for state in optimizer.state.values() for value in state.values()]
    assert all(tensor.untyped_storage().resizable() for tensor in (*model.buffers(), *states))


@pytest.mark.parametrize("algorithm", ["mean", "gossip:delay=true"])
@pytest.mark.parametrize("synchronizes", [False, True])
def test_a_gradient_may_be_computed_in_inference_mode(here, algorithm, synchronizes):
    parameter = torch.nn.Parameter(torch.zeros(3))
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD([parameter], lr=1.0), algorithm=algorithm)
    for _ in range(3):
        optimizer.zero_grad()
        parameter.grad = inference(torch.full((3,), 1.0 + here.rank))
        if synchronizes:
            optimizer.synchronize()
        optimizer.step()
    assert parameter.tolist() == pytest.approx([-3 * (here.size + 1) / 2] * 3)
