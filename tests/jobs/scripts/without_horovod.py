"""Run a command of `hvd-gossip` as if Horovod were not installed."""

import sys

sys.modules["horovod"] = None

from hvd_gossip.cli.main import main  # noqa: E402

main(sys.argv[1:])
