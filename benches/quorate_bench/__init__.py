"""Benchmarks of real processes, which `benches/run` lists and runs.

`benchmarks` has a module for each name, `loads` the data and the questions, and `harness` what starts and measures servers.
Invariant: each of these three uses only the ones after it. A benchmark is a module with a row in `command.BENCHMARKS`.
"""
