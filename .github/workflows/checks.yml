# Runs what every change must pass.
name: checks

on:
  pull_request:
  push:
    branches: [main]

permissions:
  contents: read

concurrency:
  group: checks-${{ github.ref }}
  cancel-in-progress: true

jobs:
  run:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
      - uses: mamba-org/setup-micromamba@v2
      # Some tests make network namespaces and mounts. The checks of the image get a Docker engine of their own in there.
      - name: Run all checks on Debian 12
        run: |
          docker run --rm --privileged -v "$PWD:/source" -v /var/lib/docker -v "$(command -v micromamba):/usr/local/bin/micromamba" -w /source rust:1-bookworm sh -ec '
            apt-get update
            apt-get install -y --no-install-recommends docker.io
            service docker start
            rustup component add clippy rustfmt
            git config --global safe.directory /source
            QUORATE_CI_ALL=1 .ci/run'
