#!/usr/bin/env bash
# Train on a Slurm cluster; srun starts the ranks.
#
#   sbatch job.sh [a program to run in place of the one below]
#
# Options of sbatch before the name of the script override those below. Two minutes before the time limit, the ranks get
# SIGUSR1. If they exit with status 75, as `hvd-gossip train` does after saving, Slurm starts the job again. Your own
# script can call hvd.should_stop() to do the same.
#
# ---- Settings of the site ----
#SBATCH --job-name=hvd_gossip
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=4
#SBATCH --cpus-per-task=1
# For GPUs, remove one # from the next line: a rank for each GPU, with cores for its threads and data loaders.
##SBATCH --gpus-per-node=4 --ntasks-per-node=4 --cpus-per-task=8
# Add --device cuda to `hvd-gossip train`, so that it stops if a rank gets no GPU.
#SBATCH --time=01:00:00
#SBATCH --signal=B:USR1@120
#SBATCH --requeue
#SBATCH --open-mode=append
requeues=10               # how often the job may go on after its time limit; 0: never
checkout=${SLURM_SUBMIT_DIR:-$PWD}    # start the job in the checkout, or use `hvd-gossip job`
modules=()                # for example (openmpi/5.0 cuda)
container=()              # for example (apptainer exec --nv hvd_gossip.sif)
mpi=pmix                  # pmix for Open MPI, pmi2 for MPICH; srun --mpi=list shows what the cluster has
launcher=(srun "--mpi=$mpi" "--cpus-per-task=${SLURM_CPUS_PER_TASK:-1}")
program=(hvd-gossip train --graph ring)
# ---- End of the settings ----
# With Slurm's default some ranks end in MPI_Init.
export SLURM_PMIX_FENCE="${SLURM_PMIX_FENCE:-ring}"
# shellcheck source=common.sh
. "$checkout/mpi_scripts/launchers/common.sh"
divide_cores "${SLURM_CPUS_PER_TASK:-1}" "${SLURM_GPUS_ON_NODE:-0}"
activate_environment
start_ranks "$@"
