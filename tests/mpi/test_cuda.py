"""Scripts and the trainer on a pretended CUDA device: the values of CPUs, no waits, and times of the GPU."""

import io
import warnings
from contextlib import nullcontext
from types import SimpleNamespace

import pytest
import torch
from extending import SINGLE_NEIGHBORS, registered
from pretended_cuda import check_groups, pretended_cuda
from torch import nn

from hvd_gossip import torch as hvd
from hvd_gossip.algorithms import ALGORITHMS, algorithm
from hvd_gossip.cli import doctor
from hvd_gossip.comm.mixers import allreduce
from hvd_gossip.comm.transport import batches, horovod, staging
from hvd_gossip.dbench import runs
from hvd_gossip.mean_gradients.edits import WatchedGradients
from hvd_gossip.mean_gradients.rounds import Rounds
from hvd_gossip.train import run, setup
from hvd_gossip.train.backends.mpi import MPIBackend
from hvd_gossip.train.options import DataConfig, TrainConfig
from hvd_gossip.train.records import log

WITH_OPTIONS = {
    "adaptive_period": "period=2,initial=2",
    "dasgd": "period=3,delay=2",
    "diloco": "period=3,delay=2",
    "gossip_pga": "period=2",
    "local_sgd": "period=3",
    "noloco": "period=3,delay=2",
    "periodic_global_average": "period=2",
    "periodic_gossip": "period=2",
}
"""Averages happen within a few steps, and those with a delay are pending after `STEPS`."""
TABLE = [f"{name}:{WITH_OPTIONS[name]}" if name in WITH_OPTIONS else name for name in ALGORITHMS]
GOSSIP = {"algorithm": "gossip"}
EVERYWHERE = [{}, {"compression": "int4"}, GOSSIP, GOSSIP | {"optimizer": "AdamW"}]
"""The methods whose groups or slices depend on the number of ranks."""
CASES = [
    *({"algorithm": entry} for entry in TABLE),
    {"algorithm": "dpsgd:order=awc", "overlap": True},
    {"algorithm": "dpsgd:correct_momentum=true", "overlap": True},
    {"algorithm": "delay_by_one", "transport": "mpi"},
    {"algorithm": "push_sum:stale=true"},
    {"algorithm": "diloco:period=3,delay=2,compression=bf16"},
    {"optimizer": "AdamW", "overlap": True},
    {"transport": "mpi"},
    {"transport": "mpi", "compression": "int4"},
    GOSSIP | {"transport": "mpi"},
    {"transport": "mpi", "overlap": True},
    {"compression": hvd.Compression.fp16},
    GOSSIP | {"compression": hvd.Compression.fp16},
    {"group_size": "node"},
    {"fit_to_link": True},
]
STEPS = 4

on_two_ranks = pytest.mark.ranks(2, reason="two ranks show which devices are used")
pytestmark = [
    pytest.mark.filterwarnings("ignore:Instead of nccl, averages use mpi.* in a second thread"),
    pytest.mark.some_on_four_ranks,
]


@pytest.fixture
def cuda(here, monkeypatch):
    monkeypatch.setattr(staging, "cuda_aware", lambda: False)
    monkeypatch.setattr(allreduce, "horovod_sums_on_gpus", lambda: False)
    with pretended_cuda(monkeypatch) as cuda:
        hvd.init()
        yield cuda
        check_groups(here, cuda)
        hvd.shutdown()


@pytest.fixture
def gpu(here, cuda):
    """The GPU of this rank, which is not the current one."""
    return torch.device("cuda", 1 + here.rank)


