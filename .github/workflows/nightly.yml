# Checks that take too long for each change, or whose result changes without a commit.
name: Nightly

on:
  schedule:
    - cron: "17 3 * * *"
  workflow_dispatch:

permissions:
  contents: read

env:
  CARGO_TERM_COLOR: always
  CARGO_TARGET_DIR: target

jobs:
  stage:
    name: ${{ matrix.stage }}
    strategy:
      fail-fast: false
      matrix:
        stage:
          - nightly-packages nightly-publishing nightly-pairs
          - nightly-campaigns
          - nightly-simulate nightly-load
          - nightly-coverage
          - nightly-fuzz
          - fresh
    runs-on: ubuntu-latest
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v7
        with:
          # `nightly-publishing` uses the clone as a Git dependency, and cargo cannot fetch from a shallow clone.
          fetch-depth: 0
      - uses: dtolnay/rust-toolchain@stable
      - uses: mamba-org/setup-micromamba@v3
        if: matrix.stage == 'nightly-coverage'
        with:
          init-shell: none
      - run: .ci/run ${{ matrix.stage }}
      - name: Keep the inputs that failed in fuzzing
        if: failure() && matrix.stage == 'nightly-fuzz'
        uses: actions/upload-artifact@v7
        with:
          name: fuzz-findings
          path: target/fuzz/artifacts
          if-no-files-found: ignore

  pinned:
    runs-on: ubuntu-latest
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
        with:
          # `nightly-semver` reads the commit of the latest release.
          fetch-depth: 0
      # The compiler of ci.yml, because each new one changes the lints, rustdoc's output and the instruction counts.
      - uses: dtolnay/rust-toolchain@1.100
        with:
          components: clippy
      - run: .ci/run nightly-lint nightly-docs nightly-semver nightly-counts

  incidents:
    runs-on: ubuntu-latest
    timeout-minutes: 60
    # One test mounts a file system, which needs root.
    container:
      image: rust:1.100-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v7
      - run: .ci/run nightly-incidents
