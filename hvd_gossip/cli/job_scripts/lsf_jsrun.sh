#!/usr/bin/env bash
# Train on IBM's machines with LSF, such as Summit; jsrun starts the ranks, one for each GPU.
#
#   bsub < job.sh
#
# Name the program below. Options of bsub override those below. The numbers are those of Summit,
# whose nodes have 42 cores and 6 GPUs.
#
# ---- Settings of the site ----
#BSUB -J hvd_gossip
#BSUB -nnodes 2
#BSUB -W 1:00
#BSUB -o hvd_gossip.%J.log
nodes=2
gpus_per_node=6
cores_per_gpu=7
checkout=${LS_SUBCWD:-$PWD}    # start the job in the checkout, or use `hvd-gossip job`
modules=()                # for example (spectrum-mpi cuda)
container=()              # for example (apptainer exec --nv hvd_gossip.sif)
launcher=(jsrun --nrs "$nodes" --rs_per_host 1 --tasks_per_rs "$gpus_per_node" --gpu_per_rs "$gpus_per_node"
  --cpu_per_rs "$((gpus_per_node * cores_per_gpu))" --bind "packed:$cores_per_gpu")
program=(hvd-gossip train --graph ring --device cuda)
# ---- End of the settings ----
# shellcheck source=common.sh
. "$checkout/mpi_scripts/launchers/common.sh"
divide_cores "$cores_per_gpu" "$gpus_per_node"
activate_environment
start_ranks "$@"
