"""The operations of horovod.torch give the same results here."""

from __future__ import annotations

import itertools

import pytest
import torch

from hvd_gossip import torch as hvd
from hvd_gossip.comm.transport import horovod as transport

pytestmark = pytest.mark.some_on_four_ranks

horovod = pytest.importorskip("horovod.torch", reason="Horovod is not installed")

REDUCED = [torch.int32, torch.int64, torch.float16, torch.float32, torch.float64]
MOVED = [torch.uint8, torch.int8, torch.int16, *REDUCED]
SHAPES = [(5,), (4, 3), (3, 1, 2)]


@pytest.fixture
def theirs(here):
    """Horovod itself, on the same ranks."""
    return transport.start(here)


def values(here, shape, dtype) -> torch.Tensor:
    """What one rank has: whole numbers, so that sums of them are exact in any order and any dtype."""
    generator = torch.Generator().manual_seed(10 * here.rank + len(shape))
    return torch.randint(0, 100, shape, generator=generator).to(dtype)


def same(ours, theirs) -> None:
    """Check that tensors, or lists of them, are equal in dtype, shape and every value."""
    pairs = [(ours, theirs)] if isinstance(ours, torch.Tensor) else list(zip(ours, theirs, strict=True))
    for a, b in pairs:
        assert (a.dtype, a.shape) == (b.dtype, b.shape)
        assert torch.equal(a, b)


def test_the_optimizer_has_the_same_public_attributes(theirs):
    """Plain values are the same too. `find_duplicates` is a helper that checks names, without use of the optimizer."""

    def wrapped(package):
        optimizer = torch.optim.SGD([torch.nn.Parameter(torch.ones(2))], lr=0.1)
        return package.DistributedOptimizer(optimizer, backward_passes_per_step=2, sparse_as_dense=True)

    own, reference = wrapped(hvd), wrapped(theirs)
    names = [name for name in dir(reference) if not name.startswith("_") and name != "find_duplicates"]
    assert [name for name in names if not hasattr(own, name)] == []
    plain = [name for name in names if isinstance(getattr(own, name), int | float)]
    assert {name: getattr(own, name) for name in plain} == {name: getattr(reference, name) for name in plain}
    assert (own.op, own.process_set) == (hvd.Average, hvd.global_process_set)


@pytest.mark.parametrize("op", ["Average", "Sum", "Min", "Max", "Product"])
def test_reductions(here, theirs, op):
    for dtype, shape in itertools.product(REDUCED, SHAPES):
        x = values(here, shape, dtype) // (1 if op != "Product" else 20)
        same(
            hvd.allreduce(x, op=getattr(hvd, op)),
            theirs.allreduce(x, op=getattr(theirs, op), name=f"{op}{dtype}{shape}"),
        )


@pytest.mark.parametrize("factors", [{"prescale_factor": 0.3}, {"postscale_factor": 0.7}])
def test_factors_are_applied_with_the_same_precision(here, theirs, factors):
    """Half precision is left out, for Horovod also sums in it; of its factors there is a test of its own."""
    for dtype in (torch.int32, torch.int64, torch.float64):
        x = values(here, (50,), dtype) - 50
        own, reference = (m.allreduce(x, op=m.Sum, name=f"{dtype}{factors}", **factors) for m in (hvd, theirs))
        # Sums of numbers with fractions depend on their order.
        torch.testing.assert_close(own, reference, rtol=1e-15 if dtype.is_floating_point else 0, atol=0)


def test_rows_and_objects(here, theirs):
    for dtype, shape in itertools.product(MOVED, SHAPES):
        x = values(here, (here.rank + 1, *shape), dtype)
        same(hvd.allgather(x), theirs.allgather(x, name=f"gather{dtype}{shape}"))
        x = values(here, (here.size * 2, *shape), dtype)
        same(hvd.alltoall(x), theirs.alltoall(x, name=f"all{dtype}{shape}"))
        root = here.size - 1
        same(hvd.broadcast(x, root), theirs.broadcast(x, root, name=f"cast{dtype}{shape}"))
    splits = torch.tensor([here.rank + 1] * here.size, dtype=torch.int32)
    x = values(here, (int(splits.sum()), 3), torch.float32)
    same(hvd.alltoall(x, splits), theirs.alltoall(x, splits, name="splits"))
    assert hvd.allgather_object(here.rank, "rank") == theirs.allgather_object(here.rank, "rank")
    assert hvd.broadcast_object([here.rank], 0) == theirs.broadcast_object([here.rank], 0)


def test_scattered_reductions(here, theirs):
    for dtype, rows, op in itertools.product(REDUCED, (here.size, 2 * here.size + 1), ("Average", "Sum")):
        x = values(here, (rows, 3), dtype)
        own, reference = (m.reducescatter(x, op=getattr(m, op), name=f"{dtype}{rows}{op}") for m in (hvd, theirs))
        same(own, reference)