class Script:
    """A model and its optimizer on a device."""

    def __init__(self, device, optimizer="SGD", overlap=False, **options):
        torch.manual_seed(0)
        self.device = device
        self.model = nn.Sequential(nn.Linear(6, 8, bias=False), nn.BatchNorm1d(8), nn.Tanh(), nn.Linear(8, 3))
        self.model.to(device)
        has_own_momentum = algorithm(options.get("algorithm", "auto")).capabilities.has_own_momentum
        momentum = {"momentum": 0.5} if optimizer == "SGD" and not has_own_momentum else {}
        plain = getattr(torch.optim, optimizer)(self.model.parameters(), lr=0.02, **momentum)
        if device == "cpu":
            options["allreduce_backend"] = "mpi"
        self.optimizer = hvd.DistributedOptimizer(plain, overlap=self.model if overlap else None, **options)

    def batch(self, step):
        generator = torch.Generator().manual_seed(100 * step + hvd.rank())
        return torch.randn(5, 6, generator=generator).to(self.device, non_blocking=True)

    def train(self, steps, factor=1.0):
        for step in steps:
            self.optimizer.zero_grad()
            (factor * self.model(self.batch(step)).square().mean()).backward()
            self.optimizer.step()

    def values(self):
        return torch.cat([parameter.detach().cpu().flatten() for parameter in self.model.parameters()])


def train_and_resume(device, options):
    """Return the mean model after some steps, and the replica after more steps from a checkpoint in main memory."""
    first = Script(device, **options)
    first.train(range(STEPS))
    file = io.BytesIO()
    torch.save([first.model.state_dict(), first.optimizer.state_dict()], file)
    with hvd.averaged(first.model, [first.batch(0)]):
        mean = first.values()
    first.optimizer.gossip.cancel_pending()

    second = Script(device, **options)
    model, optimizer = torch.load(io.BytesIO(file.getvalue()), map_location="cpu")
    second.model.load_state_dict(model)
    second.optimizer.load_state_dict(optimizer)
    second.train(range(STEPS, 2 * STEPS))
    second.optimizer.gossip.cancel_pending()
    assert {parameter.device for parameter in second.model.parameters()} == {torch.device(device)}
    return mean, second.values()


@pytest.mark.sampled(14, shift=2)
@pytest.mark.parametrize("options", [*EVERYWHERE, *(pytest.param(case, marks=on_two_ranks) for case in CASES)], ids=str)
def test_every_algorithm_trains_and_resumes_as_on_cpus(gpu, options):
    values = train_and_resume(gpu, options)
    if options.get("fit_to_link") or algorithm(options.get("algorithm", "auto")).asynchronous:
        # These depend on times.
        assert all(part.isfinite().all() for part in values)
    else:
        tolerance = 1e-3 if "16" in str(options) else 1e-5
        torch.testing.assert_close(values, train_and_resume("cpu", options), rtol=0, atol=tolerance)


@pytest.mark.sampled(3)
@on_two_ranks
@pytest.mark.parametrize("options", [*SINGLE_NEIGHBORS, {"algorithm": "deep_squeeze", "graph": "ring"}], ids=str)
def test_algorithms_of_users_train_and_resume_as_on_cpus(gpu, options):
    with registered():
        torch.testing.assert_close(train_and_resume(gpu, options), train_and_resume("cpu", options), rtol=0, atol=1e-5)


@pytest.mark.parametrize(
    "entry", ["auto", "gossip", "push_sum", "push_sum:stale=true", "push_diging", "adaptive_period:period=2"]
)
@pytest.mark.filterwarnings("ignore:Instead of nccl.* not all on one GPU")
@on_two_ranks
def test_parameters_may_lie_on_two_gpus_and_the_cpu(here, gpu, entry):
    def trained(devices):
        parameters = [nn.Parameter(torch.ones(16, device=device)) for device in devices]
        optimizer = hvd.DistributedOptimizer(torch.optim.SGD(parameters, lr=0.1), algorithm=entry)
        for step in range(STEPS):
            optimizer.zero_grad()
            for parameter in parameters:
                (parameter - here.rank).square().sum().backward()
            optimizer.step()
            if step == 1:
                parameters[2].data.fill_(3.0)
        optimizer.gossip.cancel_pending()
        return [parameter.detach().cpu() for parameter in parameters]

    torch.testing.assert_close(trained([gpu, f"cuda:{8 + here.rank}", "cpu"]), trained(["cpu"] * 3))


