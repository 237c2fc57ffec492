"""The data, the questions and the calls that benchmarks send."""
