#!/usr/bin/env bash
# Install hvd_gossip into the image in which this script runs. hvd_gossip.def and the Dockerfile call it.
#
# Environment variables, all optional: those of mpi_scripts/setup.sh and of pip, and
#   HVD_GOSSIP_SNAPSHOT   1 to install Debian's packages as of the day on which the base image was made (default: 0,
#                         the newest packages of the same Debian release, with security fixes)
#   HVD_GOSSIP_PACKAGES   further requirements for pip, separated by spaces (default: none)
#   HVD_GOSSIP_COMMIT     the commit for the version of the package, as build.sh finds it (default: unknown)
set -euo pipefail
root=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
export DEBIAN_FRONTEND=noninteractive PIP_NO_CACHE_DIR=1

# Debian's images name their snapshot in a comment above the mirror.
use_snapshot() {
  sed -i -E '/^# http.*snapshot/{s/^# /URIs: /;n;d}' /etc/apt/sources.list.d/debian.sources
  echo 'Acquire::Check-Valid-Until "false";' >/etc/apt/apt.conf.d/snapshot
}

install_debian_packages() {
  [ "${HVD_GOSSIP_SNAPSHOT:-0}" = 0 ] || use_snapshot
  # mpirun starts processes on other nodes by ssh if it runs inside the container.
  local packages=(ca-certificates cmake g++ make openssh-client)
  # Python's own images have it in /usr/local.
  [ -x /usr/local/bin/python3 ] || packages+=(python3-dev python3-venv)
  apt-get update -qq
  apt-get install -qq --no-install-recommends "${packages[@]}"
  apt-get clean
  rm -rf /var/lib/apt/lists/*
}

install_package() {
  # Compiled files that came along from the host need not fit this Python.
  find "$root/hvd_gossip" -name '*.so' -delete
  [ "${HVD_GOSSIP_COMMIT:-unknown}" = unknown ] || echo "$HVD_GOSSIP_COMMIT" >"$root/hvd_gossip/utils/commit.txt"
  # With CUDA but without NCCL, Horovod would sum the gradients of GPUs in main memory.
  if command -v nvcc >/dev/null || [ -x /usr/local/cuda/bin/nvcc ]; then
    export HOROVOD_GPU_OPERATIONS=${HOROVOD_GPU_OPERATIONS:-NCCL}
  fi
  # The image may be built with the /tmp of the host, where others could leave a wheel under a name that they know.
  # There Open MPI would also take the folder of the real root for that of a fake one, and crash.
  local own; own=$(mktemp -d)
  TMPDIR=$own HVD_GOSSIP_WHEELS=${HVD_GOSSIP_WHEELS:-$own/wheels} HVD_GOSSIP_EXTRAS=tasks,optimal \
    PIP_CONSTRAINT=${PIP_CONSTRAINT:-$root/containers/constraints.txt} bash "$root/mpi_scripts/setup.sh"
  rm -rf "$own"
}

# These may replace pinned versions, but not PyTorch, which Horovod was built for, nor break what hvd_gossip requires.
install_user_packages() {
  local packages torch python=$root/.venv/bin/python
  read -ra packages <<<"${HVD_GOSSIP_PACKAGES:-}"
  [ ${#packages[@]} -gt 0 ] || return 0
  torch=$("$python" -c 'import importlib.metadata; print(importlib.metadata.version("torch"))')
  "$python" -m pip install --quiet --disable-pip-version-check "torch==$torch" hvd_gossip "${packages[@]}"
}

# The compiler and Python's headers stay, because torch.compile and Triton need them at run time.
remove_build_tools() {
  apt-get purge -qq --autoremove cmake make
}

install_debian_packages
install_package
install_user_packages
remove_build_tools
