#!/usr/bin/env bash
# Check this package on the GPUs of a machine, within eight minutes, and write the verdicts to a file to send in.
#
#   bash mpi_scripts/benchmarks/gpu_check.sh [FILE] [--only NAME…]      default: gpu_check.txt; see --help
#
# One GPU is enough. Without any, the same checks run on CPUs with Gloo. The status is 1 if a check fails.
#
# Environment variables:
#   HVD_GOSSIP_LAUNCHER  what starts the ranks, as "srun --mpi=pmix" (default: mpirun on this machine)
set -u
python -c 'import hvd_gossip, psutil' ||
  { echo "gpu_check.sh needs the environment of hvd_gossip: source mpi_scripts/env.sh" >&2; exit 2; }
exec python "$(dirname "${BASH_SOURCE[0]}")/gpu_check.py" "$@"
