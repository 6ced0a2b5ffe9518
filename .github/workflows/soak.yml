name: Soak

# `make soak` takes longer than a job may, so it runs in parts. Together they select every test.
on:
  schedule:
    - cron: "43 2 * * 6"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  soak:
    name: ${{ matrix.name }}
    runs-on: ubuntu-24.04
    timeout-minutes: 350
    strategy:
      fail-fast: false
      matrix:
        include:
          - name: installation commands
            tests: tests/integration/test_installation_commands.py
          - name: model quality
            tests: tests/integration/test_quality.py
          - name: real processes
            tests: >-
              tests/integration
              --ignore=tests/integration/test_installation_commands.py --ignore=tests/integration/test_quality.py
              --ignore=tests/integration/deploy/test_real_engine.py
          - name: architectures
            tests: tests/unit
          - name: emulated GPUs
            tests: tests/gpu
          - name: faults, fuzzing and releases
            tests: tests --ignore=tests/integration --ignore=tests/unit
    container:
      image: python:3.15-bookworm # .ci/install-programs needs Debian
      options: --privileged --init --shm-size 2g # tests create network namespaces, and count leftover processes
    env:
      OMP_NUM_THREADS: 1
      TORCH_SOURCE: https://download.pytorch.org/whl/cpu
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # the compatibility tests run the released commits
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - name: Install
        run: |
          .ci/install-programs
          .ci/install-soak-programs
          make setup
      - name: Test
        run: PATH="$PATH:$PWD/.tools/bin:$PWD/.soak-tools/bin" .venv/bin/pytest -m soak --timeout 3600 ${{ matrix.tests }}
  engine: # outside a container, since it mounts its folders into the runner's Docker engine
    name: a project under Compose
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    env:
      OMP_NUM_THREADS: 1
      TORCH_SOURCE: https://download.pytorch.org/whl/cpu
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: make setup
      - run: .venv/bin/pytest -m soak tests/integration/deploy/test_real_engine.py
