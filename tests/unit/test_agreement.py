"""Agreements among ranks keep other threads from calling MPI, and hold none up while they wait for another."""

from __future__ import annotations

import threading
import time

from hvd_gossip.comm.runtime.failures import create_side_lock, side_calls_paused


def test_an_agreement_waits_for_calls_and_lets_other_threads_answer_meanwhile() -> None:
    exchanging, answering, order = create_side_lock(), create_side_lock(), []

    def agree() -> None:
        with side_calls_paused():
            order.append("agreement")
            assert not exchanging.acquire(blocking=False) and not answering.acquire(blocking=False)

    with exchanging:
        thread = threading.Thread(target=agree)
        thread.start()
        for _ in range(20):
            assert answering.acquire(timeout=10)
            answering.release()
            time.sleep(1e-3)
        order.append("call")
    thread.join()
    assert order == ["call", "agreement"]
    assert exchanging.acquire(blocking=False) and answering.acquire(blocking=False)
    exchanging.release()
    answering.release()
