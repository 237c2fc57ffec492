# Runs the checks that are too slow for every change, or whose result changes without one.
name: weekly

on:
  schedule:
    - cron: "17 3 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  soak:
    runs-on: ubuntu-24.04
    timeout-minutes: 350
    steps:
      - uses: actions/checkout@v7
      - name: Repeat the randomised tests many times
        run: |
          docker run --rm --privileged -v "$PWD:/source" -w /source "$(cat .ci/rust-image)" sh -ec '
            apt-get update
            apt-get install -y --no-install-recommends strace systemd iproute2 nftables btrfs-progs
            QUORATE_SOAK=1 cargo test --workspace --locked --no-fail-fast -- --include-ignored --skip other_projects'

  power-cuts:
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    steps:
      - uses: actions/checkout@v7
      # The program is built on the Debian release that the guest runs.
      - name: Cut the power of an emulated machine
        run: |
          docker run --rm --privileged -v "$PWD:/source" -w /source "$(cat .ci/rust-image)" sh -ec '
            apt-get update
            apt-get install -y --no-install-recommends debootstrap e2fsprogs openssh-client python3 qemu-system-x86 systemd
            cargo build --locked --release
            tests/e2e/power/make-guest /var/tmp/guest
            tests/e2e/power/cuts.py target/release/quorate /var/tmp/guest'

  advisories:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v7
      - run: cargo install --locked cargo-deny
      - run: cargo deny --locked check advisories

  packages:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v7
      - name: Install the command from the packaged crates, and run an application against it
        run: cargo fetch --locked && .ci/packages --install

  least-rust:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v7
      - name: Check with the Rust version that Cargo.toml promises
        run: |
          version=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
          rustup toolchain install --profile minimal "$version"
          cargo "+$version" check --workspace --all-targets --locked

  upgrade:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0
      - name: Build the last release and this commit
        id: build
        run: |
          git worktree add "$RUNNER_TEMP/released" "$(cat .ci/last-release)"
          cargo install --locked --path "$RUNNER_TEMP/released/node/cli" --root "$RUNNER_TEMP/old"
          cargo install --locked --path node/cli --root "$RUNNER_TEMP/new"
      - run: tests/compatibility/rolling_upgrade.py "$RUNNER_TEMP/old/bin/quorate" "$RUNNER_TEMP/new/bin/quorate"
      - name: Compare the answers and the handling of damage
        if: ${{ !cancelled() && steps.build.outcome == 'success' }}
        run: tests/compatibility/compare_releases.py "$RUNNER_TEMP/old/bin/quorate" "$RUNNER_TEMP/new/bin/quorate"

  containers:
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0
      - uses: mamba-org/setup-micromamba@v3
      # The programs must run on the image's Debian.
      - name: Build the last release and this commit
        id: build
        run: |
          git worktree add "$RUNNER_TEMP/released" "$(cat .ci/last-release)"
          for source in "$RUNNER_TEMP/released" "$PWD"; do
            docker run --rm -v "$source:/source" -w /source "$(cat .ci/rust-image)" cargo build --locked --release
          done
      - name: Build this commit for arm64
        run: |
          docker run --rm -v "$PWD:/source" -w /source "$(cat .ci/rust-image)" sh -ec '
            apt-get update
            apt-get install -y --no-install-recommends gcc-aarch64-linux-gnu libc6-dev-arm64-cross
            rustup target add aarch64-unknown-linux-gnu
            CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER=aarch64-linux-gnu-gcc cargo build --locked --target aarch64-unknown-linux-gnu
            aarch64-linux-gnu-strip -o target/quorate-arm64 target/aarch64-unknown-linux-gnu/debug/quorate'
      - name: Follow the page on containers
        run: |
          sudo apt-get update && sudo apt-get install -y docker-registry qemu-user-static
          sudo env "PATH=$PATH" QUORATE=target/release/quorate QUORATE_ARM64=target/quorate-arm64 \
            "QUORATE_OLD=$RUNNER_TEMP/released/target/release/quorate" tests/e2e/docker/run --weekly
      - name: Follow the page on Kubernetes
        if: ${{ !cancelled() && steps.build.outcome == 'success' }}
        run: |
          sudo env "PATH=$PATH" tests/e2e/kubernetes/install
          sudo env "PATH=$PATH" "QUORATE_OLD=$RUNNER_TEMP/released/target/release/quorate" tests/e2e/kubernetes/check.py target/release/quorate
