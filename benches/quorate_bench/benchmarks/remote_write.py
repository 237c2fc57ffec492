"""Measures the CPU time of Prometheus remote write with the metric names of a real exporter.

Invariant: all servers get identical requests, one at a time and in turn, and their time includes all compaction.
"""

import argparse
from functools import partial
from random import Random

from .. import tables
from ..harness.setup import Setup, positive
from ..harness.turns import HandOver, in_turn
from ..loads.shape_data import Shape, scrapes
from ..loads.stages import load_and_finish
from ..tables import Run

SUMMARY = "the CPU time for a sample of remote write, with 250 metric names"
# The targets, the scrapes of each, and the samples in a request.
LOADS = [(3, 1_400, 500), (25, 400, 2_000)]


def measure(setup: Setup, systems: list[str], rounds: int) -> list[Run]:
    """The microseconds for a sample, by round, load and system."""

    def cost(shape: Shape, system: str, hand_over: HandOver) -> float:
        return 1e6 * sum(stage.seconds for stage in load_and_finish(setup, system, shape, hand_over)) / shape.count

    shapes = {
        f"{targets} targets, {batch:,} samples in a request": scrapes(Random(1), targets, count, batch)
        for targets, count, batch in setup.pick(LOADS, [(1, 5, 500)])
    }
    costs = iter(in_turn(partial(cost, shape, system) for _ in range(rounds) for shape in shapes.values() for system in systems))
    return [{load: {system: next(costs) for system in systems} for load in shapes} for _ in range(rounds)]


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--runs", type=positive, default=3, help="the runs of each server, whose median counts (default: 3)")


def run(setup: Setup, arguments: argparse.Namespace) -> None:
    runs = measure(setup, ["http", *setup.peers], setup.pick(arguments.runs, 1))
    print(tables.remote_write(runs, tables.TITLES))
