"""The device of a rank with made-up numbers of CUDA devices, and the cores of a node shared out."""

from __future__ import annotations

import os
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

from hvd_gossip.train.backends.device import (
    Seat,
    check_not_shared,
    choose,
    describe,
    device_index,
    share_cores,
    use_launched,
)
from hvd_gossip.utils import cores


@pytest.fixture
def devices(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> int:
    """Torch sees this many CUDA devices."""
    count: int = request.param
    monkeypatch.setattr(torch.cuda, "is_available", lambda: count > 0)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: count)
    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda device: (8, 0))
    monkeypatch.setattr(torch.cuda, "get_arch_list", lambda: ["sm_80"])
    return count


@pytest.mark.parametrize("devices", [0, 1, 4], indirect=True)
def test_cpu_is_the_cpu_whatever_there_is(devices: int) -> None:
    assert choose("cpu", 2, 4) == torch.device("cpu")


@pytest.mark.parametrize("devices", [4, 6], indirect=True)
@pytest.mark.parametrize("name", ["cuda", "auto"])
def test_each_rank_of_a_node_has_a_device_of_its_own(devices: int, name: str) -> None:
    found = [choose(name, local_rank, 4) for local_rank in range(4)]
    assert found == [torch.device("cuda", number) for number in range(4)]


@pytest.mark.parametrize("devices", [1], indirect=True)
@pytest.mark.parametrize("name", ["cuda", "auto"])
def test_the_only_visible_device_is_taken(devices: int, name: str) -> None:
    """Launchers that show each rank its own device show exactly one."""
    assert choose(name, 3, 4) == torch.device("cuda", 0)


@pytest.mark.parametrize("devices", [0], indirect=True)
@pytest.mark.parametrize(("is_built", "remedy"), [(True, "Request GPUs"), (False, "Replace PyTorch")])
def test_without_cuda_auto_takes_the_cpu_and_cuda_is_refused(devices, monkeypatch, is_built, remedy):
    monkeypatch.setattr(torch.backends.cuda, "is_built", lambda: is_built)
    assert choose("auto", 0, 1) == torch.device("cpu")
    with pytest.raises(ValueError, match=f"sees no CUDA device. {remedy}.* use --device cpu"):
        choose("cuda", 0, 1)


@pytest.mark.parametrize("devices", [2], indirect=True)
def test_ranks_share_devices_where_none_is_asked_for(devices: int) -> None:
    assert [choose("auto", local_rank, 4).index for local_rank in range(4)] == [0, 1, 0, 1]


def test_who_shares_a_device_is_told(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch.cuda, "get_device_name", lambda device: "H200")
    assert describe(torch.device("cuda", 1), 1) == "cuda:1 (H200)"
    assert describe(torch.device("cuda", 1), 2) == "cuda:1 (H200), shared by 2 ranks"
    monkeypatch.setattr(cores, "cgroups", list)
    monkeypatch.setattr(os, "cpu_count", lambda: 2)
    monkeypatch.setattr(os, "sched_getaffinity", lambda process: {0, 1})
    assert describe(torch.device("cpu"), 3).startswith("cpu with 2 cores, shared by 3 ranks")
    monkeypatch.setattr(os, "sched_getaffinity", lambda process: {0})
    assert describe(torch.device("cpu"), 2).startswith("cpu, with this rank bound to 1 core and 2 ranks on the node")


@pytest.mark.parametrize("devices", [2], indirect=True)
def test_more_ranks_than_devices_are_refused(devices: int) -> None:
    with pytest.raises(
        ValueError, match="4 ranks on this node, but 2 CUDA devices are visible. Start at most one rank"
    ):
        choose("cuda", 2, 4)


def test_ranks_conflict_only_on_the_same_device_and_host_of_nccl():
    seats = [Seat("a", None, {0}), Seat("a", None, {1}), Seat("b", None, {2}), Seat("a", "x", {3}), Seat("a", "y", {4})]
    assert [seat.count_conflicts(seats) for seat in seats] == [2, 2, 1, 1, 1]


def test_ranks_that_all_see_the_same_device_are_refused_if_they_ask_for_one():
    check_not_shared("auto", 4)
    check_not_shared("cuda", 1)
    with pytest.raises(ValueError, match="4 ranks on this node would share a GPU"):
        check_not_shared("cuda", 4)


@pytest.mark.parametrize("devices", [4], indirect=True)
def test_the_device_is_set_before_mpi_starts(devices, monkeypatch):
    monkeypatch.setenv("OMPI_COMM_WORLD_LOCAL_RANK", "3")
    monkeypatch.setattr(torch.cuda, "set_device", (used := []).append)
    for name in ("cpu", "auto"):
        use_launched(name)
    assert used == [torch.device("cuda", 3)]


@pytest.mark.parametrize(("visible", "expected"), [(None, "2"), ("4,5,6,7", "6"), ("GPU-5e3", "GPU-5e3"), ("", "")])
@pytest.mark.parametrize("path", ["mpi_scripts/examples/transformers_trainer.py"])
def test_the_examples_for_transformers_take_one_of_their_devices_before_mpi_starts(path, visible, expected):
    lines = [line.strip() for line in (Path(__file__).parents[2] / path).read_text().splitlines()]
    first = next(index for index, line in enumerate(lines) if line.startswith("variables ="))
    environment = {"SLURM_LOCALID": "0", "OMPI_COMM_WORLD_LOCAL_RANK": "2"}
    if visible is not None:
        environment["CUDA_VISIBLE_DEVICES"] = visible
    exec("\n".join(lines[first : lines.index("hvd.init()")]), {"os": SimpleNamespace(environ=environment)})
    assert environment["CUDA_VISIBLE_DEVICES"] == expected


@pytest.mark.parametrize(("visible", "local_rank", "expected"), [(1, 0, 0), (1, 5, 0), (2, 1, 1), (8, 7, 7)])
def test_index(visible: int, local_rank: int, expected: int) -> None:
    assert device_index(visible, local_rank, 8) == expected


@pytest.fixture
def threads(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """What torch is told, on a node where eight cores may be used."""
    told: list[int] = []
    monkeypatch.setattr(torch, "set_num_threads", told.append)
    monkeypatch.setattr(os, "sched_getaffinity", lambda process: set(range(8)))
    monkeypatch.setattr(torch, "get_num_threads", lambda: 8)
    monkeypatch.setattr(cores, "cgroups", list)
    monkeypatch.delenv("OMP_NUM_THREADS", raising=False)
    return told


@pytest.mark.parametrize(("local_size", "expected"), [(2, [4]), (3, [2]), (8, [1]), (20, [1]), (1, [])])
def test_cores_are_divided_among_the_ranks_of_a_node(threads: list[int], local_size: int, expected: list[int]) -> None:
    share_cores(local_size)
    assert threads == expected


def test_a_quota_limits_the_threads(threads: list[int], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cores, "within_quota", lambda count: 4)
    share_cores(1)
    share_cores(2)
    assert threads == [4, 2]


def test_omp_num_threads_settles_it(threads: list[int], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("OMP_NUM_THREADS", "3")
    share_cores(4)
    assert threads == []
