# Builds the packages and the image of a tag, and attaches them to a draft of its release. Publishing the draft pushes the image.
name: release

on:
  push:
    tags: ["v*"]
  release:
    types: [published]

permissions: {}

env:
  IMAGE: ghcr.io/${{ github.repository }}

jobs:
  packages:
    if: github.event_name == 'push'
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0
      - name: Check that the tag names the version
        run: grep -qx "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      - name: Let this machine run programs for arm64
        run: sudo apt-get update && sudo apt-get install -y qemu-user-static
      # A runner promises only 14 GB of disk, so each build is removed when it has served.
      - name: Build on Debian 12
        run: |
          docker run --rm --privileged -v "$PWD:/source" -w /source "$(cat .ci/rust-image)" sh -ec '
            apt-get update
            apt-get install -y --no-install-recommends lintian man-db zstd iproute2 gcc-aarch64-linux-gnu libc6-dev-arm64-cross
            git config --global safe.directory /source
            .ci/release compare size
            rm -rf target/released target/release
            .ci/release crates clients
            rm -rf target/debug target/package target/*-apple-* target/*-windows-*
            .ci/release amd64
            rm -rf target/dist
            .ci/release arm64
            rm -rf target/aarch64-*'
      - name: Build the image from those programs
        run: |
          sudo chown -R "$USER" target/packages
          .ci/image build target/packages "$IMAGE" "${GITHUB_REF_NAME#v}" "$GITHUB_SERVER_URL/$GITHUB_REPOSITORY"
      - name: Draft the release
        env:
          GH_TOKEN: ${{ github.token }}
        run: gh release create "$GITHUB_REF_NAME" --draft --notes "CHANGELOG.md lists the changes." target/packages/*

  publish:
    if: github.event_name == 'release'
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    # The script reads `latest` before it moves that tag, so two releases must take turns.
    concurrency: publish-image
    permissions:
      contents: read
      packages: write
    env:
      GH_TOKEN: ${{ github.token }}
    steps:
      - uses: actions/checkout@v7
      - name: Fetch the image from the release
        run: gh release download "$GITHUB_REF_NAME" --dir target/packages --pattern '*.image.tar.gz' --pattern SHA256SUMS
      - name: Push the image
        run: |
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<< "$GH_TOKEN"
          .ci/image push target/packages "$IMAGE" "${GITHUB_REF_NAME#v}"
