#!/usr/bin/env bash
# Test this package with other versions of Python and its dependencies, each in a temporary environment.
#
#   bash mpi_scripts/test_versions.sh                           exactly the lower bounds in pyproject.toml
#   bash mpi_scripts/test_versions.sh python3.15 minimums       those with another Python
#   bash mpi_scripts/test_versions.sh python3.14 torch==2.15.0  this PyTorch, and the newest of all other packages
#
# pip downloads a few gigabytes for each pair. With `minimums`, HVD_GOSSIP_TORCH replaces the lower bound of PyTorch,
# which then remains untested. The other environment variables of setup.sh count here too.
set -euo pipefail

root=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
if [ $# = 0 ]; then set -- python3.14 minimums; fi
if (($# % 2)); then echo "expected pairs such as 'python3.14 minimums', but got '$*'" >&2; exit 2; fi

# Besides PyTorch and NumPy, which all of them use, these tests cover the following packages.
unit=(
  tests/unit/test_{sim,mixing,initial_model,event_clock}.py
  tests/unit/test_{graph_command,networkx_graphs,eigensolvers,statistics}.py # networkx, SciPy
  tests/unit/test_{stationary,spectral,matrix_topology}.py                   # SciPy
  tests/unit/test_{weights,matcha}.py                                        # CVXPY
  tests/unit/test_{config,option_files,terminal,log,events}.py               # jsonargparse, PyYAML, rich, TensorBoard
  tests/unit/test_{report,plot_text}.py                                      # Jinja, Matplotlib
  tests/unit/test_{tasks,norms,imagenet,acoustic,recorded_speech}.py         # scikit-learn, h5py, the extra `tasks`
)
mpi=(tests/mpi/test_{optimizer,dist_graph,shared}.py)
frameworks=(tests/mpi/test_{balanced_frameworks,gossip_trainer,lightning,transformers}.py)

# A copy, so that compiled files for another Python do not come into the checkout.
copy() { mkdir "$1" && git -C "$root" ls-files -z | tar -C "$root" --null -T - -c | tar -x -C "$1"; }

# Print each lower bound in pyproject.toml as an exact requirement.
minimums() { grep -oE '"[A-Za-z][^" ]*>=[0-9.]+' "$root/pyproject.toml" | sed 's/^"//; s/>=/==/'; }

# install PYTHON REQUIREMENT: create the environment and activate it.
install() {
  local torch=$2 packages=(-r pyproject.toml --extra={tasks,optimal,lightning,transformers,dev})
  if [ "$2" = minimums ]; then
    torch=${HVD_GOSSIP_TORCH:-$(minimums | grep '^torch==')}
    mapfile -t -O "${#packages[@]}" packages < <(minimums | grep -v '^torch==')
  fi
  export HVD_GOSSIP_VENV=$work/venv HVD_GOSSIP_PYTHON=$1 HVD_GOSSIP_TORCH=$torch HVD_GOSSIP_HOROVOD=0
  bash mpi_scripts/setup.sh --horovod-later &&
    . mpi_scripts/env.sh &&
    # uv resolves old versions in seconds. The exact version keeps the build of PyTorch that is installed.
    pip install -qq --disable-pip-version-check uv &&
    packages+=("$(pip list --format=freeze | grep '^torch==')") &&
    echo "[versions] installing ${packages[*]}" &&
    # An old mpi4py has no wheel, and takes minutes to compile with optimization.
    CFLAGS="-O0 -g0" uv pip install -q "${packages[@]}" &&
    # This builds the package with the setuptools that has just been installed.
    uv pip install -q --no-build-isolation --no-deps --editable .
}

# Train in the simulator and on ranks, run some tests and build the manual. A failure does not stop the other checks.
check() {
  # Old packages use deprecated functions of their newer dependencies.
  local status=0 pytest=(python -m pytest -q -p no:cacheprovider -W ignore::DeprecationWarning)
  hvd-gossip simulate -n 4 --epochs 2 --run "$work/simulated" || status=1
  mpirun -n 2 hvd-gossip train --epochs 2 --overlap true --run "$work/trained" || status=1
  "${pytest[@]}" --numprocesses=2 -m "not slow" "${unit[@]}" || status=1
  mpirun -n 2 "${pytest[@]}" "${mpi[@]}" || status=1
  mpirun -n 2 "${pytest[@]}" "${frameworks[@]}" || status=1
  mpirun -n 4 "${pytest[@]}" tests/mpi/test_ada_in_{lightning,transformers}.py || status=1
  sphinx-build -q -W --keep-going docs "$work/manual" || status=1
  return "$status"
}

failed=0
while [ $# -gt 1 ]; do
  if (copy "$work/source" && cd "$work/source" && install "$1" "$2" && check); then
    echo "$1, $2: passed"
  else
    echo "$1, $2: FAILED"
    failed=1
  fi
  rm -rf "${work:?}"/*
  shift 2
done
exit "$failed"