def test_the_device_refuses_what_cuda_would_and_counts_waits(cuda, gpu):
    x = torch.ones(3, device=gpu)
    with pytest.raises(RuntimeError, match="same device"):
        x[1:] + torch.ones(2)
    with pytest.raises(TypeError, match="to numpy"):
        x.numpy()
    with pytest.raises(BufferError):
        x.__dlpack__()
    assert not cuda.waits
    assert (x * torch.tensor(2.0)).sum().item() == 6
    assert x.cpu().to(gpu).device == gpu
    assert cuda.waits == {"script item": 1, "script copy": 2}


@pytest.mark.sampled(7)
@pytest.mark.parametrize(
    "options",
    [
        {"graph": "ring"},
        {"graph": "ring", "overlap": True},
        {"graph": "ring", "optimizer": "AdamW"},
        {"algorithm": "dpsgd"},
        {"algorithm": "allreduce"},
        {"algorithm": "dpsgd:correct_momentum=true"},
        {"algorithm": "dpsgd:correct_momentum=true,gain=true", "optimizer": "AdamW", "overlap": True},
    ],
    ids=str,
)
def test_a_step_never_makes_the_host_wait(cuda, gpu, options):
    script = Script(gpu, **options)
    # As in the trainer. In a script, allreduce waits once to check its gradients for edits.
    script.optimizer.gossip.may_edit_gradients = False
    script.train(range(2))
    cuda.waits.clear()
    cuda.is_behind = True
    for step in range(2, 10):
        # The GPU is more than a whole step behind the host.
        before = cuda.enqueued
        script.train([step])
        cuda.completed = before
    assert cuda.waits == {}


@on_two_ranks
def test_clipped_sgd_makes_the_host_wait_only_to_check_for_edits(cuda, gpu):
    script = Script(gpu, graph="ring")

    def clip(*_):
        nn.utils.clip_grad_norm_(script.model.parameters(), 0.1)

    script.optimizer.register_step_pre_hook(clip)
    script.train(range(9))
    cuda.waits.clear()
    script.train(range(9, 16))
    assert cuda.waits == {}

    def clip_by_hand(*_):
        for parameter in script.model.parameters():
            parameter.grad.clamp_(-1e-3, 1e-3)

    script.optimizer.register_step_pre_hook(clip_by_hand)
    with pytest.raises(ValueError, match="was clipped or scaled"):
        script.train([16])


@on_two_ranks
def test_a_gradient_that_is_not_finite_is_told_once_it_has_left_the_gpu(here, cuda, gpu):
    script = Script(gpu, algorithm="dpsgd")
    cuda.is_behind = True
    script.train([0])
    script.train([1], factor=float("nan") if here.rank == 1 else 1.0)
    script.train([2])
    cuda.is_behind = False
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        script.train([3, 4])
    expected = ["rank 1: the gradient of step 2 is not finite"] if here.rank == 1 else []
    assert [str(warning.message).partition(".")[0] for warning in caught] == expected


@pytest.mark.parametrize(
    ("options", "transfers"),
    [
        ({"algorithm": "dpsgd", "graph": "one_peer_exponential"}, 1),
        ({"algorithm": "dpsgd", "transport": "mpi"}, 0),
        ({"algorithm": "allreduce"}, 1),
    ],
    ids=["nccl", "staged", "baseline"],
)
@on_two_ranks
def test_communication_is_timed_on_the_gpu(cuda, gpu, monkeypatch, options, transfers):
    # The pretended GPU has one clock for all streams, so it cannot hide a transfer.
    monkeypatch.setattr(Rounds, "can_overlap", False)
    script = Script(gpu, **options)
    cuda.is_behind = True
    cuda.transfer_seconds = 7.0
    for step in range(STEPS):
        cuda.work(100.0)
        script.train([step])
    assert script.optimizer.gossip.traffic.seconds == STEPS * transfers * 7.0


