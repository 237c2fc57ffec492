"""Measures the processor time of Prometheus remote write with the metric names of a real exporter.

Invariant: all servers get identical requests, one at a time and in turn, and their time includes all compaction.
"""

import argparse
import statistics
import sys
from random import Random

from .sandbox import FailedError
from .servers import add_peers, chosen, load_and_finish
from .shape_data import scrapes

SUMMARY = "the processor time for a sample of remote write, with 250 metric names"
# The targets, the scrapes of each, and the samples in a request.
LOADS = [(3, 1_400, 500), (25, 400, 2_000)]


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--runs", type=int, default=3, help="the runs of each server, whose median counts")
    add_peers(parser)


def run(arguments: argparse.Namespace) -> bool:
    servers = chosen(arguments)
    print("| µs for a sample | " + " | ".join(kind.__name__ for kind in servers) + " |\n|---" + "|---" * len(servers) + "|")
    for targets, count, batch in [(1, 5, 500)] if arguments.tiny else LOADS:
        shape = scrapes(Random(1), targets, count, batch)
        try:
            rounds = [
                [sum(cost.seconds for cost in load_and_finish(kind, program, shape)) for kind, program in servers.items()]
                for _ in range(1 if arguments.tiny else arguments.runs)
            ]
        except FailedError as failure:
            print(failure, file=sys.stderr)
            return False
        cells = (f"{1e6 * statistics.median(runs) / shape.count:.2f}" for runs in zip(*rounds, strict=True))
        print(f"| {targets} targets, {batch:,} samples in a request | " + " | ".join(cells) + " |", flush=True)
    return True
