name: Nightly
on:
  schedule:
    - cron: '17 2 * * *'
  workflow_dispatch:
env:
  # The checkout belongs to another user than the one in the container.
  GIT_CONFIG_COUNT: 1
  GIT_CONFIG_KEY_0: safe.directory
  GIT_CONFIG_VALUE_0: '*'
permissions:
  contents: read
jobs:
  full:
    strategy:
      fail-fast: false
      matrix:
        # The groups of .ci/full, preceded by the step `release` if they use its executables.
        steps:
          - policy
          - release benchmarks
          - release system
          - release compatibility
          - packages
          - rust
          - simulation
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    # The scripts install packages of Debian 12 and create network namespaces.
    container:
      image: rust:1.100-bookworm
      options: --init --privileged
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0
          persist-credentials: false
      # .ci/lib.sh uses it to install the required versions of GCC, Python and Node.js.
      - uses: mamba-org/setup-micromamba@v3
      - uses: actions/setup-go@v7
        with:
          go-version-file: clients/go/go.mod
          cache: false
      - uses: actions/setup-java@v6
        with:
          distribution: temurin
          java-version: 25
      - uses: stCarolas/setup-maven@v5
        with:
          maven-version: 3.10.3
      - run: .ci/full ${{ matrix.steps }}
  soak:
    strategy:
      fail-fast: false
      matrix:
        step: [torture, grow, churn]
    runs-on: ubuntu-24.04
    timeout-minutes: 180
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
      - run: .ci/soak release ${{ matrix.step }}
