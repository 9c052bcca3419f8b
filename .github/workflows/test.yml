# Runs the jobs of .ci/run: the gate for each change, and all of them weekly or on request.
name: test

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  run:
    strategy:
      fail-fast: false
      matrix:
        job: >-
          ${{ fromJSON((github.event_name == 'push' || github.event_name == 'pull_request') && '["gate"]' ||
          '["gate", "variants", "browser", "simulations", "races", "elsewhere", "kernels", "drivers", "packages", "kubernetes", "faults"]') }}
    runs-on: ubuntu-24.04
    container:
      image: golang:1.27.5-bookworm
      options: --privileged --init # the tests build network namespaces, and load BPF programs
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: git config --global --add safe.directory "$PWD" # the runner's user owns the clone
      - uses: actions/setup-node@v5
        with:
          node-version: "26.15.1"
      - uses: mamba-org/setup-micromamba@v2
        if: matrix.job == 'kubernetes'
        with:
          init-shell: none
      - run: .ci/run ${{ matrix.job }}
