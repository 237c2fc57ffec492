"""Measures the processor time of Prometheus remote write with the metric names of a real exporter.

Invariant: all servers get identical requests, one at a time and in turn, and their time includes all compaction.
"""

import argparse
import statistics
from random import Random

from ..harness.setup import Setup, positive
from ..loads.shape_data import scrapes
from ..loads.stages import load_and_finish
from ..tables import TITLES, print_table

SUMMARY = "the processor time for a sample of remote write, with 250 metric names"
# The targets, the scrapes of each, and the samples in a request.
LOADS = [(3, 1_400, 500), (25, 400, 2_000)]


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--runs", type=positive, default=3, help="the runs of each server, whose median counts (default: 3)")


def run(setup: Setup, arguments: argparse.Namespace) -> None:
    systems = [system for system in TITLES if system in ("http", *setup.peers)]

    def row(targets: int, count: int, batch: int) -> list[str]:
        shape = scrapes(Random(1), targets, count, batch)
        rounds = [
            [sum(cost.seconds for cost in load_and_finish(setup, system, shape)) for system in systems]
            for _ in range(setup.pick(arguments.runs, 1))
        ]
        cells = (f"{1e6 * statistics.median(runs) / shape.count:.2f}" for runs in zip(*rounds, strict=True))
        return [f"{targets} targets, {batch:,} samples in a request", *cells]

    print_table(["µs for a sample", *(TITLES[system] for system in systems)], (row(*load) for load in setup.pick(LOADS, [(1, 5, 500)])))
