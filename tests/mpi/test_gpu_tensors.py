"""Tensors on a real GPU: uploads, memory, TF32 and autocast, more than 2^31 values, and forked loader workers."""

import gc

import numpy as np
import pytest
import torch
from reduced_precision import SETTINGS, reduced_precision, sketch_errors
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from hvd_gossip import torch as hvd
from hvd_gossip.compression.fingerprints import checksums
from hvd_gossip.graphs import schedule
from hvd_gossip.mixing.kernels import updates
from hvd_gossip.mixing.kernels.tensor_lists import TensorList
from hvd_gossip.mixing.matrix import MatrixMixer
from hvd_gossip.mixing.writes import has_same_bits
from hvd_gossip.train.backends.batch_buffers import pinned
from hvd_gossip.utils import accelerator

# Ranks that share a GPU warn when they fall back to MPI, and Python warns of a fork beside threads.
pytestmark = [pytest.mark.gpu, pytest.mark.filterwarnings("default")]
METHODS = {
    "int4": {"compression": "int4"},
    "late": {"algorithm": "gossip:delay=true", "compression": "int4"},
    "ring": {"graph": "ring"},
}
LARGE_BYTES = 32 << 30
"""The free memory that the test above 2^31 values needs."""


@pytest.fixture
def device(initialized):
    if not torch.cuda.is_available():
        return torch.device("cpu")
    torch.cuda.set_device(hvd.local_rank() % torch.cuda.device_count())
    return torch.device("cuda", torch.cuda.current_device())


def test_batches_of_any_layout_are_uploaded(device):
    images = torch.rand(4, 3, 6, 6).to(memory_format=torch.channels_last)
    batches = [torch.arange(8).expand(4, -1), torch.arange(32).view(4, 8)[:, 2:5], images, images[:, :, 1:5, 1:5]]
    uploads = accelerator.Uploads(device)
    for batch in batches:
        uploaded = uploads.copy(batch)
        assert uploaded.device == device and torch.equal(uploaded.cpu(), batch)
        if device.type == "cuda":
            assert pinned(batch).is_pinned() and torch.equal(pinned(batch), batch)
            assert uploaded.is_contiguous(memory_format=torch.channels_last) == (batch.dim() == 4)


def test_the_search_for_writes_takes_no_copy_of_the_model(device):
    a, b = torch.ones(2, 1 << 24, device=device)
    a[0] = b[0] = torch.nan
    if device.type == "cuda":
        before = torch.cuda.memory_allocated()
        torch.cuda.reset_peak_memory_stats()
    assert has_same_bits(a, b)
    b[-1] = 2
    assert not has_same_bits(a, b)
    assert has_same_bits(a[1:-1], b[1:-1])
    if device.type == "cuda":
        assert torch.cuda.max_memory_allocated() - before < 0.3 * a.nbytes


@pytest.mark.parametrize("setting", SETTINGS)
def test_a_sketch_shows_a_small_difference_despite_tf32(device, setting):
    with reduced_precision(setting), torch.autocast(device.type):
        read, added = sketch_errors(device, 1024)
    assert read < 0.01
    assert added < 1e-5


def test_simulated_mixing_ignores_tf32_and_autocast(device):
    graph = schedule("star", 16)
    mixer = MatrixMixer(graph)
    mixer.set_round(0, 0)
    x = torch.randn(16, 4096)
    expected = torch.from_numpy(graph(0, 0).matrix() @ x.double().numpy()).float()
    mixed = x.to(device)
    with reduced_precision("high"), torch.autocast(device.type):
        mixer.mix([mixed])
    torch.testing.assert_close(mixed.cpu(), expected)


@pytest.mark.parametrize("options", [METHODS["ring"], {"algorithm": "adaptive_period:period=2,initial=2"}], ids=str)
def test_a_step_inside_autocast_and_with_tf32_is_the_same(device, options):
    def train():
        torch.manual_seed(hvd.rank())
        weight = nn.Parameter(torch.zeros(64, 64, device=device))
        optimizer = hvd.DistributedOptimizer(torch.optim.SGD([weight], lr=0.1), **options)
        for target in torch.randn(6, 64, 64).to(device):
            optimizer.zero_grad()
            ((weight - target) * (weight - target)).sum().backward()
            optimizer.step()
        return weight.detach().cpu()

    expected = train()
    with reduced_precision("high"), torch.autocast(device.type):
        found = train()
    torch.testing.assert_close(found, expected)


def test_kernels_reach_values_beyond_2_to_the_31(device):
    # The ranks may share a GPU, so only one of them fills it.
    is_large = device.type == "cuda" and hvd.rank() == 0
    if hvd.broadcast_object(is_large and torch.cuda.mem_get_info()[0] < LARGE_BYTES):
        pytest.skip(f"needs {LARGE_BYTES >> 30} GiB of free GPU memory")
    length = (1 << 31) * is_large + 4097
    a = torch.full((length,), 1.0, dtype=torch.bfloat16, device=device)
    b = torch.full_like(a, 3.0)
    before = checksums([a])
    a[-1] = 5
    assert checksums([a]) != before

    middle = updates.lerp(a, b, 0.5)
    assert middle[-2:].tolist() == [2, 4]
    assert float(middle[:-1].min()) == float(middle[:-1].max()) == 2

    updates.scale_updates(TensorList([b]), TensorList([a]), np.array([2.0]), 1.0)
    assert b[-2:].tolist() == a[-2:].tolist() == [5, 1]
    assert has_same_bits(a, b)
    b[-1] = 0
    assert not has_same_bits(a, b)
    del a, b, middle
    accelerator.empty_cache(device)


def collect(worker):
    gc.collect()


def collect_as_without_the_package(worker):
    gc.unfreeze()
    gc.collect()


def train_with_forked_worker(device, options, worker_init_fn):
    """Train on batches that a forked worker loads, and return the number of steps."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(32, 128), nn.Tanh(), nn.Linear(128, 10)).to(device)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.02)
    if options is not None:
        optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters(), **options)
    loader = DataLoader(
        TensorDataset(torch.randn(64, 32), torch.randint(10, (64,))),
        batch_size=16,
        num_workers=1,
        pin_memory=device.type == "cuda",
        multiprocessing_context="fork",
        worker_init_fn=worker_init_fn,
        timeout=60,
    )
    steps = 0
    for batch in loader:
        inputs, labels = (tensor.to(device, non_blocking=True) for tensor in batch)
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(inputs), labels).backward()
        optimizer.step()
        steps += 1
    return steps


@pytest.fixture
def only_new_garbage():
    """Free the garbage of earlier tests, and keep all that follows until a child has had the chance to collect it."""
    gc.unfreeze()
    gc.collect()
    gc.freeze()
    gc.disable()
    yield
    gc.enable()


@pytest.mark.usefixtures("only_new_garbage")
def test_plain_pytorch_leaves_nothing_that_a_forked_worker_cannot_collect(device):
    for _ in range(2):
        assert train_with_forked_worker(device, None, collect_as_without_the_package) == 4


@pytest.mark.usefixtures("only_new_garbage")
def test_a_forked_worker_survives_the_garbage_of_earlier_trainings(device):
    # Freeing a pinned tensor that a stream has read records an event, which a child cannot do.
    garbage = [accelerator.host_memory(torch.empty(8, device=device))]
    garbage += [garbage[0].to(device, non_blocking=True), garbage]
    del garbage
    for name in ("int4", "late", "ring"):
        assert train_with_forked_worker(device, METHODS[name], collect) == 4
