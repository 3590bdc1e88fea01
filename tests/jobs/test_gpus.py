"""What users of GPUs run, on CPUs with Gloo: the check of a machine, and training by another transport."""

import json
import re
import shutil

import pytest
import torch
from harness import ROOT, SCRIPTS, SMALL, check_refusals, finish, records, start

OPTIONS = [*SMALL, "--graph", "random_ring", "--device", "cpu", "--progress", "lines"]
CHECK = ROOT / "mpi_scripts" / "benchmarks" / "gpu_check.sh"


@pytest.mark.exhaustive
def test_the_check_of_a_machine_gives_its_verdicts(tmp_path):
    out, _ = (process := start(0, "bash", CHECK, tmp_path / "check.txt")).communicate(timeout=600)
    assert process.returncode == 0 and out == (tmp_path / "check.txt").read_text(), out
    assert re.search(r"^--transport auto +(mpi|nccl)$", out, re.MULTILINE)
    for verdict in ("values on random_ring", "algorithm push_sum", "overlap of dpsgd", "resume", "no memory on other"):
        assert len(re.findall(f"^PASS {verdict}", out, re.MULTILINE)) >= 2
    assert len(re.findall("^PASS (mean gradient|equal replicas), compression int4", out, re.MULTILINE)) >= 4
    assert re.search("by (gloo|nccl) ", out) and "by mpi" in out
    for verdict in ("4-bit kernels give the CPU's bits", "gossip in few bits", "edits through", "equal replicas with"):
        assert len(re.findall(f"^PASS {verdict}", out, re.MULTILINE)) >= 2
    for method in ("default, int4", "DDP with int4_hook"):
        assert re.search(
            f"^(FASTER|EQUAL|SLOWER) step with AdamW, {method}: .* of DDP with its bf16", out, re.MULTILINE
        )
    if torch.cuda.device_count() in (0, 4, 8):
        for transport in ("(gloo|nccl)", "mpi"):
            assert re.search(f"^PASS sharded replicas with the default: .* by {transport}", out, re.MULTILINE)


@pytest.mark.exhaustive
def test_the_check_times_both_ways_to_simulate(run):
    out = run(1, CHECK.with_suffix(".py"), "simulation").check().out
    assert len(re.findall("^PASS ", out, re.MULTILINE)) == 2
    assert re.search("^(FASTER|EQUAL|SLOWER) simulation of .* vmap: .* of one by one", out, re.MULTILINE)


def test_the_check_of_sharded_replicas_says_why_it_is_skipped(run):
    job = run(2, CHECK.with_suffix(".py"), "sharded").check()
    assert "SKIP all: sharded replicas need an even number of at least 4 ranks, but there are 2" in job.out


@pytest.mark.exhaustive
def test_the_benchmark_of_sharded_replicas_times_gossip_beside_hsdp():
    options = ["--shard_size", "2", "--width", "16", "--layers", "2", "--seconds", "0"]
    job = finish(start(4, "python", CHECK.with_name("sharded_step.py"), *options)).check()
    assert re.search(r"^HSDP .* ms +1\.00 ", job.out, re.MULTILINE)
    assert re.search(r"^gossip .* ms ", job.out, re.MULTILINE)


def test_the_calls_of_the_host_do_not_grow_with_the_peers(run):
    calls = json.loads(run(1, SCRIPTS / "counts_host_calls.py", CHECK.parent).check().out)
    for method in ("optimizer", "hook"):
        few, many = calls[method]
        assert 0 < many <= few


def test_the_check_fails_where_its_jobs_do(tmp_path):
    job = finish(start(0, "bash", CHECK, tmp_path / "check.txt", HVD_GOSSIP_LAUNCHER="false"))
    assert job.status == 1 and "FAIL speed: status 1" in job.out and "0 passed" in job.out


def test_a_run_names_its_transport_and_goes_on_with_another(train, tmp_path):
    options = [*OPTIONS, "--epochs", "2", "--overlap", "true", "--run"]
    assert "; transport mpi\n" in train(2, *options, tmp_path / "mpi").check().out
    assert "; transport gloo\n" in train(2, *options, tmp_path / "gloo", "--transport", "gloo").check().out
    # Ranks of one node send no messages by MPI: they read each other's memory.
    gloo, mpi = ([{**r, "messages_per_step": None} for r in records(tmp_path / name)] for name in ("gloo", "mpi"))
    assert gloo == mpi
    train(2, *options, tmp_path / "gloo").check()


def test_ranks_that_choose_differently_are_told_the_option(python, tmp_path):
    command = [*python, shutil.which("hvd-gossip"), "train", "--run", tmp_path, "--transport"]
    job = finish(start(1, *command, "gloo", ":", "-n", "1", *command, "mpi"))
    check_refusals(job, ["option transport differs between ranks: rank 0 has gloo, rank 1 has mpi"])


@pytest.mark.skipif(torch.cuda.is_available(), reason="needs a machine without a GPU")
def test_what_needs_a_gpu_is_refused_in_one_line(commands, tmp_path):
    mistakes = {
        "transport nccl is not available because torch sees no CUDA device": ["--transport", "nccl"],
        "allreduce_backend nccl is not available because torch sees no": [
            "--algorithm",
            "allreduce",
            "--allreduce_backend",
            "nccl",
        ],
        "--device cuda was requested, but PyTorch sees no CUDA device": ["--device", "cuda"],
    }
    job = commands(2, *(["train", "--run", tmp_path / "run", *words] for words in mistakes.values()))
    check_refusals(job, list(mistakes))
    assert not (tmp_path / "run").exists()