@pytest.mark.parametrize(
    "options", [{"graph": "ring"}, {"graph": "ring", "compression": hvd.Compression.bf16}], ids=str
)
@on_two_ranks
def test_the_memory_of_a_chunk_is_free_for_the_next_one(cuda, gpu, monkeypatch, options):
    monkeypatch.setattr(batches, "CHUNK_BYTES", 64)
    Script(gpu, **options).train(range(2))
    [group] = cuda.groups
    assert len(group.batches) > 8
    assert group.held_back == 0


@on_two_ranks
def test_chunks_grow_with_the_model(cuda, gpu, monkeypatch):
    monkeypatch.setattr(batches, "CHUNK_BYTES", 64)
    parameter = torch.nn.Parameter(torch.full((1 << 14,), float(hvd.rank()), device=gpu))
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD([parameter], lr=0.0), graph="ring", algorithm="dpsgd")
    for _ in range(2):
        start = sum(len(group.batches) for group in cuda.groups)
        parameter.sum().backward()
        optimizer.step()
    [group] = cuda.groups
    assert [nbytes for batch in group.batches[start:] for kind, _, nbytes in batch if kind == "send"] == [8192] * 8


@pytest.mark.ranks(4, reason="the center of a star needs more neighbors than the other ranks")
def test_chunks_shrink_on_all_ranks_if_one_has_many_neighbors(cuda, gpu, monkeypatch):
    monkeypatch.setattr("hvd_gossip.comm.transport.messages.MAX_RECEIVED_BYTES", 256)
    script = Script(gpu, graph="star")
    script.train(range(1))
    [group] = cuda.groups
    start = len(group.batches)
    script.train(range(1, 2))
    assert max(nbytes for batch in group.batches[start:] for _, _, nbytes in batch) == 64


def test_the_baseline_takes_nccl_as_gossip_does(gpu, monkeypatch):
    monkeypatch.setattr(horovod, "installed", lambda: False)
    assert Script(gpu, algorithm="allreduce").optimizer.gossip.transport == "nccl"
    assert Script(gpu, algorithm="allreduce", allreduce_backend="mpi").optimizer.gossip.transport == "mpi"


@pytest.mark.parametrize("reason", ["built with NCCL", "share a GPU"])
@on_two_ranks
def test_the_baseline_stays_with_horovod(here, gpu, monkeypatch, reason):
    devices = set()
    library = SimpleNamespace(
        Average=None,
        allreduce_async_=lambda tensor, **_: devices.add(tensor.device),
        poll=lambda handle: True,
        synchronize=lambda handle: None,
    )
    is_shared = reason == "share a GPU"
    device = torch.device("cuda", 0) if is_shared else gpu
    monkeypatch.setattr(horovod, "start", lambda world: library)
    monkeypatch.setattr(horovod, "installation_problem", lambda on_gpu: None)
    monkeypatch.setattr(allreduce, "horovod_sums_on_gpus", lambda: not is_shared)
    told = pytest.warns(RuntimeWarning, match=f"runs in main memory.*{reason}")
    with told if is_shared and here.rank == 0 else nullcontext():
        Script(device, algorithm="allreduce").train(range(2))
    assert devices == {device}


