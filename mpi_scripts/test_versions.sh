#!/usr/bin/env bash
# Test this package with other versions of Python and PyTorch, each in an environment of its own, removed afterwards.
#
#   bash mpi_scripts/test_versions.sh                          the oldest and the newest versions that are supported
#   bash mpi_scripts/test_versions.sh python3.12 torch==2.8.0  another pair
#
# pip downloads a few gigabytes for each pair. The other environment variables of setup.sh count here too.
set -euo pipefail

root=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
if [ $# = 0 ]; then set -- python3.10 torch==2.6.0 python3.13 torch==2.13.0; fi

# A copy, so that compiled files for another Python do not come into the checkout.
copy() { mkdir "$1" && git -C "$root" ls-files -z | tar -C "$root" --null -T - -c | tar -x -C "$1"; }

# try PYTHON TORCH: set up the environment, train in the simulator and on ranks, and run some tests.
try() {
  copy "$work/source" && cd "$work/source" &&
    export HVD_GOSSIP_VENV=$work/venv HVD_GOSSIP_PYTHON=$1 HVD_GOSSIP_TORCH=$2 HVD_GOSSIP_HOROVOD=0 &&
    bash mpi_scripts/setup.sh &&
    HVD_GOSSIP_ONE_MACHINE=1 . mpi_scripts/env.sh &&
    hvd-gossip simulate -n 4 --epochs 2 --run "$work/simulated" &&
    mpirun -n 2 hvd-gossip train --epochs 2 --overlap true --run "$work/trained" &&
    python -m pytest -q -p no:cacheprovider -m "not slow" tests/unit/test_sim.py tests/unit/test_mixing.py \
      tests/unit/test_graph_command.py tests/unit/test_initial_model.py &&
    mpirun -n 2 python -m pytest -q -p no:cacheprovider tests/mpi/test_optimizer.py
}

failed=0
while [ $# -gt 1 ]; do
  if (try "$1" "$2"); then echo "$1, $2: passed"; else echo "$1, $2: FAILED"; failed=1; fi
  rm -rf "${work:?}"/*
  shift 2
done
exit "$failed"
