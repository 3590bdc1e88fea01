"""Exchanges in which a rank dies, sleeps, or raises; and the command that measures exchanges."""

from __future__ import annotations

import json
import time
from pathlib import Path

import pytest
from harness import SCRIPTS, check_refusals, finish, start

MODES = [("dpsgd", "None"), ("dpsgd:order=awc", "model")]


@pytest.fixture(params=["1", "0"], ids=["shared", "messages"])
def path(request) -> dict[str, str]:
    """Exchange by shared memory, or by messages, between ranks of a node."""
    return {"HVD_GOSSIP_SHARED_MEMORY": request.param}


@pytest.mark.sampled(4)
@pytest.mark.parametrize(("algorithm", "overlap"), MODES)
def test_a_rank_that_dies_ends_the_job(run, path, algorithm, overlap):
    job = run(4, SCRIPTS / "disturbed_exchange.py", algorithm, overlap, "kill", **path)
    assert job.status != 0
    assert "is through" not in job.out


@pytest.mark.sampled(4, shift=3)
@pytest.mark.parametrize(("algorithm", "overlap"), MODES)
def test_a_rank_that_raises_ends_the_job(run, path, algorithm, overlap):
    job = run(4, SCRIPTS / "disturbed_exchange.py", algorithm, overlap, "raise", **path)
    assert job.status != 0
    assert "ArithmeticError: in mid-exchange" in job.err
    assert "Rank 2 of 4 failed" in job.err


@pytest.mark.sampled(7, shift=3)
@pytest.mark.parametrize(("algorithm", "overlap"), MODES)
def test_a_rank_that_sleeps_is_named_and_awaited(run, path, algorithm, overlap):
    job = run(
        4, SCRIPTS / "disturbed_exchange.py", algorithm, overlap, "4", HVD_GOSSIP_STALL_CHECK_TIME_SECONDS="1", **path
    ).check()
    assert job.out.count("is through") == 4
    warnings = [line for line in job.err.splitlines() if "has waited" in line]
    # Rank 2 sleeps before its step: an average that overlaps the passes is complete by then, and the next one waits.
    round_ = 5 if overlap == "None" else 6
    expected = f"round {round_} of graph 'ring'"
    assert any(expected in line and ("rank 2" in line or ", 2" in line) for line in warnings), job.err
    assert "The job ends" not in job.err


@pytest.mark.sampled(2)
def test_a_rank_that_sleeps_too_long_ends_the_job(run, path):
    limits = {"HVD_GOSSIP_STALL_CHECK_TIME_SECONDS": "1", "HVD_GOSSIP_STALL_SHUTDOWN_TIME_SECONDS": "3"}
    job = run(4, SCRIPTS / "disturbed_exchange.py", *MODES[0], "1000", **limits, **path)
    assert job.status != 0
    assert "The job ends." in job.err


@pytest.mark.sampled(2)
@pytest.mark.parametrize("kind", ["tiny", "one for each rank"])
def test_a_job_on_one_machine_starts_without_a_usable_dev_shm(kind):
    size = "1m" if kind == "tiny" else "1g"
    mounted = ["unshare", "-m", "sh", "-c", f'mount -t tmpfs -o size={size} tmpfs /dev/shm && exec "$@"', "sh"]
    if finish(start(0, *mounted, "true")).status:
        pytest.skip("this user may not mount a file system in a namespace")
    code = "import torch, hvd_gossip.torch as hvd; hvd.init(); print(hvd.allreduce(torch.ones(10**6)).sum())"
    launcher = ["mpirun", "--allow-run-as-root", "-n", 2]
    words = [*mounted, *launcher] if kind == "tiny" else [*launcher, *mounted]
    assert finish(start(0, *words, "python", "-c", code)).check().out.count("1000000") == 2


def test_the_files_of_a_job_that_was_killed_are_gone(run):
    def files() -> set[Path]:
        return set(Path("/dev/shm").glob("hvd_gossip-*"))

    before = files()
    run(4, SCRIPTS / "disturbed_exchange.py", *MODES[0], "kill")
    # Other tests may run at the same time: their files have a name for a moment only.
    deadline = time.monotonic() + 10
    while not files() <= before:
        assert time.monotonic() < deadline, files() - before
        time.sleep(0.01)


