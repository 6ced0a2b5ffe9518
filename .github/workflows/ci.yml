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
      image: python:3.15-bookworm # .ci/install-programs needs Debian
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
