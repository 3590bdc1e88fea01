#!/usr/bin/env bash
# Train on the hosts of a file, without a batch system; mpirun starts the ranks by ssh.
#
#   bash job.sh [a program to run in place of the one below]
#
# The file has one line for each host, such as "host1 slots=4". Each host must accept ssh without a password.
# For GPUs, give each host one slot per GPU. Its ranks see all GPUs, and share all cores.
# Add --device cuda to `hvd-gossip train`, so that it stops if a rank gets no GPU.
#
# ---- Settings of the site ----
hostfile=${HVD_GOSSIP_HOSTFILE:-hosts}
ranks=${HVD_GOSSIP_RANKS:-8}
checkout=$PWD    # start the job in the checkout, or use `hvd-gossip job`
modules=()                # for example (openmpi/5.0 cuda)
container=()              # for example (apptainer exec --nv hvd_gossip.sif)
launcher=(mpirun --hostfile "$hostfile" -n "$ranks")
program=(hvd-gossip train --graph ring)
# ---- End of the settings ----
# shellcheck source=common.sh
. "$checkout/mpi_scripts/launchers/common.sh"
activate_environment
start_ranks "$@"
