"""Measures the processor time of Prometheus remote write with the metric names of a real exporter.

Invariant: all servers get identical requests, one at a time and in turn, and their time includes all compaction.
"""

import argparse
from functools import cache
from random import Random

from .. import tables
from ..harness.setup import Setup, positive
from ..loads.shape_data import Shape, scrapes
from ..loads.stages import load_and_finish
from ..tables import Run

SUMMARY = "the processor time for a sample of remote write, with 250 metric names"
# The targets, the scrapes of each, and the samples in a request.
LOADS = [(3, 1_400, 500), (25, 400, 2_000)]


@cache
def requests(targets: int, count: int, batch: int) -> Shape:
    """Making the requests takes longer than sending them, so all runs share them."""
    return scrapes(Random(1), targets, count, batch)


def measure(setup: Setup, systems: list[str]) -> Run:
    """The microseconds for a sample, by load and system."""
    found = {}
    for targets, count, batch in setup.pick(LOADS, [(1, 5, 500)]):
        shape = requests(targets, count, batch)
        costs = {system: 1e6 * sum(cost.seconds for cost in load_and_finish(setup, system, shape)) / shape.count for system in systems}
        found[f"{targets} targets, {batch:,} samples in a request"] = costs
    return found


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--runs", type=positive, default=3, help="the runs of each server, whose median counts (default: 3)")


def run(setup: Setup, arguments: argparse.Namespace) -> None:
    runs = [measure(setup, ["http", *setup.peers]) for _ in range(setup.pick(arguments.runs, 1))]
    print(tables.remote_write(runs, tables.TITLES))
