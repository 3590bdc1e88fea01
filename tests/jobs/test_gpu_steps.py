"""The benchmark in which one process acts as rank 0 of a cluster. Without a GPU it runs on the CPU."""

import json
import subprocess
import sys

import pytest
from harness import ROOT, SCRIPTS
from PIL import Image

FOLDER = ROOT / "mpi_scripts" / "benchmarks"
SLOW_GBITS = 0.2
QUICK = ["--seconds", "0.001", "--gbits", "3600", SLOW_GBITS]
FOUR_BITS = 35 / 256
"""The part of its bytes in float32 that a block of 64 values keeps."""
CONTROL_MESSAGES = """
import sys, time, timeit
import pytest, torch
sys.path.append(sys.argv[1])
from emulation import control, job, network
from hvd_gossip.comm.runtime import world
from hvd_gossip.comm.transport.headers import Header
from hvd_gossip.comm.transport.transfer_watch import Notices

job.become_rank_0(network.Cluster(8, 1, torch.device("cpu")))
ranks = world.start()
control.LATENCY_SECONDS = latency = 0.01
notices = Notices(ranks.duplicate())
for hops, call in [
    (1, lambda: notices.send((1, 7), (0, 0))()),
    (1, lambda: notices.send((1, 7), (0, 1))()),
    (3, lambda: ranks.wait(Header(ranks, {"yes": True}, {}).is_done, "vote")),
    (3, ranks.barrier),
    (9, lambda: ranks.allgather(0)),
    (9, lambda: ranks.gather(0)),
    (9, lambda: ranks.bcast(0)),
]:
    assert timeit.timeit(call, number=1) >= hops * latency

# Each hop overlaps with the host's work, but only a test starts the next one.
barriers = [ranks.comm.Ibarrier(), ranks.comm.Ibarrier()]
for is_done in (False, False, True):
    time.sleep(latency)
    assert barriers[0].Test() == is_done
assert barriers[1].Test()

for name in ("Allreduce", "Ibcast", "Isend", "recv", "alltoall"):
    with pytest.raises(NotImplementedError, match=name):
        getattr(ranks.comm, name)()
"""


def python(*arguments):
    return subprocess.run([sys.executable, *map(str, arguments)], capture_output=True, text=True, check=False)


def benchmark(folder, *arguments):
    job = python(FOLDER / "gpu_steps.py", *arguments, *QUICK, "--json", folder / "steps.json")
    assert job.returncode == 0, job.stdout + job.stderr
    [results] = json.loads((folder / "steps.json").read_text())["models"].values()
    return job.stdout, results


def models_sent(results, link="network"):
    return {method: figures[f"{link}_bytes"] / (4 * figures["parameters"]) for method, figures in results.items()}


def test_every_method_sends_its_bytes_and_takes_the_time_of_the_link(tmp_path):
    out, results = benchmark(tmp_path, "tiny", "--nodes", "4", "--plot", tmp_path / "steps.png")
    sent = models_sent(results)
    allreduce = 2 * 3 / 4
    assert 0 < sent.pop("powersgd") == sent.pop("powersgd_flat") < allreduce / 2
    expected = {"alone": 0, "ddp": allreduce, "ddp_bf16": allreduce / 2, "one_peer": 1 / 2}
    expected |= dict.fromkeys(["mean", "hook", "late", "all_late"], allreduce * FOUR_BITS)
    # AdamW's squares travel too, in 36 bytes for 64 values.
    expected["ring"] = 2 + allreduce * 36 / 256
    assert sent == pytest.approx(expected, rel=0.06)
    assert set(models_sent(results, "nvlink").values()) == {0}
    for method in ("ddp", "ddp_bf16", "powersgd", "mean", "hook"):
        figures = results[method]
        assert figures["link_ms"][1] == pytest.approx(8 * figures["network_bytes"] / SLOW_GBITS / 1e6)
        assert figures["step_ms"][1] >= 0.9 * figures["link_ms"][1], method
    assert results["late"]["timed_steps"] == [64, 64]
    # The share includes the untimed step before each speed.
    assert results["late"]["late_share"] == pytest.approx(0.48, abs=0.02)
    assert results["all_late"]["late_share"] == 1
    assert "1 pass of 8 samples" in out
    assert "NVLink" in out and "0.2 Gbit/s" in out and "D-PSGD, one peer" in out and "Left out: " in out
    assert ("only the bytes mean anything" in out) == ("peak_bytes" not in results["alone"])
    assert Image.open(tmp_path / "steps.png").width > 400


