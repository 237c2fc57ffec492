"""Measures the CPU time of Prometheus remote write with the metric names of real exporters.

The main case sends at the pace of real scrapes. The other sends without pauses, as a Prometheus does that catches up.

Invariant: all servers get identical requests, one at a time and in turn, and their time includes folds, merges and standing idle.
"""

import argparse
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from functools import partial
from random import Random

from .. import tables
from ..harness.gateway import REMOTE_WRITE, Connection
from ..harness.launcher import Cluster, System
from ..harness.meter import processor_seconds
from ..harness.process import check, wait_until
from ..harness.setup import Setup, positive
from ..harness.turns import HandOver, in_turn
from ..loads import live_scrapes
from ..loads.live_scrapes import REQUEST_SAMPLES, Targets
from ..loads.shape_data import Shape, scrapes
from ..loads.stages import PRIORITIES, load_and_finish
from ..tables import Run

SUMMARY = "the CPU time for a sample of remote write, at the pace of real scrapes and without pauses"
PACED_LOADS = [Targets(count=10, names=1_000), Targets(count=500, names=250)]
# The scrapes of each target that teach the servers its series, and the measured ones. Those take ten minutes, the longest wait for a fold.
WARM_UP_ROUNDS = 3
MEASURED_ROUNDS = 40
# The targets, the scrapes of each, and the samples in a request.
LOADS = [(3, 1_400, 500), (25, 400, 2_000)]


def check_stored(cluster: Cluster, targets: Targets, rounds: int) -> None:
    """The first name has eight series in each target, and the series of all targets fill whole requests."""
    count = cluster.gateway.query("bench", "SELECT count(value) FROM node_component_0_bytes_total")[0][1]
    check(count == 8 * targets.count * rounds, f"the node has {count} samples of {targets.count * rounds} scrapes of eight series")


def paced_costs(setup: Setup, names: list[str], targets: Targets) -> dict[str, float]:
    """The microseconds for a sample, by system. The time ends when Quorate has folded the last sample."""
    interval = setup.pick(15, 0.1)
    rounds = WARM_UP_ROUNDS + setup.pick(MEASURED_ROUNDS, 2)
    settings = {**PRIORITIES, **(setup.compaction(60_000) if setup.is_tiny else {})}

    with ExitStack() as running:
        systems: dict[str, System] = {name: running.enter_context(setup.system(name, settings)) for name in names}
        connections = {name: running.enter_context(closing(Connection(system.gateway))) for name, system in systems.items()}

        begun = time.monotonic()
        before: dict[str, float] = {}
        samples = 0
        for request in live_scrapes.requests(targets, int(1_000 * time.time()), interval, rounds):
            time.sleep(max(0, begun + request.at - time.monotonic()))
            if not before and request.at >= WARM_UP_ROUNDS * interval:
                before = {name: processor_seconds(system.pids) for name, system in systems.items()}
            for name, system in systems.items():
                connections[name].deliver(request.body, system.remote_write, REMOTE_WRITE)
            samples += REQUEST_SAMPLES if before else 0

        clusters = [system for system in systems.values() if isinstance(system, Cluster)]
        for cluster in clusters:
            wait_until("the last fold", cluster.is_folded, pause=setup.pick(5, 0.2))
        costs = {name: 1e6 * (processor_seconds(system.pids) - before[name]) / samples for name, system in systems.items()}

        for cluster in clusters:
            check_stored(cluster, targets, rounds)
        return costs


def measure_paced(setup: Setup, systems: list[str]) -> list[Run]:
    """One run, by load and system. The loads run at once, each into its own servers, because all of them mostly wait."""
    loads = setup.pick(PACED_LOADS, [Targets(count=10, names=250)])
    titles = [f"{targets.series():,} series under {targets.names:,} names" for targets in loads]
    with ThreadPoolExecutor(len(loads)) as threads:
        return [dict(zip(titles, threads.map(partial(paced_costs, setup, systems), loads), strict=True))]


def measure(setup: Setup, systems: list[str], rounds: int) -> list[Run]:
    """The microseconds for a sample without pauses, by round, load and system."""

    def cost(shape: Shape, system: str, hand_over: HandOver) -> float:
        return 1e6 * sum(stage.seconds for stage in load_and_finish(setup, system, shape, hand_over)) / shape.count

    shapes = {
        f"{targets} targets, {batch:,} samples in a request": scrapes(Random(1), targets, count, batch)
        for targets, count, batch in setup.pick(LOADS, [(1, 5, 500)])
    }
    costs = iter(in_turn(partial(cost, shape, system) for _ in range(rounds) for shape in shapes.values() for system in systems))
    return [{load: {system: next(costs) for system in systems} for load in shapes} for _ in range(rounds)]


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--parts", nargs="+", choices=["paced", "unpaced"], default=["paced", "unpaced"], help="the cases (default: both)")
    parser.add_argument("--runs", type=positive, default=3, help="the unpaced runs of each server, whose median counts (default: 3)")


def run(setup: Setup, arguments: argparse.Namespace) -> None:
    systems = ["http", *setup.peers]
    if "paced" in arguments.parts:
        print(tables.remote_write(measure_paced(setup, systems), tables.TITLES), end="\n\n")
    if "unpaced" in arguments.parts:
        print(tables.remote_write(measure(setup, systems, setup.pick(arguments.runs, 1)), tables.TITLES))
