# Checks the dependencies against the RustSec database. This is not part of CI, because a new advisory would fail
# unrelated pull requests.
name: Advisories

on:
  schedule:
    - cron: "17 5 * * *"
  pull_request:
    paths: [Cargo.lock, deny.toml]
  workflow_dispatch:
  workflow_call:

permissions:
  contents: read

jobs:
  advisories:
    name: Check advisories
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    container: rust:1.95.0-bookworm
    env:
      XDG_CACHE_HOME: /var/cache
    steps:
      - uses: actions/checkout@de0fac2e4500dabe0009e67214ff5f5447ce83dd # v6.0.2
        with:
          persist-credentials: false
      - uses: actions/cache@cdf6c1fa76f9f475f3d7449005a359c84ca0f306 # v5.0.3
        with:
          path: /var/cache/rk/tools
          key: advisories-${{ hashFiles('.ci/lint') }}
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: .ci/lint advisories
