#!/usr/bin/env bash
# Create the environment, and train 8 replicas on the digits by gossip on the two papers' graphs, Ada and the random
# ring. Then build Horovod, train the baseline with it, and compare the three runs. Where Horovod does not work, MPI's
# allreduce takes its place.
#
#   bash mpi_scripts/quickstart.sh [options of hvd-gossip train, for all three runs]
#
# Environment variables: those of setup.sh, and
#   HVD_GOSSIP_RANKS   number of replicas         (default: 8)
#   HVD_GOSSIP_RUNS    folder of the run folders  (default: runs/quickstart in the current folder)
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
ranks=${HVD_GOSSIP_RANKS:-8}
runs=${HVD_GOSSIP_RUNS:-runs/quickstart}

bash "$here/setup.sh" --horovod-later
# shellcheck disable=SC1091
. "$here/env.sh"

# Remove the run folders of an earlier quick start, and nothing else.
for name in allreduce ada random_ring; do rm -rf -- "${runs:?}/$name"; done
job() {
  local name=$1; shift
  printf '\n== %s ==\n' "$name: mpirun -n $ranks hvd-gossip train --run $runs/$name $*"
  mpirun -n "$ranks" hvd-gossip train --run="$runs/$name" "$@"
}
job ada --graph ada "$@"
job random_ring --graph random_ring "$@"

echo
bash "$here/setup.sh"
backend=horovod status=0
# The output of a failed job can contain a null byte, about which bash would warn.
trial=$(timeout --foreground 300 mpirun -n "$ranks" python "$here/try_horovod.py" "$@" 2>&1 | tr -d '\0') || status=$?
# Status 2 is a mistake in the options, which the job reports.
if [ "$status" != 0 ] && [ "$status" != 2 ]; then
  backend=mpi
  echo "Horovod does not work here, so the quick start goes on with MPI's allreduce"
  grep -m 1 '^reason: ' <<<"$trial" || echo "reason: mpi_scripts/try_horovod.py ends with status $status"
fi
job allreduce --algorithm allreduce --allreduce_backend "$backend" "$@"
echo
hvd-gossip report --plot="$runs/curves.png" -- "$runs/allreduce" "$runs/ada" "$runs/random_ring"
cat <<END
run folders: $runs/allreduce $runs/ada $runs/random_ring

Try next:
  . mpi_scripts/env.sh    (activates the environment in this shell)
  tensorboard --logdir $runs
  mpirun -n $ranks hvd-gossip train --algorithm adpsgd --graph ring
  hvd-gossip recommend -n 96
  hvd-gossip dbench five_minutes    (DBench's experiment in miniature)
END
