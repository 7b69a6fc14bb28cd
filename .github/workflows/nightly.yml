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
          - nightly-released
          - nightly-examples
          - fresh
          - msrv
    runs-on: ubuntu-latest
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v5
        with:
          # `nightly-publishing` uses the clone as a Git dependency, and cargo cannot fetch from a shallow clone.
          # `nightly-released` and `nightly-examples` read the released commits.
          fetch-depth: 0
      - uses: dtolnay/rust-toolchain@stable
      - uses: mamba-org/setup-micromamba@v2
        if: matrix.stage == 'nightly-released' || matrix.stage == 'nightly-coverage'
        with:
          init-shell: none
      - run: .ci/run ${{ matrix.stage }}
      - name: Keep the inputs that failed in fuzzing
        if: failure() && matrix.stage == 'nightly-fuzz'
        uses: actions/upload-artifact@v4
        with:
          name: fuzz-findings
          path: target/fuzz/artifacts
          if-no-files-found: ignore

  pinned:
    runs-on: ubuntu-latest
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
        with:
          # `nightly-semver` reads the latest released commit.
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
      - uses: actions/checkout@v5
      - run: .ci/run nightly-incidents
