# Each job runs stages of .ci/run, so a failure can be reproduced with the same command.
name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

defaults:
  run:
    shell: bash

env:
  CARGO_TERM_COLOR: always
  # The directory that Swatinem/rust-cache keeps.
  CARGO_TARGET_DIR: target

jobs:
  test:
    name: test (${{ matrix.os }})
    strategy:
      fail-fast: false
      matrix:
        os: [ubuntu-latest, macos-latest, windows-latest]
    runs-on: ${{ matrix.os }}
    timeout-minutes: 40
    steps:
      - uses: actions/checkout@v7
      - uses: dtolnay/rust-toolchain@stable
      - uses: Swatinem/rust-cache@v2
      - run: .ci/run test
      # On Linux, the stage `real-time` includes these tests.
      - run: .ci/run sockets
        if: runner.os != 'Linux'

  linux:
    name: ${{ matrix.stages }}
    strategy:
      fail-fast: false
      matrix:
        stages:
          # The stages of `quick` are named, so that the campaigns run with all their seeds.
          - build virtual doctests tutorials pairs simulate
          - build short real-time hosts postgres kubernetes released load
          - clippy lint baseline
    runs-on: ubuntu-latest
    timeout-minutes: 90
    # .ci/require installs Debian's packages, and the network namespaces need root. The compiler has a fixed version,
    # because each new one brings new lints.
    container:
      image: rust:1.100-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v7
        with:
          # The stages `baseline` and `released` read the commit of the latest release.
          fetch-depth: 0
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: rustup component add clippy rustfmt
      - uses: actions/setup-go@v7
        if: contains(matrix.stages, 'hosts')
        with:
          go-version-file: tests/real_time/slow/interop/go/go.mod
          cache: false
      - uses: mamba-org/setup-micromamba@v3
        if: contains(matrix.stages, 'lint') || contains(matrix.stages, 'kubernetes')
        with:
          init-shell: none
      - uses: Swatinem/rust-cache@v2
        with:
          key: ${{ matrix.stages }}
      - run: .ci/run ${{ matrix.stages }}
