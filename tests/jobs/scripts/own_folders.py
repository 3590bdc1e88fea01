"""Each rank runs a command of `hvd-gossip` in FOLDER/RANK. Arguments: the folder and the command."""

import os
import sys
from pathlib import Path

from hvd_gossip.cli.main import main
from hvd_gossip.comm.runtime import launcher

os.chdir(Path(sys.argv[1], str(launcher.read_variable(launcher.RANK)[1])))
main(sys.argv[2:])
