"""A rank that is late until the others have noticed it, however loaded the machine is."""

from contextlib import contextmanager

import pytest
from mpi4py import MPI

COMM = MPI.COMM_WORLD.Dup()


@contextmanager
def straggler(rank, owner, name, when=lambda *arguments: True):
    """Let a rank enter only after each other rank has called a function inside, with arguments that satisfy `when`."""
    function = getattr(owner, name)
    has_told = False

    def telling(*arguments):
        nonlocal has_told
        if not has_told and when(*arguments):
            has_told = True
            COMM.send(None, rank)
        return function(*arguments)

    if COMM.rank == rank:
        for _ in range(COMM.size - 1):
            COMM.recv()
        yield
        return
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(owner, name, telling)
        yield
