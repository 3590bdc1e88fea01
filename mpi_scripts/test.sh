#!/usr/bin/env bash
# Create the environment if it is missing, and run linters and tests. It ends with the time of each part, the slowest
# tests, and the line "N passed, N failed, N skipped".
#
#   bash mpi_scripts/test.sh              every part except links, as in continuous integration
#   bash mpi_scripts/test.sh quick        ruff, and one case of most unit tests and of the main MPI tests at n = 2
#   bash mpi_scripts/test.sh exhaustive   all cases at every n, the container build and the scripts of the studies
#   bash mpi_scripts/test.sh durations    the default, after which the time of each test goes to tests/durations.csv
#   bash mpi_scripts/test.sh lint unit    only these parts, also together with exhaustive:
#                                           lint    ruff and mypy
#                                           docs    offline build of the manual, without warnings
#                                           links   the manual's links to other sites; needs internet access
#                                           unit    tests in one process, docstring examples, and collection of all tests
#                                           jobs    tests that start jobs
#                                           mpi     tests on all ranks: each case at n = 1, 2 or 4, and a sample at 6, 7
#                                           mpich   a sample of the tests of the exchange on a second MPI
#
# Environment variables: those of setup.sh, and
#   HVD_GOSSIP_TEST_TURN     K/N: also run the K-th of N parts of the cases that are left out (default: none)
#   HVD_GOSSIP_TEST_RANKS    numbers of ranks of the MPI tests (default: "1 2 4"). With 2 and 4 among them, each case
#                            runs on the number that it needs; otherwise all but the last get a sample
#   HVD_GOSSIP_TEST_WORKERS  number of unit tests, and of tests that start jobs, at the same time (default: 2)
#   HVD_GOSSIP_CONTAINERS    cache of the container that tests build (default: ~/.cache/hvd_gossip/containers)
#   HVD_GOSSIP_TEST_MPICH    0 to leave out MPICH (default: 1)
#   HVD_GOSSIP_TEST_SPENT    seconds of earlier set-up, which are added to the times that are printed (default: 0)
set -uo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
root=$(dirname "$here")
cd "$root" || exit 1
parts='' cases=() sample=(--sample) record=()
for part in "$@"; do
  case $part in
    lint|docs|links|unit|jobs|mpi|mpich|quick) parts+="${parts:+ }$part" ;;
    exhaustive) cases=(--exhaustive) sample=() ;;
    durations) record=(--record "$root/tests/durations.csv") ;;
    *) echo "unknown part '$part': expected lint, docs, links, unit, jobs, mpi, mpich, quick, exhaustive or durations" >&2
      exit 2 ;;
  esac
done
if [ ${#record[@]} != 0 ] && [ $# != 1 ]; then echo "durations cannot be combined with other parts" >&2; exit 2; fi
parts=${parts:-lint docs unit jobs mpi mpich}
turn=${HVD_GOSSIP_TEST_TURN:-}
[ -z "$turn" ] || cases+=("--turn=$turn")
exchange=(tests/mpi/test_{dist_graph,neighbor,shared,compression_dtypes,hierarchical,cliques,lattices,communicators}.py)

bash "$here/setup.sh" || { echo "0 passed, 1 failed"; exit 1; }
# shellcheck disable=SC1091
. "$here/env.sh"
# Some tests train with these frameworks, and are skipped without them.
[ "$parts" = quick ] ||
  pip install -qq --disable-pip-version-check accelerate datasets lightning torchdata transformers &
# timm imports torchvision, whose wheel may not fit this build of PyTorch, and would then break transformers. Both go
# into a folder that only the tests of timm use.
[ "$parts" = quick ] || [ -d "$VIRTUAL_ENV/vision/timm" ] ||
  pip install -qq --disable-pip-version-check --no-deps --target "$VIRTUAL_ENV/vision" timm torchvision &
# PyTorch's builds for GPUs bring Triton. Its interpreter and its compiler also run without a GPU.
[ "$parts" = quick ] || pip show -q triton 2>/dev/null || pip install -qq --disable-pip-version-check triton
wait
# Otherwise each of some thousand processes compiles the package again.
unset PYTHONDONTWRITEBYTECODE
results=$(mktemp -d)
trap 'rm -rf "$results"' EXIT
echo "setup 0 $((SECONDS + ${HVD_GOSSIP_TEST_SPENT:-0}))" >"$results/checks"

# check NAME COMMAND…: run a check that passes or fails as a whole.
check() {
  local name=$1 status=0 start=$SECONDS; shift
  printf '\n== %s: %s ==\n' "$name" "$*"
  "$@" || status=$?
  echo "$name $status $((SECONDS - start))" >>"$results/checks"
}
# mpirun gives its ranks a pseudo-terminal even if there is no terminal, so pytest cannot decide on colors.
if [ -t 1 ]; then color=yes; else color=no; fi
# tests NAME COMMAND…: run pytest; each test counts, by the junit file.
tests() {
  local name=$1; shift
  check "$name" "$@" "${cases[@]}" --color="$color" -p no:cacheprovider --junitxml="$results/$name.xml"
}
# parallel_tests NAME ARGUMENTS…: run several tests at the same time.
parallel_tests() {
  local name=$1; shift
  tests "$name" python -m pytest "$@" --numprocesses="$workers" --dist=worksteal
}
# mpi_tests NAME N ARGUMENTS…: run tests on N ranks.
mpi_tests() {
  local name=$1 n=$2; shift 2
  tests "$name" mpirun -n "$n" python -m pytest "$@"
}
chosen() { case " $parts " in *" $1 "*) ;; *) return 1 ;; esac }

