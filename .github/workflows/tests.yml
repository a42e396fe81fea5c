# Runs .ci/run in four shards, for checks.yml and nightly.yml. A hash of its path assigns each test file to a shard.
name: Tests

on:
  workflow_call:
    inputs:
      full:
        description: Pass --full
        type: boolean
        default: false

permissions:
  contents: read

jobs:
  shard:
    runs-on: ${{ vars.TEST_RUNNER || 'ubuntu-24.04' }}
    timeout-minutes: ${{ inputs.full && 360 || 90 }}
    strategy:
      fail-fast: false
      matrix:
        shard: [1, 2, 3, 4]
    container:
      # The scripts install Debian 12's packages. The tests create namespaces and mounts, and kill process trees.
      image: python:3.11-bookworm
      options: --privileged --init --shm-size 8g
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0  # tests/compat builds earlier releases from the history
          persist-credentials: false
      - name: Give the checkout to the container's user
        run: chown -R root:root .
      - uses: mamba-org/setup-micromamba@v3
        if: inputs.full
        with:
          init-shell: none
      - run: .ci/run --shard ${{ matrix.shard }}/4 ${{ inputs.full && '--full' || '' }}
      - uses: actions/upload-artifact@v6
        if: ${{ !cancelled() }}
        with:
          name: junit-${{ matrix.shard }}
          path: build/junit.xml
