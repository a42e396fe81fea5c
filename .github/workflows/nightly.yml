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
