# Source this file to activate the environment, and to let MPI start more ranks than cores, also as root.
#
#   . mpi_scripts/env.sh && mpirun -n 4 hvd-gossip train
#
# Environment variables, all optional. Variables of Open MPI that are already set keep their values.
#   HVD_GOSSIP_VENV          as in setup.sh
_hvd_gossip_root=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
# shellcheck disable=SC1091
. "${HVD_GOSSIP_VENV:-$_hvd_gossip_root/.venv}/bin/activate"
unset _hvd_gossip_root
# Open MPI's launcher refuses to start without, and reads settings there: the folder must not be open to everybody.
export HOME="${HOME:-$VIRTUAL_ENV}"
if [ "$(id -u)" = 0 ]; then
  export OMPI_ALLOW_RUN_AS_ROOT=1 OMPI_ALLOW_RUN_AS_ROOT_CONFIRM=1
  export PRTE_ALLOW_RUN_AS_ROOT=1 PRTE_ALLOW_RUN_AS_ROOT_CONFIRM=1
fi
# Allow more ranks than cores, and let a rank that waits yield its core (Open MPI 5, then Open MPI 4).
export PRTE_MCA_rmaps_default_mapping_policy="${PRTE_MCA_rmaps_default_mapping_policy:-slot:oversubscribe}"
export PRTE_MCA_hwloc_default_binding_policy="${PRTE_MCA_hwloc_default_binding_policy:-none}"
export OMPI_MCA_rmaps_base_oversubscribe="${OMPI_MCA_rmaps_base_oversubscribe:-1}"
export OMPI_MCA_hwloc_base_binding_policy="${OMPI_MCA_hwloc_base_binding_policy:-none}"
export OMPI_MCA_mpi_yield_when_idle="${OMPI_MCA_mpi_yield_when_idle:-1}"
# With Slurm's default, `srun` lets some ranks send messages to others that are still in MPI_Init, and end there.
export SLURM_PMIX_FENCE="${SLURM_PMIX_FENCE:-ring}"
# The ranks of a node share its cores: one thread for each rank by default.
export OMP_NUM_THREADS="${OMP_NUM_THREADS:-1}"
