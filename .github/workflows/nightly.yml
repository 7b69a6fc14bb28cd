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

jobs:
  stage:
    name: ${{ matrix.stage }}
    strategy:
      fail-fast: false
      matrix:
        stage: [nightly, fresh, msrv]
    runs-on: ubuntu-latest
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
      - uses: dtolnay/rust-toolchain@stable
      - run: .ci/run ${{ matrix.stage }}
      - name: Keep the inputs that failed in fuzzing
        if: failure() && matrix.stage == 'nightly'
        uses: actions/upload-artifact@v4
        with:
          name: fuzz-findings
          path: target/fuzz/artifacts
          if-no-files-found: ignore
