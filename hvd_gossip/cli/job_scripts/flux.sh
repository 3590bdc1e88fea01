#!/usr/bin/env bash
# Train on a cluster with Flux.
#
#   flux batch job.sh
#
# Name the program below. Options of flux batch override those below.
#
# ---- Settings of the site ----
# flux: --nodes=2
# flux: --exclusive
# flux: --time-limit=1h
# Flux hides the GPUs that `flux run` does not request, even on exclusive nodes. A rank sees all requested GPUs of its
# node, unless the site has set gpu-affinity=per-task.
gpus=()                   # for GPUs (--gpus-per-task=1 --cores-per-task=8), with cores for threads and data loaders
checkout=$PWD    # start the job in the checkout, or use `hvd-gossip job`
modules=()                # for example (openmpi/5.0 cuda)
container=()              # for example (apptainer exec --nv hvd_gossip.sif)
launcher=(flux run --nodes=2 --ntasks=8 "${gpus[@]}" -o pmi=pmix)    # without "-o pmi=pmix" for MPICH
program=(hvd-gossip train --graph ring ${gpus:+--device cuda})
# ---- End of the settings ----
# shellcheck source=common.sh
. "$checkout/mpi_scripts/launchers/common.sh"
activate_environment
start_ranks "$@"
