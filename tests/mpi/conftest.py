"""Let pytest run on all ranks at the same time: `mpirun -n N python -m pytest tests/mpi`.

After each phase of each test the ranks exchange its outcome.  A failure on one rank is a failure on all, and rank 0
shows the tracebacks.  If a rank fails while the others wait in a collective, or if a rank does not return, the run ends
within a time limit and reports the reason.
"""

from __future__ import annotations

import gc
import itertools
import os
import shutil
import sys
import tempfile
import time
from pathlib import Path

import numpy as np
import pytest
from mpi4py import MPI

from hvd_gossip.comm.runtime import communicators, world
from hvd_gossip.graphs.topologies import lattices

COMM = MPI.COMM_WORLD.Dup()
RANK, SIZE = COMM.Get_rank(), COMM.Get_size()
GRACE = float(os.environ.get("HVD_GOSSIP_TEST_GRACE", "20"))
"""Seconds a rank that failed waits for the others to leave the test too."""
LIMIT = float(os.environ.get("HVD_GOSSIP_TEST_LIMIT", "290"))
"""Seconds a rank that passed waits for the others."""
FROZEN_EVERY = 25
TESTS = itertools.count()
# All ranks shut down together here, and what they have freed by then must not depend on the load of the machine.
communicators.SWEEP_SECONDS = GRACE


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config: pytest.Config) -> None:
    """Let rank 0 alone write the junit file, and give each rank temporary folders that no other rank cleans up."""
    if SIZE > 1 and config.args_source == pytest.Config.ArgsSource.TESTPATHS:
        # The tests of the other folders are written for one process.
        config.args = [str(Path(__file__).parent)]
    if RANK:
        config.option.xmlpath = None
    if config.option.basetemp is None:
        config.option.basetemp = tempfile.mkdtemp(prefix=f"hvd_gossip-rank{RANK}-")
        config.add_cleanup(lambda: shutil.rmtree(config.option.basetemp, ignore_errors=True))


@pytest.hookimpl(trylast=True)
def pytest_sessionstart(session: pytest.Session) -> None:
    reporter = session.config.pluginmanager.getplugin("terminalreporter")
    if RANK and reporter is not None:
        reporter._tw._file = Path(os.devnull).open("w")


def pytest_report_header() -> str:
    return f"ranks: {SIZE}, {MPI.Get_library_version().splitlines()[0].split(',')[0]}"


@pytest.hookimpl(wrapper=True, trylast=True)
def pytest_runtest_makereport(item: pytest.Item, call: pytest.CallInfo):
    report = yield
    if SIZE == 1:
        return report
    failed = bool(report.failed)
    failures = meet(failed, GRACE if failed else LIMIT)
    if failures is None:
        end_run(item, report, failed)
    if not failures:
        return report
    outcomes = COMM.allgather((report.outcome, report.longreprtext if failed else ""))
    if not failed:
        parts = [
            f"rank {rank} of {SIZE}:\n{text}" for rank, (outcome, text) in enumerate(outcomes) if outcome == "failed"
        ]
        report.outcome, report.longrepr = "failed", "\n".join(parts)
    return report


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item):
    """Show why a run is interrupted. An error in a second thread does that, and its traceback has been captured."""
    try:
        return (yield)
    except KeyboardInterrupt:
        sys.stderr.writelines(text for _, stream, text in item._report_sections if stream == "stderr")
        raise


def meet(failed: bool, limit: float) -> int | None:
    """Wait until every rank has finished this phase; return how many have failed, or None if the limit passes first."""
    own, flags = np.array([failed], "b"), np.empty(SIZE, "b")
    request = COMM.Iallgather(own, flags)
    begin = time.monotonic()
    while not request.Test():
        if time.monotonic() - begin > limit:
            return None
        time.sleep(1e-4)
    return int(flags.sum())


def end_run(item: pytest.Item, report: pytest.TestReport, failed: bool) -> None:
    """Report the reason on standard error, and end all ranks."""
    capture = item.config.pluginmanager.getplugin("capturemanager")
    if capture is not None:
        capture.suspend_global_capture(in_=True)
    reason = f"failed here\n{report.longreprtext}" if failed else "is done here, but not on every rank"
    sys.stderr.write(f"\nFAILED rank {RANK} of {SIZE}: {item.nodeid} ({report.when}) {reason}\nThe run ends.\n")
    sys.stderr.flush()
    COMM.Abort(1)


@pytest.fixture(autouse=True)
def _short_packed_buckets(monkeypatch):
    """The small models of these tests need several buckets in 4 bits too."""
    monkeypatch.setattr("hvd_gossip.mean_gradients.reducer.PACKED_MIN_SCALE", 1)


@pytest.fixture(autouse=True)
def _collected():
    """Free MPI objects on all ranks before the next test, not whenever the garbage collector of one rank runs."""
    modules = len(sys.modules)
    yield
    gc.collect()
    # Imports and pytest's reports would make each later collection slower.
    if len(sys.modules) > modules or next(TESTS) % FROZEN_EVERY == 0:
        gc.freeze()


@pytest.fixture
def here():
    """The ranks of this run."""
    world.start()
    yield world.current()
    world.stop()


@pytest.fixture
def small_lattices(monkeypatch):
    """Let a ring count as a dense lattice, so that four ranks have two blocks with halos."""
    monkeypatch.setattr(lattices, "MIN_DEGREE", 2)
    monkeypatch.setattr(lattices, "MAX_MERGED_BLOCKS", 1)
    lattices.blocks_of.cache_clear()
    yield
    lattices.blocks_of.cache_clear()


@pytest.fixture
def initialized(here):
    """The ranks after `hvd.init()`, which prepares what `hvd.join` needs."""
    from hvd_gossip import torch as hvd

    hvd.init()


@pytest.fixture
def real_gpu(initialized):
    """This rank's GPU and the transport between the ranks, or their stand-ins in a rehearsal on CPUs."""
    from real_gpus import RealGpu

    gpu = RealGpu()
    yield gpu
    gpu.drain()


@pytest.fixture(scope="module")
def process_group():
    """End torch.distributed after the tests of a module that have started it."""
    import torch.distributed as dist
    from torch.distributed.tensor import debug

    was_running = dist.is_initialized()
    yield
    if dist.is_initialized() and not was_running:
        dist.barrier()
        dist.destroy_process_group()
        # DTensor would give the results of later tests an equal mesh from its cache, whose groups are gone.
        getattr(debug, "_clear_sharding_prop_cache", lambda: None)()


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """Rank 0's temporary folder, the same on every rank."""
    return COMM.bcast(tmp_path, root=0)
