name: test

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        parts:
          - unit
          - lint system compat
          - faults stress simulator
          - clients capi packaging
          - embedding mutants msrv macos
    # The tests run against Debian 12's C dqlite, need Python 3.13, and create network namespaces and loop devices.
    container:
      image: python:3.13-bookworm
      options: --privileged
    steps:
      - uses: actions/checkout@v4
      - uses: dtolnay/rust-toolchain@stable
        with:
          components: clippy, rustfmt
      # The README's command runs as a newcomer has it.
      - if: matrix.parts != 'unit'
        uses: taiki-e/install-action@v2
        with:
          tool: cargo-nextest,cargo-deny
      - run: scripts/test ${{ matrix.parts }}
