#!/usr/bin/env bash
# Build the container image with the first of these tools that works: apptainer, singularity, podman, buildah, docker.
#
#   bash containers/build.sh                          the image hvd_gossip.sif, or the tag hvd_gossip
#   bash containers/build.sh --output FILE_OR_TAG     under another name
#   bash containers/build.sh torch=torch==2.15.0 …    with other build arguments:
#     packages     further requirements for pip, separated by spaces, such as packages="timm transformers"
#     torch        the requirement that pip installs; the Linux builds on PyPI run with and without GPUs
#     mpi          openmpi or mpich: the MPI inside the container
#     horovod      1, or 0 to leave out the centralized baseline
#     index        pip's index of packages, if it is not PyPI        (default: PIP_INDEX_URL)
#     extra_index  a second one, for example of PyTorch's CPU builds (default: PIP_EXTRA_INDEX_URL)
#     base         another image with apt and Python 3.14; for Apptainer also a .sif file or a folder
#     snapshot     1 for Debian's packages of the day of that image
#
# Environment variable, optional:
#   HVD_GOSSIP_CONTAINER_TOOL   the tool to use (default: the first one found)
set -euo pipefail
root=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
say() { printf '[build] %s\n' "$*"; }
fail() { printf '[build] ERROR: %s\n' "$*" >&2; exit 1; }

# Docker's command is often there without the service that it needs.
works() {
  command -v "$1" >/dev/null 2>&1 && { [ "$1" != docker ] || docker info >/dev/null 2>&1; }
}

find_tool() {
  local tool
  for tool in ${HVD_GOSSIP_CONTAINER_TOOL:-apptainer singularity podman buildah docker}; do
    if works "$tool"; then echo "$tool"; return; fi
  done
  fail "none of these works here: ${HVD_GOSSIP_CONTAINER_TOOL:-apptainer, singularity, podman, buildah, docker}." \
    "Load your site's Apptainer module, or build the image on another machine and copy hvd_gossip.sif"
}

# build_sif TOOL FILE ARGUMENT…: --fakeroot lets an ordinary user build.
build_sif() {
  local tool=$1 output argument options=(); output=$(realpath -m -- "$2"); shift 2
  [ "$(id -u)" = 0 ] || options+=(--fakeroot)
  for argument in "$@"; do
    if [[ $argument == base=* && -e ${argument#base=} ]]; then
      options+=(--build-arg=bootstrap=localimage)
      argument=base=$(realpath -- "${argument#base=}")
    elif [[ $argument == base=[./]* || $argument == base=*.sif ]]; then
      fail "$argument: no such file or folder"
    fi
    # Apptainer reads the option as a line of CSV, and a requirement may contain commas.
    [[ $argument != *,* ]] || argument=\"${argument//\"/\"\"}\"
    options+=("--build-arg=$argument")
  done
  cd "$root"
  "$tool" build "${options[@]}" "$output" containers/hvd_gossip.def
}

# build_tag TOOL TAG ARGUMENT…
build_tag() {
  local tool=$1 output=$2; shift 2
  "$tool" build "${@/#/--build-arg=}" --tag "$output" --file "$root/containers/Dockerfile" "$root"
}

# Print the commit as hvd_gossip/utils/version.py reads it: the image gets no repository, and the host needs no Python.
find_commit() {
  [ -e "$root/.git" ] && git -C "$root" log -1 --no-show-signature --pretty=format:%ct:%H 2>/dev/null || return
  git -C "$root" diff --quiet HEAD -- hvd_gossip || echo .dirty
}

main() {
  local tool commit output='' arguments=()
  if commit=$(find_commit); then arguments+=("commit=$commit"); fi
  [ -z "${PIP_INDEX_URL:-}" ] || arguments+=("index=$PIP_INDEX_URL")
  [ -z "${PIP_EXTRA_INDEX_URL:-}" ] || arguments+=("extra_index=$PIP_EXTRA_INDEX_URL")
  while [ $# -gt 0 ]; do
    case $1 in
      --output) output=${2:?--output needs a name}; shift 2 ;;
      # The definition puts the values between single quotes.
      *\'*) fail "arguments must not contain a single quote, but got $1" ;;
      [a-z]*=*) arguments+=("$1"); shift ;;
      *) fail "unknown argument '$1': expected --output NAME or ARGUMENT=VALUE" ;;
    esac
  done
  tool=$(find_tool)
  case $tool in
    apptainer|singularity) output=${output:-hvd_gossip.sif}; build_sif "$tool" "$output" "${arguments[@]}" ;;
    *) output=${output:-hvd_gossip}; build_tag "$tool" "$output" "${arguments[@]}" ;;
  esac
  say "built $output with $tool"
}

main "$@"
