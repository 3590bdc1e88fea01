"""A command of `hvd-gossip` is disturbed when it has written half of a file.

Arguments: `kill`, or `full` for a full disk; the name of the file; which writing of it, from 1; the command.
"""

import errno
import os
import signal
import sys
from pathlib import Path

from hvd_gossip.cli.main import main
from hvd_gossip.utils.files import HashedFile

event, name, count, *command = sys.argv[1:]
write, written = HashedFile.write, []


def disturbed_write(file, data):
    if Path(file.name).name == f".{name}.tmp" and file not in written:
        written.append(file)
        if len(written) == int(count):
            write(file, bytes(data)[: len(data) // 2])
            file.flush()
            if event == "kill":
                os.kill(os.getpid(), signal.SIGKILL)
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
    return write(file, data)


HashedFile.write = disturbed_write
main(command)
