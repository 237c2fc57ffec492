# Builds the packages of a tag, and attaches them to a draft of its release.
name: release

on:
  push:
    tags: ["v*"]

permissions:
  contents: write

jobs:
  packages:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
      - name: Check that the tag names the version
        run: grep -qx "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      - name: Let this machine run programs for arm64
        run: sudo apt-get update && sudo apt-get install -y qemu-user-static
      - name: Build on Debian 12
        run: |
          docker run --rm --privileged -v "$PWD:/source" -w /source rust:1-bookworm sh -ec '
            apt-get update
            apt-get install -y --no-install-recommends jq lintian man-db zstd iproute2 gcc-aarch64-linux-gnu libc6-dev-arm64-cross
            cargo install --locked cargo-semver-checks
            git config --global safe.directory /source
            .ci/release'
      - name: Draft the release
        env:
          GH_TOKEN: ${{ github.token }}
        run: gh release create "$GITHUB_REF_NAME" --draft --notes "CHANGELOG.md lists the changes." target/packages/*
