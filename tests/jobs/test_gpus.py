"""What users of GPUs run, on CPUs with Gloo: the check of a machine, and training by another transport."""

import importlib
import io
import json
import re
import shutil
import time
from types import SimpleNamespace

import pytest
import torch
from harness import LIMIT, ROOT, SCRIPTS, SMALL, Job, check_refusals, finish, records, start

OPTIONS = [*SMALL, "--graph", "random_ring", "--device", "cpu", "--progress", "lines"]
CHECK = ROOT / "mpi_scripts" / "benchmarks" / "gpu_check.sh"
WITHOUT_GPU = {"CUDA_VISIBLE_DEVICES": ""}


def check_machine(folder, *options, **environment):
    process = start(0, "bash", CHECK, folder / "check.txt", *options, **WITHOUT_GPU, **environment)
    # The script has a time limit of its own.
    out, err = process.communicate(timeout=480)
    assert out == (folder / "check.txt").read_text(), err
    return Job(process.returncode, out, err)


def verdicts(text):
    return re.findall(r"^(PASS|FAIL|XFAIL|SKIP) (\S+): (.*)", text, re.MULTILINE)


@pytest.fixture
def driver(monkeypatch):
    """The modules of the check's driver."""
    monkeypatch.syspath_prepend(CHECK.parent)
    names = ("jobs", "machine", "plan", "report")
    return SimpleNamespace(**{name: importlib.import_module(f"gpu_checks.{name}") for name in names})


def run_job(driver, job, check_seconds=LIMIT, seconds=3 * LIMIT):
    file = io.StringIO()
    limits = driver.jobs.Limits(time.monotonic() + seconds, check_seconds)
    driver.jobs.run_jobs([job], 2, limits, driver.report.Report(file))
    return file.getvalue()


def faulty_job(driver, python, *checks):
    command = ["mpirun", "-n", "2", *python, str(SCRIPTS / "faulty_checks.py"), str(CHECK.parent), *checks]
    return driver.jobs.Job("faulty", command, checks, 2, environment=WITHOUT_GPU)


SOME_CHECKS = "torch/rebuilt torch/means torch/waits direct/values"
"""These share one job. The ranks of each further job would import PyTorch anew."""


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("names", [SOME_CHECKS, pytest.param("", marks=pytest.mark.exhaustive)], ids=["some", "all"])
def test_the_check_of_a_machine_passes_on_cpus(driver, tmp_path, names):
    out = check_machine(tmp_path, *(["--only", *names.split()] if names else [])).check().out
    passed = {check for word, check, _ in verdicts(out) if word == "PASS"}
    skipped = {check for word, check, _ in verdicts(out) if word == "SKIP"}
    checks = set(driver.plan.select(names.split()))
    assert skipped == checks & set(driver.plan.select(["direct", "memory", "waits", "speed", "steps", "tests"]))
    assert passed == checks - skipped
    assert passed <= set(re.findall(r"^TIME (\S+): [\d.]+ s$", out, re.MULTILINE))
    for line in (
        "PASS torch/rebuilt: .* by gloo",
        "PASS torch/means: 4 bits between nodes: 4",
        r"\d+ passed, 0 failed, 0 failed as expected",
        "no GPU .* PyTorch ",
        "CPUs cannot show: NCCL",
    ):
        assert re.search(f"^{line}", out, re.MULTILINE), out
    if not names:
        for line in (
            "PASS torch/values: random_ring, .* by gloo",
            "PASS staged/values: random_ring, .* by mpi",
            "PASS staged/resume: ",
            "PASS hook/ddp: 4 bits with compression auto: 4",
            "PASS train/ada: the same command resumes it: . of 3 epochs",
        ):
            assert re.search(f"^{line}", out, re.MULTILINE), out


@pytest.mark.exhaustive
def test_the_check_times_steps_on_the_ranks_of_a_launcher(tmp_path):
    options = ["--only", "speed", "steps", "hook", "torch/means", "sharded/fsdp"]
    out = check_machine(tmp_path, *options, HVD_GOSSIP_LAUNCHER="mpirun -n 2").check().out
    assert "SKIP sharded/fsdp: sharded replicas need an even number of at least 4 ranks, but there are 2" in out
    assert re.search("^(FASTER|EQUAL|SLOWER) speed/exchanges: 1 MB, one peer: ", out, re.MULTILINE)
    for method in ("default, int4", "DDP with int4_hook"):
        assert re.search(f"^(FASTER|EQUAL|SLOWER) steps/adamw: {method}: .* of DDP with its bf16", out, re.MULTILINE)
        assert f"PASS steps/adamw: equal replicas with {method}" in out


def test_a_check_that_raises_or_crashes_hides_no_other(driver, python):
    job = faulty_job(driver, python, "raises", "passes", "crashes", "differs", "known", "mended")
    found = verdicts(out := run_job(driver, job))
    words = ["PASS", "FAIL", "PASS", "FAIL", "FAIL", "XFAIL", "FAIL"]
    assert [(word, check) for word, check, _ in found] == list(zip(words, ["raises", *job.checks], strict=True)), out
    assert "RuntimeError: no luck" in found[1][2]
    assert found[4][2].endswith("(rank 1)")


