# --full includes tests/platforms, which runs on the oldest and the newest supported Python, and on emulated aarch64.
name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  tests:
    uses: ./.github/workflows/tests.yml
    with:
      full: true

  latest:
    runs-on: ${{ vars.TEST_RUNNER || 'ubuntu-24.04' }}
    timeout-minutes: 90
    container:
      image: python:3.12-bookworm
      options: --init --shm-size 8g
    env:
      UV_CACHE_DIR: .venv/uv-cache  # hard links need the same mount as the environments
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: scripts/test.sh --latest
      - uses: actions/upload-artifact@v6
        if: ${{ !cancelled() }}
        with:
          name: latest
          path: build/latest
