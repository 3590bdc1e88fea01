"""Our signal handlers do not keep forked children alive."""

import multiprocessing
import signal
import time

import pytest

from hvd_gossip.membership import link
from hvd_gossip.torch.elastic.running import noting_preemption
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
