name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  test:
    name: Test (${{ matrix.arch }})
    strategy:
      fail-fast: false
      matrix:
        include:
          - {arch: amd64, runner: ubuntu-24.04}
          - {arch: arm64, runner: ubuntu-24.04-arm}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    # .ci/run installs Debian packages, among them the kernel for the virtual machine test. The tests need root, and
    # create network namespaces, cgroups and mounts. /tmp is a volume, because overlayfs cannot be an upper layer.
    container:
      image: rust:1.95.0-bookworm
      options: --privileged --init --cgroupns=host
      volumes:
        - /tmp
        - /lib/modules:/lib/modules:ro
    env:
      XDG_CACHE_HOME: /var/cache
      # The data of incremental builds would not fit in the cache.
      CARGO_INCREMENTAL: "0"
    defaults:
      run:
        shell: bash
    steps:
      - uses: actions/checkout@de0fac2e4500dabe0009e67214ff5f5447ce83dd # v6.0.2
        with:
          persist-credentials: false
      - uses: actions/setup-node@6044e13b5dc448c55e2357c09f80417699197238 # v6.2.0
        with:
          node-version: 24
          package-manager-cache: false
      # tests/prepare installs cargo-nextest, kube-apiserver, Helm, Traefik and CoreDNS with micromamba.
      - uses: mamba-org/setup-micromamba@d7c9bd84e824b79d2af72a2d4196c7f4300d3476 # v3.0.0
        with:
          init-shell: none
          generate-run-shell: false
      - uses: actions/cache@cdf6c1fa76f9f475f3d7449005a359c84ca0f306 # v5.0.3
        with:
          path: /var/cache/rk/tools
          key: tools-${{ matrix.arch }}-${{ hashFiles('.ci/lint', '.ci/javascript/package-lock.json', 'tests/prepare') }}
      # .ci/run builds in this directory, and rebuilds only the crates that differ from the cached commit.
      - uses: actions/cache@cdf6c1fa76f9f475f3d7449005a359c84ca0f306 # v5.0.3
        with:
          path: /var/cache/rk/ci
          key: build-${{ matrix.arch }}-${{ hashFiles('Cargo.lock', 'Cargo.toml') }}-${{ github.sha }}
          restore-keys: build-${{ matrix.arch }}-${{ hashFiles('Cargo.lock', 'Cargo.toml') }}-
      - name: Prepare the container
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          rustup component add clippy rustfmt
      - run: .ci/run
