# The part that all job scripts share. It follows their settings:
#
#   programs    folder with hvd-gossip and its Python, on a file system that all nodes see
#   checkout    in place of that, a checkout in which mpi_scripts/setup.sh has created the environment
#   modules     modules to load
#   container   command that runs a program in a container; empty: no container
#   launcher    command that starts the ranks
#   program     what to train when the script is started without arguments
#   requeues    how often Slurm may start the job again after SIGUSR1 has ended it; left out: never
#
# shellcheck shell=bash disable=SC2154
set -euo pipefail

# divide_cores CORES GPUS: give a rank's cores to its threads, or leave them to its data loaders if there are GPUs.
divide_cores() {
  export OMP_NUM_THREADS="${OMP_NUM_THREADS:-$(($2 > 0 ? 1 : $1))}"
  if [ "$2" -gt 0 ] && [ "$1" -lt 3 ]; then
    echo "warning: with $1 core(s) per rank, the GPUs will wait for data and communication; request 4 or more" >&2
  fi
}

# Load the modules, and activate the environment. A container needs none on the host if a module brings mpirun.
activate_environment() {
  # The functions of modules use variables that are not set.
  set +u
  [ ${#modules[@]} -eq 0 ] || module load "${modules[@]}"
  set -u
  # Open MPI would bind a rank to one core, with all its threads and data loaders.
  export PRTE_MCA_hwloc_default_binding_policy="${PRTE_MCA_hwloc_default_binding_policy:-none}"
  export OMPI_MCA_hwloc_base_binding_policy="${OMPI_MCA_hwloc_base_binding_policy:-none}"
  export OMP_NUM_THREADS="${OMP_NUM_THREADS:-1}"
  [ -z "${checkout:-}" ] || programs=${HVD_GOSSIP_VENV:-$checkout/.venv}/bin
  if [ ! -d "$programs" ]; then
    [ ${#container[@]} -eq 0 ] || return 0
    echo "hvd_gossip is not installed in '$programs': install it from a login node, or set 'container'" >&2
    exit 2
  elif [ -n "${checkout:-}" ]; then
    # shellcheck source=/dev/null
    . "$checkout/mpi_scripts/env.sh"
  else
    export PATH=$programs:$PATH
  fi
}

# Add the variables that ranks on other nodes need to the launcher. mpirun, which starts them by ssh, forwards none.
forward_variables() {
  local name
  launcher+=(env)
  for name in PATH LD_LIBRARY_PATH PYTHONPATH OMP_NUM_THREADS "${!HVD_GOSSIP_@}" "${!NCCL_@}" "${!TRITON_@}"; do
    [ -z "${!name:-}" ] || launcher+=("$name=${!name}")
  done
}

# Give mpirun the hosts of its file as they are meant.
prepare_hosts() {
  local index file python=$programs/python
  for index in "${!launcher[@]}"; do
    file=${launcher[index + 1]:-}
    [ "${launcher[index]}" = --hostfile ] && [ -f "$file" ] || continue
    if [ -x "$python" ]; then
      launcher[index + 1]=$("$python" -m hvd_gossip.cli.hosts "$file") || exit 2
      # Intel MPI ignores the slots of a --hostfile.
      [[ $(mpirun --version 2>&1) != *"Intel(R) MPI"* ]] || launcher[index]=-machinefile
    elif [ "$file" = "${PBS_NODEFILE:-${LSB_DJOB_HOSTFILE:-}}" ]; then
      # With a container the host has no Python of ours. Open MPI would fill all cores of a host that stands once.
      launcher[index]=--host
      launcher[index + 1]=$(awk 'NF && !slots[$1]++ { names[++n] = $1 }
        END { for (i = 1; i <= n; i++) printf "%s%s:%d", (i > 1 ? "," : ""), names[i], slots[names[i]] }' "$file")
    fi
  done
}

# shield_container COMMAND…: run a rank's container in a process group of its own, and give SIGUSR1 only to the rank.
# mpirun signals whole groups, which ends the program by which Apptainer before 1.4.5 has mounted the image.
shield_container() {
  local pid name status
  set -m
  "$@" &
  pid=$!
  # This reads until the shell has ended, even by SIGKILL.
  coproc { read -r _; kill -KILL -- "-$pid" 2>/dev/null; }
  set +m
  trap 'kill -USR1 "$pid"' USR1
  # shellcheck disable=SC2064
  for name in HUP INT TERM USR2 ALRM PWR CONT; do trap "kill -$name -- -$pid" "$name"; done
  while kill -0 "$pid"; do wait "$pid"; done 2>/dev/null
  wait "$pid" 2>/dev/null
  status=$?
  trap - HUP INT TERM USR1 USR2 ALRM PWR CONT
  # A fault-tolerant job goes on only without a rank that a signal has ended.
  [ "$status" -ne 137 ] || kill -KILL $$
  return "$status"
}

# start_ranks [PROGRAM…]: start the launcher, pass on the signals that this script receives, and return its status.
start_ranks() {
  [ $# -gt 0 ] || set -- "${program[@]}"
  set -- "${container[@]}" "$@"
  local pid name
  # Cray PALS would copy the program to the nodes, where Python no longer finds its environment.
  export PALS_TRANSFER="${PALS_TRANSFER:-false}"
  [ "${launcher[0]}" != mpirun ] || prepare_hosts
  echo "$(date '+%F %T') ${launcher[*]} $*"
  [ "${launcher[0]}" != mpirun ] || forward_variables
  if [ "${launcher[0]}" = mpirun ] && [ ${#container[@]} -gt 0 ]; then
    set -- bash -c "$(declare -f shield_container); shield_container \"\$@\"" bash "$@"
  fi
  "${launcher[@]}" "$@" &
  pid=$!
  local last_signal=
  # shellcheck disable=SC2064
  for name in USR1 USR2; do trap "last_signal=$name; kill -$name $pid" "$name"; done
  # On SIGTERM a launcher would kill the ranks before they have saved, so only a second one is passed on.
  trap 'if [ "$last_signal" = TERM ]; then kill -TERM $pid; else kill -USR1 $pid; fi; last_signal=TERM' TERM
  # A terminal sends an interrupt to the launcher too.
  trap : INT
  # A signal interrupts wait, which returns the status of the launcher once that has ended.
  while kill -0 "$pid" 2>/dev/null; do wait "$pid" || true; done
  local status=0
  wait "$pid" || status=$?
  trap - USR1 USR2 TERM INT
  # After SIGTERM the job has been canceled, and must not come back.
  [ "$status $last_signal" != "75 USR1" ] || requeue_job
  return "$status"
}

# Let Slurm start this job again: its ranks have saved their state after a signal, and go on from there.
requeue_job() {
  local count=${SLURM_RESTART_COUNT:-0} job=${SLURM_JOB_ID:-}
  # The last task of an array has the number of the whole array.
  [ -z "${SLURM_ARRAY_TASK_ID:-}" ] || job=${SLURM_ARRAY_JOB_ID}_$SLURM_ARRAY_TASK_ID
  if [ "$count" -lt "${requeues:-0}" ]; then
    echo "$(date '+%F %T') the job will resume after restart $((count + 1)) of at most $requeues"
    # Slurm then ends this script. Where the job may not start again, it says why.
    scontrol requeue "$job" || true
  fi
}
