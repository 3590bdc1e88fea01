"""On nodes with several GPUs, each rank uses its own GPU and no other."""

import json
import re
import shutil
import subprocess
import sys

import pytest
import torch
from harness import SCRIPTS, SMALL, finish, records, start

from hvd_gossip.comm.runtime.emulated_nodes import VARIABLE as NODE_SIZE


@pytest.mark.skipif(not torch.version.cuda, reason="this PyTorch is not built for CUDA")
@pytest.mark.skipif(not shutil.which("cc"), reason="there is no C compiler")
@pytest.mark.parametrize("visible", [4, pytest.param(1, marks=pytest.mark.exhaustive)])
def test_pytorchs_own_nccl_backend_connects_from_the_gpu_of_each_rank(tmp_path, visible):
    # PyTorch opens the driver by this name, and then finds that it is loaded already.
    library = tmp_path / "libcuda.so.1"
    command = ["cc", "-shared", "-fPIC", f"-Wl,-soname,{library.name}", SCRIPTS / "cuda_runtime.c", "-o", library]
    subprocess.run(command, check=True)
    job = finish(start(4, sys.executable, SCRIPTS / "binds_gpus.py", library, visible, **{NODE_SIZE: "2"})).check()
    assert job.out.count("bound") == 4


def test_the_mean_and_ada_train_on_two_nodes_of_four_gpus(run, tmp_path):
    options = ["train", *SMALL, "--epochs", "2", "--data.batch_size", "48", "--device", "cuda", "--progress", "none"]
    options += ["--evaluate", "averaged", "--evaluate_every", "2", "--merge", "false"]
    methods = {"mean": [], "ada": ["--graph", "ada"]}
    commands = [[*options, *method, "--run", str(tmp_path / name)] for name, method in methods.items()]
    job = run(8, SCRIPTS / "on_pretended_gpus.py", json.dumps(commands), **{NODE_SIZE: "4"}).check()
    used = re.findall(r"^rank (\d) used (.*)$", job.out, re.MULTILINE)
    assert sorted(used) == [(str(rank), f"[{rank % 4}]") for rank in range(8) for _ in methods]
    mean, ada = (records(tmp_path / name)[-1] for name in methods)
    assert mean["consensus_distance"] == 0 < ada["consensus_distance"]
    # Each rank sends a quarter of the model between the nodes, at about 4 bits per value.
    assert 0 < mean["inter_node_bytes_per_step"] < mean["bytes_per_step"] / 30
    assert min(mean["accuracy"], ada["accuracy"]) > 0.7