@pytest.mark.exhaustive
def test_bench_measures_what_was_asked_for(cli, tmp_path):
    json_file, plot = tmp_path / "times.json", tmp_path / "times.png"
    job = cli(
        2,
        "bench",
        "--sizes=[4KB,64KB]",
        "--shapes=[resnet50]",
        "--graphs=[ring,random_ring]",
        "--compressions=[none,bf16]",
        "--model=cnn",
        "--batch_size=4",
        "--seconds=0.5",
        f"--json={json_file}",
        f"--plot={plot}",
    )
    assert job.status == 0, job.text
    assert "resnet50's parameters, 2 ranks" in job.out
    report = json.loads(json_file.read_text())
    assert [result["bytes"] for result in report["results"]] == [4000, 64000, 4 * 25_557_032, None]
    assert report["ranks"] == 2
    for result in report["results"]:
        candidates = {candidate["name"]: candidate for candidate in result["candidates"]}
        assert all(len(candidate["seconds"]) >= 5 for candidate in candidates.values())
        if result["bytes"]:
            assert {"MPI allreduce", "gossip ring, shared"} <= set(candidates)
            sent = candidates["gossip ring, messages"]["sent_bytes"]
            assert sent == pytest.approx(result["bytes"], rel=0.02)  # each parameter begins at a multiple of 64 bytes
            assert candidates["gossip ring, messages, bf16"]["sent_bytes"] == sent / 2
            assert candidates["gossip random_ring, shared"]["sent_messages"] == 0
    assert plot.read_bytes().startswith(b"\x89PNG")


def test_methods_race_to_a_target_on_the_same_batches(cli, tmp_path):
    options = [
        "--sizes=[]",
        "--graphs=[]",
        "--task=digits",
        "--model=mlp",
        "--target=0.6",
        "--seconds=0.4",
        "--seeds=2",
    ]
    cli(2, "bench", *options, "--json", tmp_path / "race.json", "--plot", tmp_path / "race.png").check()
    race = json.loads((tmp_path / "race.json").read_text())["race"]
    assert {"DDP, fp16", "DDP, PowerSGD of rank 4", "PeriodicModelAverager(25)", "gossip AD-PSGD"} < set(race)
    for first, second in race.values():
        for curve in (first, second):
            assert all(value < 0.6 for value in curve["values"][:-1])
            if curve["values"][-1] >= 0.6:
                assert [0, *curve["seconds"]][-2] < curve["seconds_to_target"] <= curve["seconds"][-1]
            else:
                assert curve["seconds_to_target"] is None and curve["seconds"][-1] >= 0.4
    # The first turn has the same steps for all, and gossip on one node is the exact mean.
    for name in ("default, mean gradient", "gossip"):
        for ours, theirs in zip(race[name], race["DistributedDataParallel"], strict=True):
            assert ours["values"][0] == pytest.approx(theirs["values"][0], abs=0.003)


@pytest.mark.exhaustive
def test_chosen_methods_race_on_skewed_shards_beside_a_slow_rank(cli, tmp_path):
    options = ["--sizes=[]", "--task=digits", "--model=mlp", "--target=1", "--seconds=0.4", "--dirichlet=0.5"]
    options += ["--slow_rank=3", "--periods=[2,7]", "--methods=[Periodic,fit_to_link,AD-PSGD]"]
    cli(2, "bench", *options, "--json", tmp_path / "race.json").check()
    race = json.loads((tmp_path / "race.json").read_text())["race"]
    assert list(race) == [
        "PeriodicModelAverager(2)",
        "PeriodicModelAverager(7)",
        "gossip, fit_to_link",
        "gossip AD-PSGD",
        "gossip AD-PSGD, period 2",
        "gossip AD-PSGD, period 7",
    ]
    assert all(curve["seconds"][-1] >= 0.4 and curve["steps"][-1] > 0 for [curve] in race.values())


@pytest.mark.exhaustive
def test_each_method_takes_the_shortest_schedule_that_reaches_full_accuracy(cli, tmp_path):
    methods = ["ddp:buckets=2", "gossip:overlap=true,algorithm=(gossip:delay=true)", "local_sgd:period=500"]
    options = ["--sizes=[]", "--task=digits", "--model=mlp", "--steps=[60,2]", f"--methods={json.dumps(methods)}"]
    cli(2, "bench", *options, "--dirichlet=0.05", "--json", tmp_path / "race.json").check()
    [ddp], [gossip], [alone] = json.loads((tmp_path / "race.json").read_text())["race"].values()
    assert ddp["steps"] == gossip["steps"] == alone["steps"] == [2, 60]
    assert ddp["seconds_to_target"] == ddp["seconds"][1]
    assert gossip["values"][1] == pytest.approx(ddp["values"][1], abs=0.02)
    assert alone["seconds_to_target"] is None


