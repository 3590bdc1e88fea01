#!/usr/bin/env bash
# Install Horovod into an environment with PyTorch and MPI, from a wheel that is built once and kept. setup.sh calls it.
#
#   bash mpi_scripts/install_horovod.sh ENVIRONMENT
#   bash mpi_scripts/install_horovod.sh --tools PYTHON    fail unless there is a kept wheel or all that a build needs
#   bash mpi_scripts/install_horovod.sh --settings        print the variables and the CUDA toolkit that a build follows
#
# Environment variables: HVD_GOSSIP_WHEELS and those of Horovod's build, as in setup.sh.
set -euo pipefail

here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
wheels=${HVD_GOSSIP_WHEELS:-${XDG_CACHE_HOME:-$HOME/.cache}/hvd_gossip/wheels}
horovod=0.28.1

pip_install() { "$venv/bin/pip" install -qq --disable-pip-version-check "$@"; }
say() { printf '[setup] %s\n' "$*"; }
fail() { say "$@" >&2; exit 1; }

# Horovod's other variables count when it runs, and must not cause another build.
build_variables() {
  env | grep -E '^HOROVOD_(GPU|NCCL_|CUDA_|ROCM_|BUILD_|WITH|DEBUG|ALLOW_MIXED)' | LC_ALL=C sort || true
}

# Print the compiler of the CUDA toolkit, which is searched as PyTorch does; fail if there is none.
find_nvcc() {
  local home=${HOROVOD_CUDA_HOME:-${CUDA_HOME:-${CUDA_PATH:-}}}
  if [ -n "$home" ]; then command -v "$home/bin/nvcc"; else command -v nvcc || command -v /usr/local/cuda/bin/nvcc; fi
}

toolkit_version() {
  local nvcc
  if nvcc=$(find_nvcc); then "$nvcc" --version | grep release || true; fi
}

# toolkit_folder NVCC: PyTorch and CMake look for the toolkit beside nvcc, which may be only a link or a script.
toolkit_folder() {
  local own
  own=$("$(realpath "$1")" --dryrun -E -x cu /dev/null 2>&1 | sed -n 's/^#\$ _HERE_=//p')
  if [ -e "$own/../include/cuda_runtime.h" ]; then dirname "$own"; else dirname "$(dirname "$1")"; fi
}

# Horovod insists on CUDA wherever PyTorch is built for it and finds a toolkit.
choose_gpu() {
  local nvcc
  [ "${HOROVOD_GPU:-CUDA}" = CUDA ] || return 0
  if nvcc=$(find_nvcc) && "$venv/bin/python" -c 'import sys, torch; sys.exit(torch.version.cuda is None)'; then
    CUDA_HOME=$(toolkit_folder "$nvcc")
    export HOROVOD_GPU=CUDA CUDA_HOME HOROVOD_CUDA_HOME=$CUDA_HOME
  elif grep -q '^HOROVOD_GPU.*=.' <<<"$(build_variables)"; then
    fail "Horovod for GPUs needs a CUDA build of PyTorch, and nvcc on the PATH or in CUDA_HOME/bin"
  fi
}

# Take the NCCL that came with PyTorch unless another one is named: a process must not load two.
choose_nccl() {
  [ -z "${HOROVOD_NCCL_HOME:-}" ] && [[ $(build_variables) == *=NCCL* ]] || return 0
  local nccl
  nccl=$("$venv/bin/python" -c 'import sysconfig; print(sysconfig.get_path("purelib"))')/nvidia/nccl
  local folder=${HOROVOD_NCCL_LIB:-$nccl/lib}
  [ -e "$folder/libnccl.so.2" ] || return 0
  export HOROVOD_NCCL_LIB=$folder HOROVOD_NCCL_INCLUDE=${HOROVOD_NCCL_INCLUDE:-$folder/../include}
  export HOROVOD_NCCL_LINK=${HOROVOD_NCCL_LINK:-SHARED}
  [ ! -e "$folder/libnccl.so" ] || return 0
  # NCCL's wheel lacks the name that linkers look for.
  HOROVOD_NCCL_LIB=$venv/lib/nccl
  mkdir -p "$HOROVOD_NCCL_LIB"
  ln -sf "$(realpath "$folder/libnccl.so.2")" "$HOROVOD_NCCL_LIB/libnccl.so"
}

