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
      - uses: actions/checkout@v7
      - uses: mamba-org/setup-micromamba@v3
      # The checks' builds and images take about 8 GB. With the Rust image and Debian's packages, that is too near to the 14 GB
      # of disk that a runner promises.
      - name: Remove toolchains that the checks do not use
        run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet /usr/local/.ghcup /opt/hostedtoolcache/CodeQL
      # Some tests make network namespaces and mounts. The checks of the image get a Docker engine of their own in there.
      # With cgroup v2, that engine can limit memory only if the container's group delegates its controllers, and a group
      # that does so must have no process of its own.
      - name: Run all checks on Debian 12
        run: |
          docker run --rm --privileged -v "$PWD:/source" -v /var/lib/docker -v "$(command -v micromamba):/usr/local/bin/micromamba" -w /source "$(cat .ci/rust-image)" sh -ec '
            if [ -e /sys/fs/cgroup/cgroup.controllers ]; then
              mkdir /sys/fs/cgroup/checks
              echo $$ > /sys/fs/cgroup/checks/cgroup.procs
              for controller in $(cat /sys/fs/cgroup/cgroup.controllers); do
                echo "+$controller" > /sys/fs/cgroup/cgroup.subtree_control
              done
            fi
            apt-get update
            apt-get install -y --no-install-recommends docker.io
            service docker start
            rustup component add clippy rustfmt
            git config --global safe.directory /source
            QUORATE_CI_ALL=1 .ci/run'