def test_paced_steps_make_synchronous_methods_wait_for_a_straggler_but_not_asynchronous_ones(run, tmp_path):
    methods = ["ddp:fp16=true", "gossip:graph=ring,algorithm=adpsgd"]
    options = ["--sizes=[]", "--task=digits", "--model=mlp", "--steps=[8]", "--target=0", "--step_seconds=0.05"]
    options += ["--slow_rank=4", f"--methods={json.dumps(methods)}", "--json", tmp_path / "r"]
    run(2, SCRIPTS / "virtual_clock.py", "bench", *options).check()
    [ddp], [gossip] = json.loads((tmp_path / "r").read_text())["race"].values()
    assert ddp["seconds_to_target"] > 0.95 * 8 * 0.2
    assert gossip["seconds_to_target"] >= 8 * 0.05 and gossip["steps"][0] <= (9 + 3) / 2


@pytest.mark.sampled(4)
@pytest.mark.parametrize(
    ("option", "message"),
    [
        ('--methods=["ddp:bukets=2"]', "buckets"),
        ('--methods=["gossip:algorithm=push_diging,compression=bf16"]', "compression"),
        ("--step_spread=0.2", "--step_spread requires --step_seconds"),
        ("--seconds=3", "--seconds cannot be combined with --steps"),
    ],
)
def test_a_benchmark_with_schedules_refuses_bad_options_in_one_line(cli, option, message):
    job = cli(2, "bench", "--sizes=[]", "--task=digits", "--model=mlp", "--steps=[3]", option)
    assert job.status and message in job.err and "Traceback" not in job.err


@pytest.mark.exhaustive
def test_a_race_is_tuned_on_held_out_samples_with_the_optimizer_of_its_recipe(cli, tmp_path):
    options = ["--sizes=[]", "--task=characters", "--target=1", "--seconds=0.01", "--lr=1e-9", "--batch_size=2"]
    options += ["--methods=[PowerSGD]", "--low_ranks=[1,2]", "--json", tmp_path / "race.json"]

    def first_values(*more):
        cli(2, "bench", *options, *more).check()
        race = json.loads((tmp_path / "race.json").read_text())["race"]
        assert list(race) == ["DDP, PowerSGD of rank 1", "DDP, PowerSGD of rank 2"]
        return [curve["values"][0] for curve in race["DDP, PowerSGD of rank 1"]]

    untrained = first_values("--seed=3", "--seeds=2")
    assert first_values("--seed=4", "--validation=0.1") != pytest.approx(untrained[1:], rel=1e-4)
    # Two steps of SGD at this rate would change next to nothing.
    assert first_values("--seed=4", "--lr=0.003")[0] < 0.85 * untrained[1]


def test_bench_refuses_what_it_cannot_measure(commands):
    mistakes = {
        "4KB, 1MB or 100MiB, but got '4KX'": "--sizes=[4KX]",
        "at least 4 bytes, written like 4KB, 1MB or 100MiB, but got '3B'": "--sizes=[3B]",
        "did you mean 'ring'": "--graphs=[rng]",
        "did you mean 'messages'": "--paths=[mesages]",
        "unknown compression 'fp8'": "--compressions=[fp8]",
        "unknown model 'resnet'": "--model=resnet",
        "--target requires --task": "--target=0.9",
        "did you mean 'digits'": "--task=digit",
        "There is nothing to measure": "--sizes=[]",
        "file name must end in .png": "--plot=times.gif",
    }
    check_refusals(commands(2, *(["bench", option] for option in mistakes.values())), list(mistakes))


def test_doctor_prints_the_links_as_a_command(cli):
    job = cli(2, "doctor", "--network").check()
    program, *words = job.out.splitlines()[-1].split()
    assert program == "hvd-gossip"
    assert "--link intra_node:latency=" in job.out
    assert "ring" in cli(0, *words).check().out


def test_doctor_on_one_rank_has_nothing_to_measure(cli):
    job = cli(0, "doctor", "--network").check()
    assert job.out.startswith("Measuring the network requires at least two ranks") and job.out.count("\n") == 1


def test_doctor_notices_processes_that_believe_to_be_alone(cli):
    job = cli(0, "doctor", OMPI_COMM_WORLD_SIZE="4", OMPI_COMM_WORLD_RANK="0")
    assert job.status == 2
    assert "Traceback" not in job.text
    assert sum(line.startswith("! ") for line in job.out.splitlines()) == 1
