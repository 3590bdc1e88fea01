"""The benchmarks of the manual run at a small size. They reach into the package, so refactoring can break them."""

import re
import shlex
import sys

import pytest
from harness import ROOT, finish, start

FOLDER = ROOT / "mpi_scripts" / "benchmarks"


def slow(*values):
    return pytest.param(*values, marks=pytest.mark.exhaustive)


@pytest.mark.parametrize(
    ("launcher", "command", "row"),
    [
        ("", "bench_graphs.py --n 100 --repeat 1", "ring"),
        ("", "bench_simulator.py -n 8 --repeat 1 --graph ring", "ring"),
        ("", "packing.py --mebibytes 1", "shared squares"),
        slow("", "bench_simulator.py -n 8 --repeat 1 --dropout", "transformer"),
        slow("", "speech_memory.py --hours 0.05", "0.05 hours, training rank"),
        slow("", "speech_memory.py --hours 0.05 --kaldi", "0.05 hours, training rank"),
        slow("mpirun -n 4", "asynchronous_steps.py --turns 1 --steps 3", "AD-PSGD"),
        slow("mpirun -n 2 --bind-to none", "balanced_batches.py --settings busy --turns 1", "setting busy"),
        slow("mpirun -n 2", "default_step.py --seconds 0.5", "AdamW"),
        slow("mpirun -n 2", "interfaces.py --sizes small --seconds 0.5", "hvd.broadcast"),
        slow("mpirun -n 2 --with-ft ulfm", "recovery_cost.py --turns 2 --milliseconds 1", "ResNet-20"),
        slow("mpirun -n 2", "step_overhead.py --seconds 1", "gossip, late in 4 bits"),
    ],
)
def test_benchmark_prints_a_measurement(python, launcher, command, row, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    script, *options = shlex.split(command)
    # Only this benchmark measures a process from its start.
    interpreter = [sys.executable] if script == "speech_memory.py" else python
    job = finish(start(0, *shlex.split(launcher), *interpreter, FOLDER / script, *options))
    assert job.status == 0, job.text
    assert re.search(rf"^{re.escape(row)}.*\d", job.out, re.MULTILINE), job.text