lint() {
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
  if command -v actionlint >/dev/null && [ -d .github ]; then check actionlint actionlint; fi
}

mpich() {
  export HVD_GOSSIP_BASE=$VIRTUAL_ENV HVD_GOSSIP_VENV=$root/.venv-mpich HVD_GOSSIP_MPI=mpich
  check mpich-setup bash "$here/setup.sh"
  # shellcheck disable=SC1091
  deactivate; . "$here/env.sh"
  mpi_tests mpich-n4 4 "${exchange[@]}" tests/mpi/test_{overlap,neighbor_operations}.py "${sample[@]}"
  tests mpich-launch python -m pytest tests/jobs/test_placement.py -k two_hosts
}

# All parts wait in one queue. There are more slots than workers, because jobs often wait for launchers and timeouts.
workers=${HVD_GOSSIP_TEST_WORKERS:-2}
slots=$((2 * workers)) used=0
declare -A running=()
# Each part has a process group of its own, which an interrupt from the terminal does not reach.
trap 'for pid in "${!running[@]}"; do kill -- "-$pid"; done 2>/dev/null; exit 130' INT TERM HUP
# make_room SLOTS: wait until so many slots are free or nothing runs, and print the output of each part that ends.
make_room() {
  local pid
  while [ "$used" -gt 0 ] && [ $((used + $1)) -gt "$slots" ]; do
    sleep 0.5
    for pid in "${!running[@]}"; do
      if kill -0 "$pid" 2>/dev/null; then continue; fi
      wait "$pid" || echo "a-part-was-killed 1 0" >>"$results/checks"
      cat "$results/$pid.log"
      used=$((used - running[$pid]))
      unset "running[$pid]"
    done
  done
}
# enqueue SLOTS FUNCTION [NAME ARGUMENTS…]: run a part as soon as there is room for it.
enqueue() {
  local needed=$1; shift
  make_room "$needed"
  echo "[tests] starting ${2:-$1}"
  set -m
  ( exec >"$results/$BASHPID.log" 2>&1 </dev/null; "$@" ) &
  set +m
  running[$!]=$needed
  used=$((used + needed))
}

# The longest part comes first, and the others run beside it.
if chosen jobs; then enqueue "$workers" parallel_tests jobs tests/jobs; fi
if chosen lint || chosen quick; then enqueue 1 lint; fi
if chosen docs; then enqueue 1 check docs sphinx-build -q -W --keep-going docs "$results/manual"; fi
if chosen links; then enqueue 1 check links sphinx-build -q -b linkcheck docs "$results/links"; fi
unit=(parallel_tests unit tests/unit hvd_gossip --doctest-modules)
if chosen unit; then enqueue "$workers" "${unit[@]}"
elif chosen quick; then enqueue "$workers" "${unit[@]}" --quick; fi
# Each other part collects one folder, and would miss a conflict between folders that stops a plain pytest.
if chosen unit; then enqueue 1 check collection python -m pytest --collect-only -qq -p no:cacheprovider; fi
# Ranks of Open MPI give way while they wait for each other. Alone, a run would leave cores idle, so two share a slot.
if chosen mpi; then
  read -ra sizes <<<"${HVD_GOSSIP_TEST_RANKS:-1 2 4}"
  for n in "${sizes[@]}"; do
    if [[ " ${sizes[*]} " = *" 2 4 "* && $n = [124] ]]; then choice=(--split)
    elif [ "$n" = "${sizes[-1]}" ]; then choice=()
    else choice=("${sample[@]}"); fi
    enqueue $(((n + 1) / 2)) mpi_tests "mpi-n$n" "$n" tests/mpi "${choice[@]}"
  done
  # Only the lattice of shards needs six ranks.
  if [ ${#sample[@]} = 0 ]; then on_six="equals_a_simulated or exchange or resumes"; else on_six=slices_of_a_lattice; fi
  enqueue 3 mpi_tests mpi-n6 6 tests/mpi/test_sharded.py -k "$on_six"
  # Thousands of communicators take long to build on so many ranks.
  enqueue 4 mpi_tests mpi-n7 7 "${exchange[@]}" ${sample:+-k "not five_thousand and not store_frees"} "${sample[@]}"
elif chosen quick; then
  enqueue 2 mpi_tests mpi-n2 2 --quick \
    tests/mpi/test_{neighbor,shared,optimizer,algorithms,asynchronous,collective_operations,neighbor_operations}.py
fi
if chosen mpich && [ "${HVD_GOSSIP_TEST_MPICH:-1}" = 0 ]; then
  printf '\n== mpich: skipped, for HVD_GOSSIP_TEST_MPICH is 0 ==\n'
elif chosen mpich; then
  enqueue 4 mpich
fi
make_room "$slots"
[ -z "$turn" ] || printf '\nTo run the same cases again: HVD_GOSSIP_TEST_TURN=%s bash mpi_scripts/test.sh %s\n' "$turn" "$*"
python "$here/count_results.py" "$results" "$((SECONDS + ${HVD_GOSSIP_TEST_SPENT:-0}))" "${record[@]}"
