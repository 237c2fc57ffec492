# Runs what developers on macOS and Windows use. No release waits for these jobs.
name: platforms

on:
  schedule:
    - cron: "47 3 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  demo-on-macos:
    runs-on: macos-15
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v7
      - run: cargo run --locked --release -- demo

  client:
    strategy:
      fail-fast: false
      matrix:
        system: [macos-15, windows-2025]
    runs-on: ${{ matrix.system }}
    timeout-minutes: 60
    steps:
      # The tests read vectors from the specification, whose line ends must stay as they are.
      - run: git config --global core.autocrlf false
      - uses: actions/checkout@v7
      - run: cargo test --locked --package quorate-client --all-features --lib
