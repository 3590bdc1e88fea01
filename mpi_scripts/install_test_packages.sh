#!/usr/bin/env bash
# Install the Debian packages that some tests need: for a Slurm cluster, several hosts on one, containers and real data.
#
#   bash mpi_scripts/install_test_packages.sh
#
# It needs root and apt-get, starts no service, and waits for the network for at most four minutes. It never fails:
# tests that lack a package are skipped with their reason.
set -uo pipefail
packages=(slurmctld slurmd slurm-client munge libpmix-dev iproute2 openssh-server bubblewrap debootstrap shellcheck
  dataset-fashion-mnist)
# This download has 180 MB. It is installed separately, so that a slow network does not cost the other packages.
speech=festvox-ru
policy=/usr/sbin/policy-rc.d
say() { printf '[packages] %s\n' "$*"; }

list_missing() {
  local name
  for name in "$@"; do
    [ "$(dpkg-query -W -f '${db:Status-Status}' "$name" 2>/dev/null)" = installed ] || echo "$name"
  done
}

# Forbid packages to start services until this script ends; a policy of the site comes back then.
forbid_services() {
  [ ! -e "$policy" ] || mv -n "$policy" "$policy.saved"
  trap 'rm -f "$policy" "$log"; [ ! -e "$policy.saved" ] || mv "$policy.saved" "$policy"' EXIT
  printf '#!/bin/sh\nexit 101\n' >"$policy"
  chmod 755 "$policy"
}

# apt SECONDS ARGUMENTS…: call apt-get with a time limit, or 0 for none.
apt() {
  DEBIAN_FRONTEND=noninteractive timeout -k 5 "$1" apt-get -qq -o Dpkg::Use-Pty=0 -o DPkg::Lock::Timeout=20 "${@:2}" \
    </dev/null >"$log" 2>&1
}

# install_missing PACKAGES…: install those that are not installed yet.
install_missing() {
  local missing install
  mapfile -t missing < <(list_missing "$@")
  [ ${#missing[@]} -gt 0 ] || return 0
  install=(install --no-install-recommends "${missing[@]}")
  # What is slow or hangs is the network. An interrupted dpkg would refuse all later installations.
  if apt 75 --download-only "${install[@]}" && apt 0 --no-download "${install[@]}"; then
    say "installed ${missing[*]}"
  else
    say "apt-get does not install ${missing[*]}: $(tail -n 1 "$log")"
  fi
}

if ! command -v apt-get >/dev/null || [ "$(id -u)" != 0 ]; then
  say "nothing is installed without root and apt-get"; exit 0
fi
[ -n "$(list_missing "${packages[@]}" "$speech")" ] || exit 0
log=$(mktemp)
forbid_services
if apt 35 update; then
  install_missing "${packages[@]}"
  install_missing "$speech"
else
  say "apt-get cannot update its package lists: $(tail -n 1 "$log")"
fi
exit 0
