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
    # The tests run against Debian 12's C dqlite, and create network namespaces and loop devices.
    container:
      image: rust:1-bookworm
      options: --privileged
    steps:
      - uses: actions/checkout@v4
      - uses: taiki-e/install-action@nextest
      - run: rustup component add clippy rustfmt
      - run: scripts/test
