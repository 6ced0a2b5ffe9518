name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  ci:
    name: ${{ matrix.part }}
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ matrix.minutes }}
    strategy:
      fail-fast: false
      matrix:
        include: # each limit is at least twice what the part needs on two slow cores
          - part: test
            minutes: 30
          - part: lint
            minutes: 30
          - part: long
            minutes: 90
    container:
      image: python:3.11-bookworm # .ci/install-programs needs Debian
      options: --privileged --init --shm-size 2g # tests create network namespaces, and count leftover processes
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # the compatibility tests run the released commits
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: .ci/run ${{ matrix.part }}
        env:
          TORCH_SOURCE: https://download.pytorch.org/whl/cpu

  lowest-torch: # tests/repo/test_lowest_versions.py covers the other lower bounds of pyproject.toml
    runs-on: ubuntu-24.04
    timeout-minutes: 25
    container:
      image: python:3.11-bookworm
      options: --init --shm-size 2g
    env:
      TORCH_SOURCE: https://download.pytorch.org/whl/cpu
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # some tests run the released commits
          persist-credentials: false
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - name: Install
        run: |
          make setup
          lowest=$(sed -n 's/^ *"torch>=\(.*\)",$/\1/p' pyproject.toml)
          .venv/bin/pip install --extra-index-url "$TORCH_SOURCE" "torch==$lowest"
      - name: Test the learner and the trainer
        shell: bash
        run: >-
          OMP_NUM_THREADS=1 .venv/bin/pytest -n 3 -m "not soak"
          tests/unit/workers/learner/{tensors/test_{flat,inspection,snapshots},optimizers/test_step_scaling}.py
          tests/unit/workers/learner/test_{checkpoint,learner}.py tests/unit/workers/trainer/training/test_trainer.py
          tests/integration/learner/test_{training,restart}.py
