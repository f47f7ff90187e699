# The checks that take too long for each change. CONTRIBUTING.md describes them.
name: Scheduled

on:
  schedule:
    - cron: "17 3 * * 1"
  workflow_dispatch:

permissions:
  contents: read

env:
  RUSTUP_TOOLCHAIN: 1.100.1

jobs:
  seeds:
    runs-on: ubuntu-latest
    timeout-minutes: 300
    steps:
      - uses: actions/checkout@v7
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      # Each day has its own seeds. A failure prints the seed that repeats it. The skipped test is for fixed seeds.
      - run: PEERLIMIT_FIRST_SEED=$(date +%Y%m%d)000 cargo sim --locked -- --skip swarm::extreme_counts
        env:
          PEERLIMIT_SEEDS: 1000

  ignored:
    runs-on: ubuntu-latest
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v7
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - run: sudo apt-get update && sudo apt-get install -y --no-install-recommends redis-server memcached
      # One at a time, because some of these tests need gigabytes of memory. `write_corpus` only writes files.
      - run: >-
          cargo test --locked --release --no-fail-fast -p peerlimit -p peerlimit-testkit -p peerlimit-simulations
          --test load --test simulation --test stores -- --ignored --skip write_corpus --test-threads 1
      - run: cargo test --locked --release --tests weekly_ -- --ignored --test-threads 1
      - run: cargo test --locked --release --test server weekly_ -- --ignored --test-threads 1
      # Network namespaces need root.
      - run: cargo test --locked --release -p peerlimit-testkit --test processes weekly_ -- --ignored --test-threads 1
        env:
          CARGO_TARGET_X86_64_UNKNOWN_LINUX_GNU_RUNNER: sudo -E

  fuzz:
    runs-on: ubuntu-latest
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - run: .ci/fuzz 600
      - if: failure()
        uses: actions/upload-artifact@v7
        with:
          name: failing-inputs
          path: fuzz/artifacts
