"""Which GPUs a build of PyTorch can use, and which build is named for the others."""

import platform
from types import SimpleNamespace

import pytest
import torch
from pretended_cuda import pretended_cuda

from hvd_gossip.cli.main import main
from hvd_gossip.train.backends.device import use_launched
from hvd_gossip.utils.torch_builds import TESTED_TORCH, WHEELS, missing_kernels, runs_on

GPU = torch.device("cuda", 0)
CAPABILITIES = [(7, 0), (7, 5), (8, 0), (8, 6), (8, 9), (9, 0), (10, 0), (10, 3), (12, 0), (12, 1)]


@pytest.fixture
def v100(monkeypatch):
    monkeypatch.setattr(platform, "machine", lambda: "x86_64")
    with pretended_cuda(monkeypatch) as cuda:
        cuda.capability = (7, 0)
        cuda.has_kernels = False
        yield cuda


@pytest.mark.parametrize(
    ("architecture", "expected"),
    [
        ("sm_70", [(7, 0), (7, 5)]),
        ("sm_75", [(7, 5)]),
        ("sm_86", [(8, 6), (8, 9)]),
        ("sm_90a", [(9, 0)]),
        ("sm_100a", [(10, 0)]),
        ("sm_100f", [(10, 0), (10, 3)]),
        ("compute_90", [(9, 0), (10, 0), (10, 3), (12, 0), (12, 1)]),
        ("compute_90a", [(9, 0)]),
        ("compute_100f", [(10, 0), (10, 3)]),
        ("lto_90", []),
    ],
)
def test_the_gpus_that_run_the_code_of_an_architecture(architecture, expected):
    assert [capability for capability in CAPABILITIES if runs_on(architecture, capability)] == expected


@pytest.mark.parametrize(
    ("machine", "capability", "remedy"),
    [
        ("x86_64", (7, 0), "+cu126 --index-url https://download.pytorch.org/whl/cu126`"),
        ("x86_64", (12, 0), "+cu132 --index-url https://download.pytorch.org/whl/cu132`"),
        ("x86_64", (3, 7), "TORCH_CUDA_ARCH_LIST=3.7"),
        ("ppc64le", (7, 0), "TORCH_CUDA_ARCH_LIST=7.0"),
    ],
)
def test_the_build_to_install_is_named(v100, monkeypatch, machine, capability, remedy):
    monkeypatch.setattr(platform, "machine", lambda: machine)
    v100.capability = capability
    v100.architectures = ["sm_80", "sm_90"]
    assert remedy in missing_kernels(GPU)


@pytest.mark.skipif(not torch.__version__.startswith(f"{TESTED_TORCH}."), reason="needs the tested version's table")
def test_the_named_builds_exist_according_to_pytorch():
    for machine, builds in WHEELS.items():
        for tag, architectures in builds.items():
            published = torch.cuda.PYTORCH_RELEASES_CODE_CC[f"{tag[2:4]}.{tag[4:]}"][machine]
            assert set(architectures) <= {f"sm_{number}" for number in published}


@pytest.mark.parametrize(("architectures", "has_kernels"), [([], False), (["compute_60"], False), (["sm_80"], True)])
def test_a_gpu_is_refused_only_if_both_the_list_and_a_trial_say_so(v100, architectures, has_kernels):
    v100.architectures = architectures
    v100.has_kernels = has_kernels
    assert missing_kernels(GPU) is None


def test_rocm_is_compared_by_the_name_without_its_features(v100, monkeypatch):
    monkeypatch.setattr(torch.version, "hip", "7.0")
    properties = SimpleNamespace(gcnArchName="gfx90a:sramecc+:xnack-")
    monkeypatch.setattr(torch.cuda, "get_device_properties", lambda device: properties)
    v100.architectures = ["gfx908", "gfx90a:xnack-"]
    assert missing_kernels(GPU) is None
    v100.architectures = ["gfx908", "gfx942"]
    assert missing_kernels(GPU).endswith("PYTORCH_ROCM_ARCH=gfx90a.")


def test_a_simulation_names_the_build_instead_of_another_precision(v100, tmp_path, capsys):
    with pytest.raises(SystemExit):
        main(["simulate", "-n=2", "--channels_last=true", "--precision=auto", f"--run={tmp_path / 'run'}"])
    (line,) = capsys.readouterr().err.splitlines()
    assert "has no kernels for the pretended (sm_70), only for sm_75, sm_80" in line
    assert "+cu126" in line
    assert "fp32" not in line
    assert not (tmp_path / "run").exists()


def test_nothing_is_refused_before_the_ranks_can_tell_each_other(v100, monkeypatch):
    monkeypatch.setenv("OMPI_COMM_WORLD_LOCAL_RANK", "3")
    use_launched("cuda")
    assert v100.current_device() == 3
