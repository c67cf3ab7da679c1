name: CI
on:
  push: { branches: [main] }
  pull_request:
permissions: { contents: read }
concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: true

jobs:
  linux:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    # The script installs packages of Debian. Its tests trace processes, mount small disks, and leave orphans for an init process.
    container:
      image: rust:1.95-bookworm
      options: --init --privileged --shm-size 2g
    steps:
      - uses: actions/checkout@v5
      - uses: mamba-org/setup-micromamba@v2
      - run: git config --global --add safe.directory "$PWD"
      - run: .ci/run

  # The README's two commands. Most acceptance tests need Linux, so real processes also run under `tidings verify`.
  macos:
    runs-on: macos-15
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
      - uses: ./.github/actions/tools
      - run: cargo run --locked --bin tidings -- demo
      - run: cargo test --locked --no-fail-fast
      - run: cargo run --locked --bin tidings -- verify cluster --nodes 3
