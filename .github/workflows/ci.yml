name: CI
on:
  push:
    branches: [main]
  pull_request:
env:
  # The checkout belongs to another user than the one in the container.
  GIT_CONFIG_COUNT: 1
  GIT_CONFIG_KEY_0: safe.directory
  GIT_CONFIG_VALUE_0: '*'
permissions:
  contents: read
jobs:
  run:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    # The scripts install packages of Debian 12.
    container:
      image: rust:1.100-bookworm
      options: --init
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0
          persist-credentials: false
      # .ci/lib.sh uses it to install the required versions of GCC and Python.
      - uses: mamba-org/setup-micromamba@v3
      - uses: actions/setup-go@v7
        with:
          go-version-file: clients/go/go.mod
          cache: false
      - run: .ci/run