# need_build_tools PYTHON
need_build_tools() {
  local tool missing=()
  for tool in "${CXX:-g++}" make cmake; do command -v "$tool" >/dev/null 2>&1 || missing+=("$tool"); done
  "$1" -c 'import pathlib, sysconfig, sys
sys.exit(not pathlib.Path(sysconfig.get_path("include"), "Python.h").exists())' || missing+=("Python.h of $1")
  [ ${#missing[@]} -eq 0 ] || fail "Horovod has to be built, but these are missing: ${missing[*]}." \
    "Install a C++ compiler, make, CMake 3.21 or newer and Python's headers (Debian: g++ make cmake python3-dev)"
  local version; version=$(cmake --version | sed -n '1s/[^0-9]*//p')
  printf '3.21\n%s\n' "$version" | sort -VC || fail "CMake $version is too old to build Horovod: 3.21 or newer is needed"
}

# A wheel fits one Python, one torch, one MPI library and one set of settings, which its folder is named after.
wheel_folder() {
  local name settings
  # MPI is not started: it may print complaints about the network among the version.
  name=$("$venv/bin/python" -c 'import re, sys, sysconfig, mpi4py, torch
mpi4py.rc.initialize = False
from mpi4py import MPI
library = MPI.Get_library_version().split(",")[0].split("\n")[0]
parts = ["py%d%d" % sys.version_info[:2], sysconfig.get_platform(), f"torch{torch.__version__}", sys.argv[1], library]
print(re.sub(r"[^A-Za-z0-9.+_-]+", "-", "_".join(parts)).strip("-"))' "$mpi") || return
  settings=$(build_variables; [ "${HOROVOD_GPU:-}" != CUDA ] || toolkit_version)
  echo "$wheels/$name${settings:+_$(cksum <<<"$settings" | cut -d ' ' -f 1)}"
}

# build FOLDER
build() {
  need_build_tools "$venv/bin/python"
  choose_nccl
  say "building Horovod $horovod${HOROVOD_GPU:+ with $HOROVOD_GPU} for this torch and this MPI (some minutes on" \
    "2 cores; the wheel is kept)"
  local log=$venv/horovod-build.log
  # nproc would take the threads of a rank, which env.sh sets, for the number of cores.
  local settings=(CMAKE_TOOLCHAIN_FILE="$here/horovod-toolchain.cmake"
    MAKEFLAGS="${MAKEFLAGS:--j$(env -u OMP_NUM_THREADS nproc)}"
    CMAKE_POLICY_VERSION_MINIMUM=3.5 HVD_GOSSIP_MPI_KIND="$mpi"
    HOROVOD_WITH_MPI=1 HOROVOD_WITH_PYTORCH=1 HOROVOD_CPU_OPERATIONS=MPI
    HOROVOD_WITHOUT_GLOO="${HOROVOD_WITHOUT_GLOO-1}" HOROVOD_WITHOUT_TENSORFLOW=1 HOROVOD_WITHOUT_MXNET=1)
  # pip's own cache does not distinguish wheels by the torch and the MPI that they were built for.
  env "${settings[@]}" "$venv/bin/pip" wheel --quiet --no-build-isolation --no-deps --no-cache-dir \
    --no-binary horovod -w "$1" "horovod==$horovod" >"$log" 2>&1 && return
  grep -E -m 8 'error:|Error |ERROR' "$log" >&2 || true
  fail "Horovod did not build (its first errors are above); the full log is $log"
}

# Open MPI 5 takes the value of an option with one dash for the program to start. Other MPIs accept two dashes too.
repair_horovodrun() {
  local packages
  packages=$("$venv/bin/python" -c 'import sysconfig; print(sysconfig.get_path("purelib"))')
  sed -i "/^_NO_BINDING_ARGS/s/'-\([a-z]\)/'--\1/g" "$packages/horovod/runner/mpi_run.py"
}

main() {
  case ${1:?name the environment} in
    --settings) build_variables; toolkit_version; return ;;
    --tools) compgen -G "$wheels/*/horovod-$horovod-*.whl" >/dev/null || need_build_tools "$2"; return ;;
  esac
  local venv mpi folder problem
  venv=$(realpath "$1"); mpi=$(cat "$venv/.mpi")
  export PATH="$venv/bin:$PATH"
  choose_gpu
  folder=$(wheel_folder)
  if compgen -G "$folder/horovod-$horovod-*.whl" >/dev/null; then say "Horovod $horovod: reusing the wheel in $folder"
  else build "$folder"; fi
  # horovod.torch imports these packages; the wheel's own requirements are left out.
  pip_install cffi cloudpickle packaging psutil pyyaml
  pip_install --no-deps --force-reinstall "$folder"/horovod-"$horovod"-*.whl
  repair_horovodrun
  problem=$("$venv/bin/python" -c 'from horovod.torch import init' 2>&1) ||
    fail "Horovod from $folder does not load (${problem##*$'\n'}). Delete this folder to rebuild it."
}

main "$@"
