name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  # Each job runs one task, as a developer would. The task installs what it needs.
  xtask:
    name: ${{ matrix.name }}
    runs-on: ubuntu-24.04
    container:
      image: rust:1.95.0-bookworm
      # The test servers keep their data in shared memory. Without `--init`, nothing reaps the orphans of a test.
      options: --shm-size 8g --init ${{ matrix.options }}
    timeout-minutes: 300
    strategy:
      fail-fast: false
      matrix:
        include:
          - name: tests without servers
            arguments: test --no-fail-fast
          - name: checks
            arguments: xtask verify --full
          - name: tests
            arguments: xtask test --full
            # These tests need unshare, mount, nft and CAP_SYS_PTRACE, which Docker denies by default.
            options: --privileged
          - name: beside the last release
            arguments: xtask compat
          - name: API of the last release
            arguments: xtask api
          - name: manual of the last release
            arguments: xtask old-manual
          - name: minimum Rust versions
            arguments: xtask minimum-rust
          - name: oldest dependencies
            arguments: xtask lower-bounds
          - name: packages
            arguments: xtask package --full
    env:
      CARGO_INCREMENTAL: "0"
      CARGO_TERM_COLOR: always
    steps:
      - uses: actions/checkout@08c6903cd8c0fde910a37f88322edcfb5dd907a8 # v5.0.0
        with:
          # Some tasks need the commit of the last release.
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/cache@0057852bfaa89a56745cba8c7296529d2fc39830 # v4.3.0
        with:
          path: |
            /usr/local/cargo/registry
            target
          key: ${{ matrix.name }}-${{ hashFiles('Cargo.lock') }}
          restore-keys: ${{ matrix.name }}-
      - run: rustup component add clippy rustfmt
      # The files of the checkout belong to a different user than the user in the container.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      # Installs programs that Debian does not have.
      - run: |
          curl -LsSf -o /usr/local/bin/micromamba \
            https://github.com/mamba-org/micromamba-releases/releases/download/2.9.0-0/micromamba-linux-64
          chmod +x /usr/local/bin/micromamba
      - run: cargo ${{ matrix.arguments }}
      - if: failure()
        uses: actions/upload-artifact@ea165f8d65b6e75b540449e92b4886f43607fa02 # v4.6.2
        with:
          name: logs-${{ strategy.job-index }}
          path: |
            target/histories
            target/test-logs
          if-no-files-found: ignore
