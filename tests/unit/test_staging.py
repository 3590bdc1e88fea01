"""Vectors outside of main memory; what needs a device says so, the rest pretends that there is one."""

from __future__ import annotations

import subprocess
from types import SimpleNamespace

import pytest
import torch

from hvd_gossip.comm.transport import staging
from hvd_gossip.comm.transport.staging import Staging, cuda_aware
from hvd_gossip.utils import accelerator


@pytest.fixture
def pretended(monkeypatch):
    """Main memory taken for that of a device."""
    monkeypatch.setattr(accelerator, "is_on_device", lambda vector: True)


@pytest.fixture
def environment(monkeypatch):
    cuda_aware.cache_clear()
    yield monkeypatch
    cuda_aware.cache_clear()


@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16, torch.float32, torch.float64, torch.complex64])
@pytest.mark.parametrize("length", [0, 1, 7])
def test_values_go_through_memory_of_their_own_and_come_back(pretended, dtype, length):
    x = torch.arange(length).to(dtype)
    staging_memory = Staging()
    with staging_memory.staged(x) as values:
        assert values.data_ptr() != x.data_ptr() or not length
        assert torch.equal(values, x)
        values.mul_(2)
    assert torch.equal(x, 2 * torch.arange(length).to(dtype))


def test_the_result_may_go_elsewhere(pretended):
    x, out = torch.ones(3), torch.zeros(3)
    with Staging().staged(x, out) as values:
        values.add_(1)
    assert (x.tolist(), out.tolist()) == ([1.0] * 3, [2.0] * 3)


def test_memory_is_kept_from_call_to_call(pretended):
    memory, addresses = Staging(), set()
    for length in (8, 3, 8, 5):
        with memory.staged(torch.ones(length)) as values:
            addresses.add(values.data_ptr())
    assert len(addresses) == 1


def test_an_error_inside_leaves_the_vector_as_it_was(pretended):
    x = torch.ones(3)
    with pytest.raises(RuntimeError, match="lost"), Staging().staged(x) as values:
        values.zero_()
        raise RuntimeError("lost")
    assert x.tolist() == [1.0] * 3


@pytest.mark.parametrize(("told", "expected"), [("0", False), ("1", True)])
def test_the_environment_says_whether_mpi_takes_cuda_memory(environment, told, expected):
    environment.setenv("HVD_GOSSIP_CUDA_AWARE", told)
    assert cuda_aware() is expected


def test_other_words_in_the_environment_are_refused(environment):
    environment.setenv("HVD_GOSSIP_CUDA_AWARE", "yes")
    with pytest.raises(ValueError, match="HVD_GOSSIP_CUDA_AWARE must be 1 .* but got 'yes'"):
        cuda_aware()


@pytest.mark.parametrize("answer", [0, 1])
def test_the_library_behind_mpi4py_is_asked_where_the_environment_is_silent(environment, tmp_path, answer):
    (tmp_path / "mpi.c").write_text(f"int MPIX_Query_cuda_support(void) {{ return {answer}; }}")
    subprocess.run(["cc", "-shared", "-fPIC", "-o", "MPI.so", "mpi.c"], cwd=tmp_path, check=True)
    environment.delenv("HVD_GOSSIP_CUDA_AWARE", raising=False)
    environment.setattr(staging.MPI, "load", lambda: SimpleNamespace(__file__=str(tmp_path / "MPI.so")))
    assert cuda_aware() == answer


@pytest.mark.skipif(not torch.cuda.is_available(), reason="needs a CUDA device")
def test_a_device_goes_through_page_locked_memory():
    x = torch.arange(5.0, device="cuda")
    with Staging().staged(x) as values:
        assert values.is_pinned()
        values.mul_(2)
    assert x.tolist() == [0.0, 2.0, 4.0, 6.0, 8.0]
