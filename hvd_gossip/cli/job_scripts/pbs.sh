#!/usr/bin/env bash
# Train on a PBS cluster; mpirun starts the ranks on the nodes that PBS lists.
#
#   qsub job.sh
#
# Name the program below. Options of qsub override those below.
#
# ---- Settings of the site ----
#PBS -N hvd_gossip
# For GPUs, select 2:ngpus=4:mpiprocs=4:ncpus=32:ompthreads=1: a rank for each GPU, with cores for its data loaders.
# Add --device cuda to `hvd-gossip train`, so that it stops if a rank gets no GPU.
#PBS -l select=2:ncpus=4:mpiprocs=4
#PBS -l walltime=01:00:00
#PBS -j oe
checkout=${PBS_O_WORKDIR:-$PWD}    # start the job in the checkout, or use `hvd-gossip job`
modules=()                # for example (openmpi/5.0 cuda)
container=()              # for example (apptainer exec --nv hvd_gossip.sif)
nodes=${PBS_NODEFILE:?start this script by qsub}
launcher=(mpirun --hostfile "$nodes" -n "$(grep -c . "$nodes")")
program=(hvd-gossip train --graph ring)
# Open MPI starts its daemons by ssh. Where the site forbids that, PBS can start them:
# export PRTE_MCA_plm_ssh_agent=pbs_tmrsh
# ---- End of the settings ----
cd "${PBS_O_WORKDIR:-$PWD}" || exit
# shellcheck source=common.sh
. "$checkout/mpi_scripts/launchers/common.sh"
activate_environment
start_ranks "$@"
