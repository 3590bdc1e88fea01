"""A thread of rank 1 raises an error while all ranks wait."""

import threading

import hvd_gossip.torch as hvd

hvd.init()


def work():
    raise ArithmeticError("in a thread")


if hvd.rank() == 1:
    threading.Thread(target=work).start()
    threading.Event().wait()
else:
    hvd.broadcast_object(1, 1 if hvd.rank() else 0)