@pytest.mark.sampled(2)
@pytest.mark.parametrize("method", ["auto", "gossip"])
@on_two_ranks
def test_the_weights_that_cudnn_has_packed_stay_in_their_storage(here, gpu, method):
    def trained(device):
        torch.manual_seed(0)
        lstm = nn.LSTM(3, 4)
        weights = list(lstm.parameters())
        packed = nn.utils.parameters_to_vector(weights).detach().to(device)
        nn.utils.vector_to_parameters(packed, weights)
        del packed
        addresses = [weight.data_ptr() for weight in weights]
        optimizer = hvd.DistributedOptimizer(torch.optim.SGD(weights, lr=0.1), algorithm=method)
        for _ in range(STEPS):
            optimizer.zero_grad()
            sum((weight - here.rank).square().sum() for weight in weights).backward()
            optimizer.step()
        return [weight.detach().cpu() for weight in weights], addresses == [weight.data_ptr() for weight in weights]

    values, has_stayed = trained(gpu)
    assert has_stayed
    torch.testing.assert_close(values, trained("cpu")[0])


@pytest.mark.sampled(3)
@pytest.mark.parametrize("entry", ["auto", "allreduce", "adpsgd"])
@on_two_ranks
def test_the_trainer_gives_the_records_of_cpus(here, cuda, folder, monkeypatch, entry):
    # The time of a transfer would otherwise count or not, depending on when the second thread runs.
    monkeypatch.setattr(Rounds, "can_overlap", False)
    if entry == "allreduce":
        monkeypatch.setattr(WatchedGradients, "_take", lambda *_: pytest.fail("a step has checked for edits"))

    def trained(device, **options):
        data = DataConfig(fraction=0.05, batch_size=8)
        config = TrainConfig(
            algorithm=entry, device=device, epochs=2, data=data, progress="none", merge=True, **options
        )
        config.run = str(folder / device)
        config.model = "cnn" if entry == "auto" else "mlp"
        return log.read(run.build_trainer(config, here).run() / "metrics.jsonl")

    cuda.transfer_seconds = 7.0
    records = trained("cuda")
    assert not [line for line in cuda.waits if line.startswith("train/backends/shards.py")]
    if entry == "allreduce":
        assert runs.read(folder / "cuda").label == "allreduce (nccl)"
    assert len(records) == 2
    if entry != "adpsgd":
        expected = trained("cpu", allreduce_backend="mpi")
        assert [r["train_loss"] for r in records] == pytest.approx([r["train_loss"] for r in expected], rel=1e-4)
        assert records[0]["communication_seconds_per_step"] >= 7.0


@pytest.mark.parametrize("fault", ["sees no CUDA device", "has no kernels for the pretended"])
def test_all_ranks_stop_with_the_same_line_if_one_cannot_use_its_gpu(here, cuda, folder, fault):
    if here.rank == here.size - 1:
        cuda.capability = (7, 0)
        cuda.has_kernels = False
        cuda.is_available = "kernels" in fault
    # The data is missing too, but is not looked at.
    config = TrainConfig(task="cifar10", device="cuda", run=str(folder / "run"))
    with pytest.raises(ValueError, match=f"{fault}.*--device cpu") as caught:
        run.build_trainer(config, here)
    assert here.allgather(str(caught.value)) == [str(caught.value).splitlines()[0]] * here.size
    assert str(caught.value).endswith(f"(on rank {here.size - 1})") == (here.size > 1)


def test_the_doctor_names_the_rank_whose_gpu_has_no_kernels(here, cuda):
    if here.rank == here.size - 1:
        cuda.capability = (7, 0)
        cuda.has_kernels = False
    (line,) = [line for line in doctor.report(doctor.Facts()).splitlines() if "has no kernels" in line]
    assert line.endswith(f"(ranks {here.size - 1})") == (here.size > 1)
    # The doctor tries every GPU that PyTorch was not built for.
    cuda.used.clear()


def test_one_rank_warns_that_bfloat16_runs_an_lstm_in_float16(here, cuda, folder):
    config = TrainConfig(task="python_topics", model="lstm", precision="bf16", run=str(folder / "run"))
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        MPIBackend(setup.build(config, here.size), here)
    assert sum("in float16 without loss scaling" in str(warning.message) for warning in caught) == (here.rank == 0)
