"""Starts children by the given method, with `hvd.init` at the top level, which some of them run again."""

import importlib.util
import multiprocessing
import os
import signal
import subprocess
import sys

import psutil
import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset

import hvd_gossip.torch as hvd

LAST = hvd.ProcessSet([1])
hvd.init(process_sets=[LAST])
hvd.should_stop()
RANK_AT_IMPORT = hvd.rank()


def numbers():
    return [hvd.rank(), hvd.size(), hvd.local_rank(), hvd.local_size(), hvd.cross_rank(), hvd.cross_size()]


class Numbers(IterableDataset):
    def __init__(self):
        self.unpickled = numbers()

    def __setstate__(self, state):
        self.unpickled = numbers()

    def __iter__(self):
        assert hvd.is_initialized() and hvd.is_homogeneous() and self.unpickled == numbers()
        for number in (signal.SIGTERM, signal.SIGINT):
            with subprocess.Popen(["sleep", "5"]) as decoder:
                decoder.send_signal(number)
            assert decoder.returncode == -number
        assert os.environ["INITIALIZED"] == "0"
        while True:
            yield numbers()


def initialize(worker):
    os.environ["INITIALIZED"] = str(worker)


def run_child(method, connection):
    assert RANK_AT_IMPORT == hvd.rank() == 1
    assert (LAST.size(), LAST.rank()) == (1, 0)
    model = torch.nn.Linear(1, 1)
    for operation in (
        lambda: hvd.allreduce(torch.ones(1)),
        lambda: hvd.neighbor_allreduce(torch.ones(1)),
        lambda: hvd.pair_gossip(torch.ones(1), 0),
        lambda: hvd.set_topology("ring"),
        lambda: hvd.broadcast_object(1),
        lambda: hvd.broadcast_parameters(model.state_dict(), root_rank=0),
        lambda: hvd.add_process_set([0]),
        hvd.barrier,
        hvd.join,
        hvd.should_stop,
    ):
        with pytest.raises(RuntimeError, match=r"^A child process of a rank.*main process\.$"):
            operation()
    assert method == "fork" or "mpi4py.MPI" not in sys.modules
    connection.send("ready")
    connection.send(connection.recv())
    signal.pause()


def check_child(method):
    context = multiprocessing.get_context(method)
    here, there = context.Pipe()
    child = context.Process(target=run_child, args=(method, there))
    child.start()
    there.close()
    assert here.recv() == "ready"
    os.kill(child.pid, signal.SIGINT)
    os.kill(child.pid, signal.SIGUSR1)
    here.send("alive")
    assert here.recv() == "alive"
    child.terminate()
    child.join()
    assert child.exitcode == -signal.SIGTERM


def check_pool(method):
    with multiprocessing.get_context(method).Pool(1) as pool:
        pid = pool.apply(os.getpid)
        subprocess.run(f"kill -TERM {pid}", shell=True, check=True)
        assert pool.apply_async(os.getpid).get(60) == pid


def check_worker(method, kind=DataLoader):
    options = {"num_workers": 1, "multiprocessing_context": method, "worker_init_fn": initialize}
    batches = iter(kind(Numbers(), batch_size=None, **options))
    # The signals come while the worker starts, and again while it reads.
    for _ in range(2):
        pids = " ".join(str(process.pid) for process in psutil.Process().children(recursive=True))
        # A SIGTERM from the rank itself would end the worker.
        subprocess.run(f"kill -INT {pids}; kill -USR1 {pids}; kill -TERM {pids}", shell=True, check=True)
        assert [next(batches) for _ in range(5)] == [numbers()] * 5
    return batches


if __name__ == "__main__":
    if RANK_AT_IMPORT == 1:
        check_child(sys.argv[1])
        check_pool(sys.argv[1])
        if importlib.util.find_spec("torchdata"):
            from torchdata.stateful_dataloader import StatefulDataLoader

            check_worker(sys.argv[1], StatefulDataLoader)
        else:
            check_worker(sys.argv[1])
    # The fork server stays, but the numbers change.
    hvd.shutdown()
    hvd.init([0])
    hvd.should_stop()
    if RANK_AT_IMPORT == 1:
        assert numbers() == [0, 1, 0, 1, 0, 1]
        # This worker is left to the exit handler of `multiprocessing`, which terminates it.
        batches = check_worker(sys.argv[1])
        print("all read", flush=True)
