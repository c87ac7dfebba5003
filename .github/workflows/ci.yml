# docs/dev/release.md describes the jobs.
name: CI

on:
  push:
  pull_request:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

env:
  CARGO_INCREMENTAL: "0"
  CARGO_PROFILE_DEV_DEBUG: "false"

defaults:
  run:
    shell: bash

jobs:
  verify:
    if: github.event_name == 'push' || github.event_name == 'pull_request'
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    container: &tests
      image: rust:1.100-bookworm
      # The tests need /dev/kvm, namespaces and cgroups, and an init process that reaps orphans.
      options: --privileged --init
      # Test clusters keep their storage there, and the container's overlay file system is refused as a storage.
      volumes:
        - /tmp:/tmp
        - /var/tmp:/var/tmp
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/prepare
      - run: .ci/run

  manual:
    if: github.event_name == 'push' || github.event_name == 'pull_request'
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@v4
      - uses: mamba-org/setup-micromamba@v2
        with:
          environment-name: tools
          create-args: --channel conda-forge mdbook=0.5 actionlint=1.7
      - run: micromamba run --name tools actionlint
      - run: micromamba run --name tools mdbook build
      - uses: actions/upload-artifact@v4
        with:
          name: manual
          path: target/book

  # The full suite takes longer than one job may, so each part gets its own.
  parts:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    container: rust:1.100-bookworm
    outputs:
      names: ${{ steps.list.outputs.names }}
    steps:
      - uses: actions/checkout@v4
      - id: list
        run: |
          names=$(cargo xtask test --list | awk '!/only without/ { printf "%s\"%s\"", comma, $1; comma = "," }')
          echo "names=[$names]" >>"$GITHUB_OUTPUT"

  full:
    needs: parts
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    container: *tests
    strategy:
      fail-fast: false
      matrix:
        part: ${{ fromJSON(needs.parts.outputs.names) }}
    steps:
      - uses: actions/checkout@v4
        with:
          # The upgrade tests build earlier releases from the history.
          fetch-depth: 0
      - uses: ./.github/actions/prepare
      - run: cargo xtask test --part "$PART"
        env:
          PART: ${{ matrix.part }}

  packages:
    if: startsWith(github.ref, 'refs/tags/v')
    needs: verify
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    # The oldest supported system, because the packages depend on the C library that they were built with.
    container: rust:1.100-bookworm
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
      - run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          apt-get update
          apt-get install --yes --no-install-recommends systemd
      - run: cargo xtask package --check
      - name: Check that the tag names the packages' version
        working-directory: target/package
        run: |
          ls "bellwether-cli_${GITHUB_REF_NAME#v}_amd64.deb"
          sha256sum -- *.deb >SHA256SUMS
      - uses: actions/upload-artifact@v4
        with:
          name: packages
          path: |
            target/package/*.deb
            target/package/SHA256SUMS
