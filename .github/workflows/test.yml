name: test

on:
  push:
    branches: [main]
  pull_request:
  # A release runs these tests first.
  workflow_call:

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
          - clients dashboard capi packaging
          - embedding
          - mutants macos release
          - upgrade
          - upstream
    # The tests run against Debian 12's C dqlite, need Python 3.15, and create network namespaces and loop devices.
    container:
      image: python:3.15-bookworm
      options: --privileged
    steps:
      # The part `upgrade` builds the previous release from the history, all of which a depth of 0 fetches.
      - uses: actions/checkout@v4
        with:
          fetch-depth: ${{ matrix.parts == 'upgrade' && '0' || '1' }}
      # The container's user does not own the checkout.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: dtolnay/rust-toolchain@stable
        with:
          components: clippy, rustfmt
      - uses: actions/setup-go@v6
        with:
          go-version: "1.27"
          cache: false
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      - uses: actions/setup-java@v5
        with:
          distribution: temurin
          java-version: 25
      # Keeps the compiled dependencies, for each compiler and lock file.
      - uses: Swatinem/rust-cache@v2
        with:
          key: ${{ matrix.parts }}
          save-if: ${{ github.ref == 'refs/heads/main' }}
      # The README's command runs as a newcomer has it.
      - if: matrix.parts != 'unit'
        uses: taiki-e/install-action@v2
        with:
          tool: cargo-nextest,cargo-deny
      # scripts/setup installs Helm with it.
      - if: contains(matrix.parts, 'packaging')
        uses: mamba-org/setup-micromamba@v2
      - run: scripts/test ${{ matrix.parts }}
      # The cache would keep these directories without their files.
      - run: rm -rf target/helm target/previous target/python target/tools target/tmp target/upstream

  # The README's command on 64-bit Arm.
  arm64:
    runs-on: ubuntu-24.04-arm
    timeout-minutes: 90
    container: rust:1-bookworm
    steps:
      - uses: actions/checkout@v4
      - uses: Swatinem/rust-cache@v2
        with:
          save-if: ${{ github.ref == 'refs/heads/main' }}
      - run: scripts/test unit
      # What the part `system` can run without root. The variable fails a test that needs more, and is not marked.
      - run: >-
          DQ_BUILT=1 DQ_SELF_CONTAINED=1 cargo test --locked --no-default-features --features bundled-sqlite --config build.incremental=false
          --no-fail-fast --test program --test sqllogic --test replicated -- --skip lock_on_a_full_disk
      - run: rm -rf target/tmp

  # This job has not run yet: so far, these tests have only been type-checked for macOS, from Linux. Remove
  # `continue-on-error` once it has passed.
  macos:
    runs-on: macos-latest
    timeout-minutes: 60
    continue-on-error: true
    steps:
      - uses: actions/checkout@v4
      - uses: dtolnay/rust-toolchain@stable
      - uses: Swatinem/rust-cache@v2
      # raft-rs needs protoc 3.x, and bundles none for Apple silicon. Release 21 is the last that calls itself 3.x.
      - name: Install protoc 3.21
        working-directory: ${{ runner.temp }}
        run: |
          curl -fsSLo protoc.zip https://github.com/protocolbuffers/protobuf/releases/download/v21.12/protoc-21.12-osx-aarch_64.zip
          unzip -q protoc.zip -d protoc
          echo "PROTOC=$PWD/protoc/bin/protoc" >>"$GITHUB_ENV"
      # scripts/test needs Bash 5 and GNU tools. The usual 256 descriptors are too few for the tests' nodes.
      - name: Test the library crates
        run: |
          ulimit -n 10240
          cargo build --locked -p dq-program
          DQ_BUILT=1 cargo test --locked --no-fail-fast --package=dq-{wire,raft,vfs,tls,client,server,sqlite,sqlite-vfs} --features dq-server/tokio
