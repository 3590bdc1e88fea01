"""Our signal handlers do not keep forked children alive, and leave those of a script in force."""

import multiprocessing
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest
from torch.utils.data import DataLoader, Dataset

from hvd_gossip.membership import link
from hvd_gossip.torch.elastic.running import noting_preemption
from hvd_gossip.train.backends.loading import loader_options
from hvd_gossip.train.interruptions import Interruptions


@pytest.mark.parametrize("delay", [0, 0.2])
@pytest.mark.parametrize("owner", ["elastic", "trainer"])
def test_a_forked_child_can_be_terminated(owner, delay, tmp_path, monkeypatch):
    monkeypatch.setattr(link, "folder", lambda: tmp_path)
    child = multiprocessing.get_context("fork").Process(target=time.sleep, args=(10,))
    with noting_preemption(None) if owner == "elastic" else Interruptions(lambda: True, list):
        child.start()
        time.sleep(delay)
        child.terminate()
        child.join()
        assert callable(signal.getsignal(signal.SIGTERM))
        assert signal.SIGTERM not in signal.pthread_sigmask(signal.SIG_BLOCK, [])
    assert child.exitcode == -signal.SIGTERM
    assert signal.getsignal(signal.SIGTERM) == signal.SIG_DFL


OWN_HANDLER = "signal.signal(signal.{}, lambda number, _: os._exit(number))"


@pytest.mark.parametrize(
    ("before", "after", "status"),
    [
        ("", "", -signal.SIGUSR1),
        ("", OWN_HANDLER.format("SIGTERM"), signal.SIGTERM),
        (OWN_HANDLER.format("SIGINT"), "", signal.SIGINT),
        (OWN_HANDLER.format("SIGUSR1"), OWN_HANDLER.format("SIGTERM"), signal.SIGUSR1),
        ("import faulthandler; faulthandler.register(signal.SIGUSR1)", "", 0),
        # Lightning requeues a job of Slurm only if it finds no handler.
        ("", "assert signal.getsignal(signal.SIGUSR1) in (None, signal.SIG_DFL)", -signal.SIGUSR1),
    ],
    ids=["none", "sigterm", "sigint", "sigusr1", "native", "library"],
)
def test_sigusr1_goes_to_the_handler_that_a_script_has(before, after, status):
    imports = "import os, signal; from hvd_gossip.utils import signals"
    lines = [imports, before, "signals.relay_stop_requests()", after, "signal.raise_signal(signal.SIGUSR1)"]
    done = subprocess.run([sys.executable, "-c", "\n".join(lines)], capture_output=True, check=False)
    assert done.returncode == status, done.stderr


@pytest.mark.parametrize("case", ["relay", "relay_after_compiling", "stop_signal", "faulthandler"])
def test_sigusr1_arrives_after_triton_has_compiled_a_kernel(tmp_path, case):
    pytest.importorskip("triton", reason="Triton is not installed")
    environment = os.environ | {"TRITON_INTERPRET": "0", "TRITON_CACHE_DIR": str(tmp_path)}
    command = [sys.executable, Path(__file__).with_name("scripts") / "signal_after_compiling.py", case]
    job = subprocess.run(command, env=environment, capture_output=True, text=True, check=False, timeout=200)
    assert job.stdout == "True\n", job.stderr


class Decoded(Dataset):
    """Each item starts a program, and returns its status after a signal."""

    def __len__(self):
        return 2

    def __getitem__(self, index):
        with subprocess.Popen(["sleep", "5"]) as decoder:
            decoder.send_signal([signal.SIGTERM, signal.SIGINT][index])
        return decoder.returncode


def test_a_program_that_a_worker_of_the_trainer_starts_can_be_ended():
    options = loader_options(1, seed=0, rank=0) | {"collate_fn": None, "persistent_workers": False}
    assert list(DataLoader(Decoded(), batch_size=None, **options)) == [-signal.SIGTERM, -signal.SIGINT]
