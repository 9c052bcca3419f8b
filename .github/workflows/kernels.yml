# Loads the BPF programs on each series of Linux that Debian offers. The weekly run finds a new kernel that refuses them.
name: kernels

on:
  schedule:
    - cron: "17 4 * * 1"
  push:
    branches: [main]
    paths: [internal/datapath/bpf/*.o, .ci/kernels, .github/workflows/kernels.yml]
  pull_request:
    paths: [internal/datapath/bpf/*.o, .ci/kernels, .github/workflows/kernels.yml]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  load:
    runs-on: ubuntu-latest
    container: debian:stable # the script needs Debian's archive and its keys
    timeout-minutes: 40
    steps:
      - name: packages
        run: |
          apt-get update
          apt-get install -y --no-install-recommends ca-certificates qemu-system-x86 busybox-static cpio
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-go@v6
        with:
          go-version: "1.27.5"
      - run: .ci/kernels load
