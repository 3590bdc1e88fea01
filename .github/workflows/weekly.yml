name: weekly

on:
  schedule:
    - cron: "17 3 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  exhaustive:
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    strategy:
      fail-fast: false
      matrix:
        parts: [unit, mpi mpich, jobs]
        # The newest PyTorch, and the tested one, which setup.sh installs by default.
        torch: [torch, ""]
    env:
      HVD_GOSSIP_TORCH: ${{ matrix.torch }}
      # If Horovod does not build with a new PyTorch, the other tests should still run.
      HVD_GOSSIP_HOROVOD: ${{ matrix.torch && 'auto' || '1' }}
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      # Tests with several hosts need root, for their namespaces.
      - run: >-
          sudo --preserve-env=HVD_GOSSIP_TORCH,HVD_GOSSIP_HOROVOD
          env "PATH=$PATH" .ci/run exhaustive ${{ matrix.parts }}

  versions:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - run: bash mpi_scripts/test_versions.sh
