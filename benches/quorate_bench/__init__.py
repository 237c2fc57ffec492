"""Benchmarks of real processes, which `benches/run` lists and runs.

Invariant: only `launcher` starts nodes, and only `meter` measures. A benchmark is a module with a row in `command.BENCHMARKS`.
"""
