name: CI

on:
  push:
    branches: [main]
    tags: ["v*"]
  pull_request:
  # Advisories appear without a commit.
  schedule:
    - cron: "17 4 * * 1"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  test:
    if: github.event_name != 'schedule'
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v6
        with:
          # Tests of upgrades read earlier commits.
          fetch-depth: 0
          persist-credentials: false
      - name: Free disk space
        run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet
      - name: Set up Debian
        run: |
          sudo .ci/debian rustup component add clippy rustfmt
          sudo .ci/debian rustup target add aarch64-apple-darwin
      - name: Prepare the kernel
        # Debian allows unprivileged user namespaces, and the tests run many daemons at once.
        run: |
          sudo systemctl stop docker.socket docker.service containerd.service
          sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0 fs.inotify.max_user_instances=8192
          sudo modprobe -a overlay nf_conntrack vxlan wireguard xfs
      - run: sudo .ci/debian env CARGO_TARGET_DIR=/src/target .ci/run
      - if: failure()
        run: sudo tar --exclude=./cache -C target/test-logs -czf test-logs.tar.gz .
      - if: failure()
        uses: actions/upload-artifact@v6
        with:
          name: test-logs
          path: test-logs.tar.gz
          retention-days: 7

  macos:
    if: github.event_name != 'schedule'
    runs-on: macos-15
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - name: Unit tests and the smoke test
        # The tests of client/services start a store.
        run: |
          packages=$(ls client | grep -vxE 'linux|services' | sed 's/^/--package=berth-/')
          cargo test --locked --no-fail-fast $packages
      - run: cargo install --locked --debug --path .
      - run: berth --version

  advisories:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - run: cargo install --locked cargo-deny@0.19.0
      - run: cargo deny --locked check

  packages:
    if: github.event_name != 'schedule'
    strategy:
      fail-fast: false
      matrix:
        include:
          - { architecture: x86_64, runner: ubuntu-24.04 }
          - { architecture: aarch64, runner: ubuntu-24.04-arm }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - run: sudo .ci/debian rustup target add aarch64-apple-darwin
      - run: sudo .ci/debian cargo xtask release
      - run: sudo .ci/debian env BERTH_PACKAGES=target/package cargo xtask demos package
      - uses: actions/upload-artifact@v6
        with:
          name: berth-${{ matrix.architecture }}
          path: target/package
          if-no-files-found: error
