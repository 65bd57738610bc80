# Builds, signs and tests a release, and uploads it as a draft. A maintainer publishes the draft.
#
# Before the first release, create the environment `release` in the repository's settings. Limit it to `v*` tags,
# require a reviewer, and add the secret RK_RELEASE_KEY: the RSA private key in PEM format.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

concurrency:
  group: release-${{ github.ref }}

defaults:
  run:
    shell: bash

env:
  DIST_PACKAGES: >-
    gcc-aarch64-linux-gnu libc6-dev-arm64-cross gcc-powerpc64le-linux-gnu libc6-dev-ppc64el-cross
    openssl qemu-user-static rpm

jobs:
  # The other jobs run this xtask executable, so that the job with the signing key runs no build scripts. It contains
  # the path of the checkout, which is the same in all container jobs.
  prepare:
    name: Check the tag and build xtask
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    container: rust:1.95.0-bookworm
    outputs:
      xtask: ${{ steps.upload.outputs.artifact-id }}
    steps:
      - uses: actions/checkout@de0fac2e4500dabe0009e67214ff5f5447ce83dd # v6.0.2
        with:
          persist-credentials: false
      - name: Check that the tag is the workspace version
        run: |
          id=$(cargo pkgid --locked --package rk)
          version=${id##*[#@]}
          if [ "$GITHUB_REF_NAME" != "v$version" ]; then
            echo "::error::the tag is $GITHUB_REF_NAME, but the version in Cargo.toml is $version"
            exit 1
          fi
      - run: cargo build --locked --package xtask
      - uses: actions/upload-artifact@b7c566a772e6b6bfb58ed0dc250532a479d7789f # v6.0.0
        id: upload
        with:
          name: xtask
          path: target/x86_64-unknown-linux-gnu/debug/xtask
          if-no-files-found: error

  ci:
    name: CI
    needs: prepare
    uses: ./.github/workflows/ci.yml

  advisories:
    name: Advisories
    needs: prepare
    uses: ./.github/workflows/advisories.yml

  # Uses no cache, so that the executables depend only on the commit and the build tools.
  compile:
    name: Compile (${{ matrix.arch }})
    needs: prepare
    strategy:
      matrix:
        arch: [amd64, arm64, ppc64le]
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    container: rust:1.95.0-bookworm
    steps:
      - uses: actions/checkout@de0fac2e4500dabe0009e67214ff5f5447ce83dd # v6.0.2
        with:
          persist-credentials: false
      - uses: actions/download-artifact@37930b1c2abaa49bbe596cd826c3c89aef350131 # v7.0.0
        with:
          name: xtask
          path: /tmp/input
      - name: Prepare the container
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          install /tmp/input/xtask /usr/local/bin/
          apt-get update -qq
          xargs apt-get install -y -qq --no-install-recommends <<<"$DIST_PACKAGES"
      # Signs with a development key. Only the executable is kept.
      - run: xtask dist --arch "$ARCH"
        env:
          ARCH: ${{ matrix.arch }}
      - uses: actions/upload-artifact@b7c566a772e6b6bfb58ed0dc250532a479d7789f # v6.0.0
        with:
          name: rk-${{ matrix.arch }}
          path: dist/rk-${{ matrix.arch }}
          if-no-files-found: error

  # Runs rk to generate the man pages, so this job must not have the release key.
  package:
    name: Package
    needs: compile
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    container: rust:1.95.0-bookworm
    steps:
      - uses: actions/checkout@de0fac2e4500dabe0009e67214ff5f5447ce83dd # v6.0.2
        with:
          persist-credentials: false
      # Files inside the checkout would mark the release as dirty.
      - uses: actions/download-artifact@37930b1c2abaa49bbe596cd826c3c89aef350131 # v7.0.0
        with:
          name: xtask
          path: /tmp/input
      - uses: actions/download-artifact@37930b1c2abaa49bbe596cd826c3c89aef350131 # v7.0.0
        with:
          pattern: rk-*
          merge-multiple: true
          path: /tmp/executables
      - name: Prepare the container
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          install /tmp/input/xtask /usr/local/bin/
          apt-get update -qq
          xargs apt-get install -y -qq --no-install-recommends <<<"$DIST_PACKAGES"
      - name: Package with a development key
        run: |
          xtask dist \
            --executable amd64=/tmp/executables/rk-amd64 \
            --executable arm64=/tmp/executables/rk-arm64 \
            --executable ppc64le=/tmp/executables/rk-ppc64le
      - uses: actions/upload-artifact@b7c566a772e6b6bfb58ed0dc250532a479d7789f # v6.0.0
        with:
          name: packaged
          path: dist/
          if-no-files-found: error

  # Runs only xtask, and no file of the release.
  sign:
    name: Sign
    needs: [prepare, ci, advisories, package]
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    container: rust:1.95.0-bookworm
    environment: release
    steps:
      - uses: actions/checkout@de0fac2e4500dabe0009e67214ff5f5447ce83dd # v6.0.2
        with:
          persist-credentials: false
      # A later job could replace the artifact named xtask, but the replacement would have another ID.
      - uses: actions/download-artifact@37930b1c2abaa49bbe596cd826c3c89aef350131 # v7.0.0
        with:
          artifact-ids: ${{ needs.prepare.outputs.xtask }}
          merge-multiple: true
          path: /tmp/input
      - uses: actions/download-artifact@37930b1c2abaa49bbe596cd826c3c89aef350131 # v7.0.0
        with:
          name: packaged
          path: dist
      - run: install /tmp/input/xtask /usr/local/bin/
      - name: Sign
        env:
          KEY: ${{ secrets.RK_RELEASE_KEY }}
        run: |
          key_file=$(mktemp -p /dev/shm)
          trap 'rm -f "$key_file"' EXIT
          printf '%s\n' "${KEY:?add the secret RK_RELEASE_KEY to the environment named release}" >"$key_file"
          unset KEY
          xtask sign --key "$key_file" dist
      - uses: actions/upload-artifact@b7c566a772e6b6bfb58ed0dc250532a479d7789f # v6.0.0
        with:
          name: dist
          path: dist/
          if-no-files-found: error

  vm:
    name: Test in virtual machines
    needs: sign
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    # The guests are built from the host's Debian repositories.
    container:
      image: rust:1.95.0-bookworm
      options: --init
    steps:
      - uses: actions/checkout@de0fac2e4500dabe0009e67214ff5f5447ce83dd # v6.0.2
        with:
          persist-credentials: false
      - uses: actions/download-artifact@37930b1c2abaa49bbe596cd826c3c89aef350131 # v7.0.0
        with:
          name: xtask
          path: /tmp/input
      - uses: actions/download-artifact@37930b1c2abaa49bbe596cd826c3c89aef350131 # v7.0.0
        with:
          name: dist
          path: dist
      - name: Prepare the container
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          install /tmp/input/xtask /usr/local/bin/
          # Artifacts do not keep file modes.
          chmod +x dist/install.sh dist/rk-{amd64,arm64,ppc64le}
          apt-get update -qq
          apt-get install -y -qq --no-install-recommends cpio debian-archive-keyring e2fsprogs ipxe-qemu kmod \
            qemu-system-arm qemu-system-ppc qemu-system-x86
      - name: Run the release tests
        run: |
          url=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY/releases/latest/download/rk-amd64
          status=$(curl -sSL --retry 3 -o /tmp/input/previous -w '%{http_code}' "$url")
          case $status in
          200)
            chmod +x /tmp/input/previous
            xtask vm --upgrade-from /tmp/input/previous
            ;;
          404)
            echo "::warning::no previous release is published, so the upgrade is not tested"
            xtask vm
            ;;
          *)
            echo "::error::cannot download $url: HTTP $status"
            exit 1
            ;;
          esac

  draft:
    name: Create the draft release
    needs: vm
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@37930b1c2abaa49bbe596cd826c3c89aef350131 # v7.0.0
        with:
          name: dist
          path: dist
      - name: Upload the files
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          changelog=$GITHUB_SERVER_URL/$GH_REPO/blob/$GITHUB_REF_NAME/CHANGELOG.md
          gh release create "$GITHUB_REF_NAME" dist/* --draft --verify-tag --title "rk ${GITHUB_REF_NAME#v}" \
            --notes "See the [changelog]($changelog) for the changes and the upgrade notes."
