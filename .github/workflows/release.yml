name: Release
on:
  push:
    tags: ['v*']
  workflow_dispatch:
env:
  # The checkout belongs to another user than the one in the container.
  GIT_CONFIG_COUNT: 1
  GIT_CONFIG_KEY_0: safe.directory
  GIT_CONFIG_VALUE_0: '*'
permissions:
  contents: read
jobs:
  artifacts:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    # The scripts install packages of Debian 12 and start containers.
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
      - run: .ci/release
      - run: .ci/install