def test_an_error_is_named_although_it_overtakes_the_beginning_of_its_check(driver):
    lines = "RuntimeError: no luck", '@gpu_check ["begin", "raises"]'
    job = driver.jobs.Job("early", ["sh", "-c", 'printf "%s\\n" "$0" "$1"; exit 1', *lines], ["raises"], 1)
    assert verdicts(run_job(driver, job)) == [
        ("FAIL", "raises", "the job ended with status 1 after RuntimeError: no luck")
    ]


def test_a_check_that_hangs_is_ended_and_hides_no_other(driver, python):
    out = run_job(driver, faulty_job(driver, python, "hangs", "passes"), check_seconds=8)
    assert verdicts(out) == [("FAIL", "hangs", "no end within 8 s"), ("PASS", "passes", "claim: seen")], out
    assert re.search(r"faulty_checks.py\", line \d+ in hangs", out)


@pytest.mark.exhaustive
def test_checks_fail_when_the_time_for_all_is_over(driver, python):
    found = verdicts(run_job(driver, faulty_job(driver, python, "hangs", "passes"), seconds=2))
    assert [(word, check) for word, check, _ in found] == [("FAIL", "hangs"), ("FAIL", "passes")]
    assert all("the time for all checks is over" in text for _, _, text in found)


def test_each_test_for_gpus_is_a_verdict(driver, python, tmp_path):
    shutil.copy(SCRIPTS / "faulty_gpu_tests.py", tests := tmp_path / "test_faulty.py")
    command = [*python, driver.plan.RANKS, f"--tests={tests}"]
    out = run_job(driver, driver.jobs.Job("tests", command, [], 1))
    assert verdicts(out) == [
        ("FAIL", "tests::test_fails", "ValueError: wrong"),
        ("FAIL", "tests::test_crashes", "the job ended with status 3"),
        ("SKIP", "tests::test_skips", "not here"),
        ("XFAIL", "tests::test_is_known_to_fail", "not yet"),
        ("PASS", "tests::test_passes", "passed"),
    ], out


@pytest.mark.parametrize("gpus", [1, 4])
def test_ranks_share_the_gpu_only_if_there_is_one(driver, tmp_path, gpus):
    planner = driver.plan.Planner(driver.machine.Machine(["H200"] * gpus, [], 16, []), 16, tmp_path, False)
    skipped = [check for check in driver.plan.select([]) if planner.add(check, is_named=False)]
    assert skipped == (["speed/exchanges", "steps/adamw"] if gpus == 1 else [])
    for job in planner.jobs():
        is_alone = job.name == "simulation" or (job.name.startswith("tests/") and not job.name.endswith("@nccl"))
        assert (driver.plan.SHARED_GPU in job.command) == (gpus == 1 and not is_alone)


def test_the_tests_on_streams_run_with_both_transports(driver):
    wanted = {"test_streams@nccl", "test_streams@mpi", "test_streams_with_graphs@mpi", "test_gpu_tensors@nccl"}
    assert wanted <= driver.plan.find_tests().keys()


@pytest.mark.exhaustive
def test_ranks_that_share_a_gpu_are_hosts_for_nccl_and_nodes_for_the_package(run):
    script = [SCRIPTS / "describes_nodes.py", "-m", "--ranks_per_node=3"]
    job = run(4, CHECK.with_name("shared_gpu.py"), "--ranks_per_node", "2", *script).check()
    assert json.loads(job.out.splitlines()[-1]) == {
        "arguments": script[1:],
        "nodes": [0, 0, 2, 2],
        "nodes of the hook": [0, 0, 2, 2],
        "places": [[0, 0], [0, 1], [1, 0], [1, 1]],
        "mesh": [[0, 1], [2, 3]],
        "bits": 4,
        "hosts": 4,
    }
    assert "Warning" not in job.err


def test_a_wrong_size_of_emulated_nodes_is_refused(run):
    job = run(0, "-c", "import hvd_gossip.torch as hvd; hvd.init()", HVD_GOSSIP_EMULATED_NODE_SIZE="0")
    assert job.status and "HVD_GOSSIP_EMULATED_NODE_SIZE must be a positive number of ranks, but is '0'" in job.err


@pytest.mark.exhaustive
def test_the_benchmark_of_sharded_replicas_times_gossip_beside_hsdp():
    options = ["--shard_size", "2", "--width", "16", "--layers", "2", "--seconds", "0"]
    job = finish(start(4, "python", CHECK.with_name("sharded_step.py"), *options)).check()
    assert re.search(r"^HSDP .* ms +1\.00 ", job.out, re.MULTILINE)
    assert re.search(r"^gossip .* ms ", job.out, re.MULTILINE)


@pytest.mark.exhaustive
def test_the_check_fails_where_its_jobs_do(tmp_path):
    job = check_machine(tmp_path, HVD_GOSSIP_LAUNCHER="false")
    assert job.status == 1 and "\n0 passed" in job.out
    assert "FAIL speed/exchanges: its job did not start: the job ended with status 1" in job.out


def test_the_check_refuses_an_unknown_name(tmp_path):
    job = finish(start(0, "bash", CHECK, tmp_path / "check.txt", "--only", "torch/means", "maens"))
    assert job.status == 2 and "no part or check is named maens." in job.err


@pytest.mark.exhaustive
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
