# Builds the wheels and tries each on its own architecture. For a tag, it attaches them and the manual to a draft release.
name: Release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
      - run: scripts/build_wheels.sh
      - name: Check that the tag matches the version
        if: github.ref_type == 'tag'
        run: ls dist/baftd-"${GITHUB_REF_NAME#v}"-*.whl
      - uses: actions/upload-artifact@v6
        with:
          name: wheels
          path: dist/*.whl
      - run: scripts/build_manual.sh
      - uses: actions/upload-artifact@v6
        with:
          name: manual
          path: dist/*-manual.tar.gz

  selftest:
    needs: build
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
        python: ["3.10", "3.14"]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
        with:
          sparse-checkout: scripts
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
      - uses: actions/download-artifact@v7
        with:
          name: wheels
          path: dist
      - run: |
          pip install --constraint scripts/constraints.txt "$(ls dist/baftd-*"$(uname -m)".whl)[torch]"
          python -I -c "import baft_client._engine, baftd._digest"
          baftd selftest

  draft:
    if: github.ref_type == 'tag'
    needs: selftest
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v7
        with:
          merge-multiple: true
          path: dist
      - run: gh release create "$GITHUB_REF_NAME" dist/*.whl dist/*-manual.tar.gz --draft --verify-tag --notes "See CHANGELOG.md."
        env:
          GH_REPO: ${{ github.repository }}
          GH_TOKEN: ${{ github.token }}
