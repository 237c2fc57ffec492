"""Writes with the native protocol into three nodes at quorum.

Invariant: `quorate bench write` starts and measures the nodes itself, and fails unless it reads every row back.
"""

import argparse
import json

from .. import tables
from ..harness.process import execute
from ..harness.setup import Setup, positive
from ..tables import Run

SUMMARY = "the rate of batches and of single points over the native protocol, on three nodes"
LOADS = {
    "batches, 4,000 series": "--hosts 4000 --rows 8M",
    "batches, 1 million series": "--hosts 1M --rows 3M",
    "batches, one node down": "--hosts 4000 --rows 5M --fault node-down",
    "single points, one task": "--batch 1 --tasks 1 --rows 5k",
    "single points, 64 tasks with one `Writer`": "--batch 1 --tasks 64 --input writer --rows 100k",
}


def measure(setup: Setup) -> Run:
    def load(options: str) -> Run:
        with setup.home() as home:
            words = f"bench write --values decimal --json {options}".split()
            report = json.loads(execute(setup.quorate, *words, "--dir", home, seconds=3_600))
        kept = {key: report[key] for key in ("rows", "rows_per_s", "ack_p50_ms", "ack_p99_ms", "wire_bytes_per_value", "client_cpu_s")}
        # The busiest node counts. One that is down has no figures.
        return kept | {key: max(it or 0 for it in report[of]) for key, of in {"cpu_s": "node_cpu_s", "anon_mb": "node_rss_anon_mb"}.items()}

    return {name: load(options) for name, options in setup.pick(LOADS, {"batches, 10 series": "--hosts 10 --rows 1k"}).items()}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--runs", type=positive, default=1, help="the runs, whose median counts (default: 1)")


def run(setup: Setup, arguments: argparse.Namespace) -> None:
    print(tables.native([measure(setup) for _ in range(arguments.runs)]))