def test_control_messages_take_their_hops_or_are_refused():
    job = python("-c", CONTROL_MESSAGES, FOLDER)
    assert job.returncode == 0, job.stderr


@pytest.mark.exhaustive
def test_the_gpus_of_a_node_share_its_link(tmp_path):
    methods = ["ddp", "mean", "hook", "one_peer"]
    _, results = benchmark(tmp_path, "tiny", "--nodes", "2", "--gpus_per_node", "4", "--methods", *methods)
    # The peers are 1, 2 and 4 ranks ahead, so that as many ranks of a node send half a model to the next node.
    expected = {"alone": 0, "ddp": 1, "mean": FOUR_BITS, "hook": FOUR_BITS, "one_peer": (1 + 2 + 4) / 3 / 2}
    assert models_sent(results) == pytest.approx(expected, rel=0.1)
    within = models_sent(results, "nvlink")
    assert [within[method] for method in methods[:3]] == pytest.approx([2 * 3 / 4] * 3, rel=0.01)


@pytest.mark.exhaustive
def test_every_method_sends_once_in_a_step_of_several_passes(tmp_path):
    _, single = benchmark(tmp_path, "tiny")
    out, several = benchmark(tmp_path, "tiny", "--passes", "3")
    assert "3 passes of 8 samples" in out
    assert {figures["passes"] for figures in several.values()} == {3}
    assert models_sent(several) == pytest.approx(models_sent(single))
    assert several["late"]["late_share"] == single["late"]["late_share"]
    assert several["all_late"]["late_share"] == 1


@pytest.mark.exhaustive
def test_a_task_file_is_timed_with_its_recipe(tmp_path):
    task = tmp_path / "my $task$.py"
    task.write_text(
        "import torch\n"
        "from hvd_gossip.tasks import Recipe, Task\n"
        "def task(folder):\n"
        "    data = torch.utils.data.TensorDataset(torch.randn(64, 8), torch.arange(64) % 2)\n"
        "    recipe = Recipe(batch_size=4, accumulation=3, clip_norm=1.0)\n"
        "    return Task('mine', data, data, {'linear': lambda: torch.nn.Linear(8, 2)}, 'made up', recipe=recipe)\n"
    )
    _, results = benchmark(tmp_path, task, "--nodes", "2", "--methods", "ddp", "mean", "--plot", tmp_path / "a.png")
    assert [results["ddp"][name] for name in ("parameters", "batch_size", "passes")] == [18, 4, 3]
    assert models_sent(results)["ddp"] == 1
    assert results["mean"]["transfers"] == 2


@pytest.mark.exhaustive
def test_a_model_that_fails_does_not_hide_the_next_one(tmp_path):
    (tmp_path / "dies.py").write_text("import os\nos.abort()\n")
    job = python(FOLDER / "gpu_steps.py", tmp_path / "dies.py", "tiny", "--methods", "alone", *QUICK)
    assert job.returncode == 1
    assert "dies.py, no communication: the process ended with SIGABRT" in job.stdout
    assert "tiny: 0.1M parameters" in job.stdout


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["tiny", "--gbits", "100", "nan"], "--gbits must be a positive number, but got nan."),
        (["tiny", "--passes", "0"], "--passes must be a positive number, but got 0."),
        (["gpt3"], "gpt2"),
        (["tiny", "--nodes", "1"], "Expected 2 to 16,384 GPUs, but got 1 × 1."),
        (["tiny", "--plot", "steps.txt"], "must end in .png"),
    ],
)
def test_a_mistake_is_refused_in_one_line(arguments, message):
    job = python(FOLDER / "gpu_steps.py", *arguments)
    assert (job.returncode, job.stdout) == (2, "")
    [line] = job.stderr.splitlines()
    assert message in line


def test_the_calls_of_the_host_do_not_grow_with_the_peers():
    job = python(SCRIPTS / "counts_host_calls.py", FOLDER)
    assert job.returncode == 0, job.stderr
    calls = json.loads(job.stdout)
    for method in ("optimizer", "hook"):
        few, many = calls[method]
        assert 0 < many <= few
