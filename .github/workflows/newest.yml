name: Newest releases

# CI tests the pins of constraints.txt. This tests what a plain `pip install` would bring, and goes past the caps of the
# `hf` extra, so that a breaking release is known before the pins and caps are raised. It also runs the README's two
# commands as a new user, and the demo on Arm and macOS.
on:
  schedule:
    - cron: "17 4 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  readme: # as a new user: not root, in a path with a space, with PyPI's build of torch
    name: make demo and make test
    runs-on: ubuntu-24.04
    timeout-minutes: 75
    defaults:
      run:
        working-directory: my projects/isles
    env:
      PIP_NO_CACHE_DIR: 1 # the runner's disk is small
    steps:
      - uses: actions/checkout@v5
        with:
          path: my projects/isles
          fetch-depth: 0 # some tests run the released commits
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: my projects/isles/.python-version
      - run: make demo
      - run: make test

  demo:
    name: make demo on ${{ matrix.runner }}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 25
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04-arm, macos-15]
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: make demo
        env:
          TORCH_SOURCE: https://download.pytorch.org/whl/cpu

  newest:
    name: ${{ matrix.name }}
    runs-on: ubuntu-24.04
    timeout-minutes: 75
    strategy:
      fail-fast: false
      matrix:
        include:
          - name: newest torch
            torch: torch
            tests: >-
              tests/unit/workers tests/integration/learner tests/integration/distributed tests/integration/parallel
              tests/integration/test_fine_tuning.py
          - name: emulated GPUs, which need the pinned torch
            torch: --constraint constraints.txt torch
            tests: tests/gpu
    container:
      image: python:3.15-bookworm
      options: --init --shm-size 2g
    env:
      OMP_NUM_THREADS: 1
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # some tests run the released commits
          persist-credentials: false
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - name: Install
        run: |
          python -m venv .venv
          .venv/bin/pip install --index-url https://download.pytorch.org/whl/cpu --no-deps ${{ matrix.torch }}
          .venv/bin/pip install -e '.[bitsandbytes,cluster,dashboard,hf,lightning,opacus,plot,relay,tensorboard,train,trl,wandb,websocket,dev]'
          .venv/bin/pip install --upgrade transformers peft trl
          .venv/bin/pip freeze
      - name: Test
        run: .venv/bin/pytest -n 3 -m "not soak" -W default::DeprecationWarning -W default::FutureWarning ${{ matrix.tests }}
