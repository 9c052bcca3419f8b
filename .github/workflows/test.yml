# The short run of CONTRIBUTING.md, with and without root. .ci/run has all other tests.
name: test

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-latest
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-go@v6
        with:
          go-version: "1.27" # go.mod names the oldest release that works, which may have known vulnerabilities
          check-latest: true
          cache-dependency-path: "**/go.sum"
      - name: without root
        run: go test -count=1 work # setup-go restores the results of earlier runs, too
      - name: as root
        run: sudo env PATH="$PATH" go test -count=1 work
