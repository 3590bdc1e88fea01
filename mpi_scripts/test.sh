#!/usr/bin/env bash
# Create the environment if it is missing, and run linters and tests. The last line is "N passed, N failed, N skipped".
#
#   bash mpi_scripts/test.sh              every part except links
#   bash mpi_scripts/test.sh quick        ruff, and one case of most unit tests and of the main MPI tests at n = 2
#   bash mpi_scripts/test.sh lint unit    only these parts:
#                                           lint    ruff and mypy
#                                           docs    offline build of the manual, without warnings
#                                           links   the manual's links to other sites; needs internet access
#                                           unit    tests in one process, and the examples of docstrings
#                                           jobs    tests that start jobs
#                                           mpi     tests on all ranks at n = 1, 2 and 4; a few also at n = 6 and 7
#                                           mpich   tests of the exchange on a second MPI
#
# Environment variables: those of setup.sh, and
#   HVD_GOSSIP_TEST_RANKS    numbers of ranks of the MPI tests (default: "1 2 4")
#   HVD_GOSSIP_TEST_WORKERS  number of unit tests, and of tests that start jobs, that run at the same time (default: 2)
#   HVD_GOSSIP_CONTAINERS    cache of the container that tests build (default: ~/.cache/hvd_gossip/containers)
#   HVD_GOSSIP_TEST_MPICH    0 to leave out MPICH (default: 1)
set -uo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
root=$(dirname "$here")
cd "$root" || exit 1
for part in "$@"; do
  case $part in lint|docs|links|unit|jobs|mpi|mpich|quick) ;; *)
    echo "unknown part '$part': expected lint, docs, links, unit, jobs, mpi, mpich or quick" >&2; exit 2 ;; esac
done
parts=${*:-lint docs unit jobs mpi mpich}
exchange=$(printf 'tests/mpi/test_%s.py ' dist_graph neighbor shared compression_dtypes hierarchical cliques)

bash "$here/setup.sh" || { echo "0 passed, 1 failed"; exit 1; }
# shellcheck disable=SC1091
HVD_GOSSIP_ONE_MACHINE=1 . "$here/env.sh"
# Some tests train with these frameworks, and are skipped without them.
[ "$parts" = quick ] || pip show -q accelerate lightning transformers 2>/dev/null ||
  pip install -qq --disable-pip-version-check accelerate lightning transformers
results=$(mktemp -d)
trap 'rm -rf "$results"' EXIT

# check NAME COMMAND…: run a check that passes or fails as a whole.
check() {
  local name=$1 status=0; shift
  printf '\n== %s: %s ==\n' "$name" "$*"
  "$@" || status=$?
  echo "$name $status" >>"$results/checks"
}
# mpirun gives its ranks a pseudo-terminal even if there is no terminal, so pytest cannot decide on colors.
if [ -t 1 ]; then color=yes; else color=no; fi
# tests NAME COMMAND…: run pytest; each test counts, by the junit file.
tests() {
  local name=$1; shift
  check "$name" "$@" --color="$color" -p no:cacheprovider --junitxml="$results/$name.xml"
}
# parallel_tests NAME ARGUMENTS…: run several tests at the same time.
parallel_tests() {
  local name=$1; shift
  tests "$name" python -m pytest "$@" --numprocesses="${HVD_GOSSIP_TEST_WORKERS:-2}" --dist=worksteal
}
chosen() { case " $parts " in *" $1 "*) ;; *) return 1 ;; esac }

if chosen lint || chosen quick; then
  check lint ruff check --no-cache .
  check format ruff format --check .
  # Without its cache mypy takes as long as the quick tests.
  if chosen lint; then check types mypy; fi
  if command -v shellcheck >/dev/null; then
    check shellcheck shellcheck -x -P SCRIPTDIR -s bash -S warning mpi_scripts/*.sh mpi_scripts/launchers/*.sh \
      containers/*.sh
  else
    printf '\n== shellcheck: skipped, for it is not installed ==\n'
  fi
fi
if chosen docs; then check docs sphinx-build -q -W --keep-going docs "$results/manual"; fi
if chosen links; then check links sphinx-build -q -b linkcheck docs "$results/links"; fi
if chosen unit; then parallel_tests unit tests/unit hvd_gossip --doctest-modules
elif chosen quick; then parallel_tests unit tests/unit hvd_gossip --doctest-modules --quick; fi
if chosen jobs; then parallel_tests jobs tests/jobs; fi
if chosen mpi; then
  for n in ${HVD_GOSSIP_TEST_RANKS:-1 2 4}; do
    tests "mpi-n$n" mpirun -n "$n" python -m pytest tests/mpi
  done
  # shellcheck disable=SC2086
  tests mpi-n7 mpirun -n 7 python -m pytest $exchange
  tests mpi-n6 mpirun -n 6 python -m pytest tests/mpi/test_sharded.py -k "equals_a_simulated or exchange or resumes"
elif chosen quick; then
  tests mpi-n2 mpirun -n 2 python -m pytest --quick \
    tests/mpi/test_{neighbor,shared,optimizer,algorithms,asynchronous,collective_operations,neighbor_operations}.py
fi
if chosen mpich; then
  if [ "${HVD_GOSSIP_TEST_MPICH:-1}" = 0 ]; then
    printf '\n== mpich: skipped, for HVD_GOSSIP_TEST_MPICH is 0 ==\n'
  else
    export HVD_GOSSIP_BASE=$VIRTUAL_ENV HVD_GOSSIP_VENV=$root/.venv-mpich HVD_GOSSIP_MPI=mpich
    check mpich-setup bash "$here/setup.sh"
    # shellcheck disable=SC1091
    deactivate; . "$here/env.sh"
    # shellcheck disable=SC2086
    tests mpich-n4 mpirun -n 4 python -m pytest $exchange tests/mpi/test_overlap.py tests/mpi/test_neighbor_operations.py
  fi
fi
python "$here/count_results.py" "$results"