def test_groups(here, theirs):
    tensors = [values(here, shape, torch.float64) for shape in SHAPES]
    same(hvd.grouped_allreduce(tensors), theirs.grouped_allreduce(tensors, name="group"))
    same(hvd.grouped_allgather(tensors), theirs.grouped_allgather(tensors, name="group"))
    same(hvd.grouped_reducescatter(tensors), theirs.grouped_reducescatter(tensors, name="group"))


WAYS = {
    "allreduce": lambda m, x: m.allreduce(x, op=m.Sum, name="g1", prescale_factor=0.5),
    "allgather": lambda m, x: m.allgather(x, name="g2"),
    "broadcast": lambda m, x: m.broadcast(x, 0, name="g3"),
    "alltoall": lambda m, x: m.alltoall(x, name="g4"),
    "reducescatter": lambda m, x: m.reducescatter(x, op=m.Sum, name="g5"),
    "grouped_allreduce": lambda m, x: sum(m.grouped_allreduce([x, 2 * x], name="g6")),
    "grouped_allgather": lambda m, x: sum(m.grouped_allgather([x, 2 * x], name="g7")),
    "grouped_reducescatter": lambda m, x: sum(m.grouped_reducescatter([x, 2 * x], name="g8")),
}


@pytest.mark.parametrize("way", WAYS)
def test_gradients(here, theirs, way):
    gradients = []
    for module in (hvd, theirs):
        x = values(here, (2 * here.size, 2), torch.float64).requires_grad_()
        y = WAYS[way](module, x)
        weights = torch.arange(y.numel(), dtype=torch.float64).view(y.shape) + here.rank
        (y * weights).sum().backward()
        gradients.append(x.grad)
    torch.testing.assert_close(*gradients)


@pytest.mark.parametrize("name", ["grouped_allreduce", "grouped_allgather", "grouped_reducescatter"])
def test_each_result_of_a_group_may_have_a_backward_pass_of_its_own(here, theirs, name):
    gradients = []
    for module in (hvd, theirs):
        tensors = [values(here, (2 * here.size, 2), torch.float64).requires_grad_() for _ in range(3)]
        for factor, result in enumerate(getattr(module, name)(tensors, name="backward"), start=here.rank):
            (factor * result).sum().backward()
        gradients.append([tensor.grad for tensor in tensors])
    torch.testing.assert_close(*gradients)


def test_an_optimizer_tells_the_names_of_its_parameters(here, theirs):
    model = torch.nn.Linear(2, 2)
    own, reference = (
        module.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), model.named_parameters())
        for module in (hvd, theirs)
    )
    assert own._parameter_names == reference._parameter_names
    unnamed = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1))._parameter_names
    assert len(set(unnamed.values())) == len(unnamed) == 2


def test_sparse_tensors(here, theirs):
    x = (values(here, (6, 2), torch.float64) % 3).to_sparse()
    own, reference = (m.sparse_allreduce_async(x, name="sparse", op=m.Average)() for m in (hvd, theirs))
    torch.testing.assert_close(own.to_dense(), reference.to_dense())


def test_ranks_and_nodes(here, theirs):
    for name in ("rank", "size", "local_rank", "local_size", "cross_rank", "cross_size", "is_homogeneous"):
        if hasattr(theirs, name):
            assert getattr(hvd, name)() == getattr(theirs, name)()
    assert hvd.mpi_threads_supported() == theirs.mpi_threads_supported()
    assert (hvd.global_process_set.size(), hvd.global_process_set.rank()) == (here.size, here.rank)


def test_a_refused_init_leaves_no_process_set_behind(here):
    nobody = hvd.ProcessSet([])
    with pytest.raises(ValueError, match="ranks of a process set must be"):
        hvd.init(process_sets=[hvd.ProcessSet([]), hvd.ProcessSet([here.size])])
    for _ in range(2):
        hvd.init(process_sets=[nobody])
        assert nobody.size() == 0


def test_settings_without_an_effect_name_their_replacement(here):
    class Signs(hvd.Compression.none):
        compress = staticmethod(lambda tensor: (tensor.sign(), None))

    optimizer = torch.optim.SGD([torch.ones(1, requires_grad=True)])
    with pytest.raises(ValueError, match="Use op=hvd.Average"):
        hvd.DistributedOptimizer(optimizer, op=hvd.mpi_ops.Adasum)
    with pytest.raises(ValueError, match="does not call the methods"):
        hvd.DistributedOptimizer(optimizer, compression=Signs)
    with pytest.raises(ValueError, match="Did you mean op=Sum"):
        hvd.allreduce(torch.ones(1), hvd.Sum)
