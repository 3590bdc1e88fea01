name: tests

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  tests:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        parts: [lint docs unit mpi mpich, jobs]
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - name: Cache Horovod's wheel
        uses: actions/cache@v4
        with:
          path: ${{ runner.temp }}/wheels
          key: horovod-${{ hashFiles('mpi_scripts/setup.sh', 'mpi_scripts/*horovod*') }}
      # Tests with several hosts need root, for their namespaces.
      - run: sudo env "PATH=$PATH" "HVD_GOSSIP_WHEELS=$RUNNER_TEMP/wheels" .ci/run ${{ matrix.parts }}
