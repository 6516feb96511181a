name: Weekly

on:
  schedule:
    - cron: "23 3 * * 1"
  # A release needs a run on its own code.
  workflow_dispatch:

permissions:
  contents: read

jobs:
  test:
    name: ${{ matrix.name }}
    runs-on: ubuntu-24.04
    container:
      image: ${{ matrix.image }}
      # The test servers keep their data in shared memory. Without `--init`, nothing reaps the orphans of a test.
      options: --shm-size 8g --init ${{ matrix.options }}
    timeout-minutes: 300
    strategy:
      fail-fast: false
      matrix:
        include:
          # Users of the libraries don't get our `Cargo.lock`. The newest dependencies may need the newest Rust.
          - name: newest dependencies
            image: rust:1-bookworm
            updates: true
            arguments: -p dlock-redis -p dlock-etcd -p dlock-zk -p dlock-dynamo
          - name: no second tries
            image: rust:1.95.0-bookworm
            arguments: --full --strict
            # These tests need unshare, mount, nft and CAP_SYS_PTRACE, which Docker denies by default.
            options: --privileged
    env:
      CARGO_INCREMENTAL: "0"
      CARGO_TERM_COLOR: always
    steps:
      - uses: actions/checkout@08c6903cd8c0fde910a37f88322edcfb5dd907a8 # v5.0.0
        with:
          persist-credentials: false
      # The files of the checkout belong to a different user than the user in the container.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      # Installs programs that Debian does not have.
      - run: |
          curl -LsSf -o /usr/local/bin/micromamba \
            https://github.com/mamba-org/micromamba-releases/releases/download/2.9.0-0/micromamba-linux-64
          chmod +x /usr/local/bin/micromamba
      - if: matrix.updates
        run: cargo update
        env:
          # Otherwise, cargo holds back versions that need a newer Rust than our oldest one.
          CARGO_RESOLVER_INCOMPATIBLE_RUST_VERSIONS: allow
      - run: cargo xtask test ${{ matrix.arguments }}
      - if: failure()
        uses: actions/upload-artifact@ea165f8d65b6e75b540449e92b4886f43607fa02 # v4.6.2
        with:
          name: logs-${{ strategy.job-index }}
          path: |
            Cargo.lock
            target/histories
            target/test-logs
          if-no-files-found: ignore
