"""Run a script on ranks that share one GPU, with real NCCL between them.

    mpirun -n 4 python shared_gpu.py SCRIPT [ARGUMENTS]
    mpirun -n 4 python shared_gpu.py --ranks_per_node 2 -m hvd_gossip train

NCCL refuses two ranks on one GPU only if they are on the same host, so each rank gets its own NCCL_HOSTID. The ranks
then talk through sockets on the loopback interface, and take turns on the GPU. This shows values, but not speed.
Without a GPU, --ranks_per_node works with Gloo and MPI.
"""

from __future__ import annotations

import argparse
import os
import sys

from hvd_gossip.comm.runtime import emulated_nodes

LOOPBACK_ONLY = {
    "NCCL_SOCKET_IFNAME": "lo",
    "NCCL_IB_DISABLE": "1",
    "NCCL_NET_PLUGIN": "none",
    "GLOO_SOCKET_IFNAME": "lo",
}


def main() -> None:
    """Set the variables, and replace this process by the script."""
    parser = argparse.ArgumentParser(
        usage="%(prog)s [--ranks_per_node K] SCRIPT | -m MODULE [ARGUMENTS]",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--ranks_per_node", type=int, metavar="K", help="treat each group of K ranks as a node")
    parser.add_argument("-m", dest="is_module", action="store_true", help="run a module, as python -m does")
    parser.add_argument("command", nargs=argparse.REMAINDER, help="the script or the module, and its arguments")
    options = parser.parse_args()
    if not options.command:
        parser.error("name a script, or a module after -m")
    if options.ranks_per_node is not None:
        if options.ranks_per_node < 1:
            parser.error(f"--ranks_per_node must be at least 1, but is {options.ranks_per_node}")
        os.environ[emulated_nodes.VARIABLE] = str(options.ranks_per_node)
    os.environ.update(LOOPBACK_ONLY)
    # All ranks are on one machine, so the process ID tells them apart under any launcher.
    os.environ["NCCL_HOSTID"] = f"process{os.getpid()}"
    flags = ["-m"] if options.is_module else []
    os.execv(sys.executable, [sys.executable, *flags, *options.command])


if __name__ == "__main__":
    main()
