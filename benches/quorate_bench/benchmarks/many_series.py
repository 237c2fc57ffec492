"""Gives one node as many series as a shard group may have, and measures each phase of their life.

Invariant: the run fails if a write is refused for good, one further series is taken, a panel has no values, or a row is missing.
"""

import argparse
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

from ..harness.gateway import Connection, RefusedError
from ..harness.launcher import Cluster
from ..harness.meter import MIB, Usage, seconds_of
from ..harness.process import FailedError, check, wait_until
from ..harness.setup import NEVER_MS, Setup, positive
from ..loads import fleet
from ..loads.fleet import BATCH_ROWS, START
from ..loads.questions import HOUR, between
from ..tables import print_table

SUMMARY = "the CPU time, the memory and the disk of one node with 10 million series"
WRITERS = 2


def rows(cluster: Cluster, statement: str) -> list[list[Any]]:
    check(found := cluster.gateway.query("bench", statement), f"{statement} has no rows")
    return found


def dashboard(setup: Setup, cluster: Cluster) -> list[float]:
    """The seconds for one host, for one rack of a data centre, and for the list of regions."""
    hour = f"{between(START, START + HOUR)} GROUP BY time(1m)"
    # A tiny fleet has no host in that rack.
    rack = setup.pick("datacenter = 'us-west-1a' AND rack = '7'", "datacenter = 'us-west-1a'")
    panels = [
        f"SELECT mean(usage_user) FROM cpu WHERE hostname = 'host_7' AND {hour}",
        f"SELECT max(usage_user) FROM cpu WHERE {rack} AND {hour}",
        "SHOW TAG VALUES FROM cpu WITH KEY = region",
    ]
    return [seconds_of(partial(rows, cluster, panel)) for panel in panels]


def write_report(cluster: Cluster, requests: Iterator[bytes], count: int) -> bytes:
    """Sends so many requests, and returns one of their lines."""
    lock = threading.Lock()

    def send(_: int) -> bytes:
        with lock:
            lines = next(requests)
        Connection(cluster.gateway).deliver(lines)
        return lines[: lines.index(b"\n")]

    with ThreadPoolExecutor(WRITERS) as writers:
        *_, line = writers.map(send, range(count))
    # Series count against the limit once they are folded.
    wait_until("the folds", cluster.is_folded, pause=0.5)
    return line


def check_limit(cluster: Cluster) -> None:
    try:
        Connection(cluster.gateway).deliver(f"cpu,hostname=one_more usage_user=1 {START}000000000".encode())
    except RefusedError as refusal:
        check(refusal.status == 400, f"one further series got {refusal}")
    else:
        raise FailedError("the node has taken a series beyond its limit")


def phases(setup: Setup, cluster: Cluster, series: int) -> Iterator[tuple[str, Usage]]:
    size, node = min(series, BATCH_ROWS), cluster.nodes[0]
    measured, requests = partial(Usage, node, period=0.05), fleet.batches(setup, series, 2, size)
    for report in ("first", "second"):
        with measured() as usage:
            known = write_report(cluster, requests, series // size)
        yield f"the {report} row of each series", usage
    check_limit(cluster)
    with measured() as usage:
        for _ in range(2):
            dashboard(setup, cluster)
    yield "a dashboard, twice", usage
    with measured() as usage:
        Connection(cluster.gateway).deliver(known)
        cluster.restart(setup.compaction(10_000), kills=True)
        dashboard(setup, cluster)
    yield "a start after SIGKILL, up to the first dashboard", usage
    times = []
    with measured() as usage:
        for _ in range(1_000):
            times.append(dashboard(setup, cluster))
            time.sleep(setup.pick(10, 0.2))
            if node.is_finished():
                break
        check(node.is_finished(), "the dense pass has not ended")
    yield "the dense pass, with a dashboard every ten seconds", usage
    with measured() as usage:
        Connection(cluster.gateway).deliver(known)
        dashboard(setup, cluster)
        # A query may read a million series, so each service is counted by itself.
        services = [name for _, name in rows(cluster, "SHOW TAG VALUES FROM cpu WITH KEY = service")]
        counted = sum(rows(cluster, f"SELECT count(usage_user) FROM cpu WHERE service = '{name}'")[0][1] for name in services)
        check(counted == 2 * series, f"the node has {counted} of {2 * series} rows")
    yield f"a count of all rows, in {len(services)} queries", usage
    slowest = ", ".join(f"{1000 * max(panel):.0f}" for panel in zip(*times, strict=True))
    print(f"\nOne further series was refused. During the dense pass, the panels took at most {slowest} ms.")


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--series", type=positive, default=10_000_000, help=f"a multiple of {BATCH_ROWS}; the default takes 20 GB of disk")
    parser.add_argument("--memory", default="4GiB", help="the node's setting of that name (default: 4GiB)")


def run(setup: Setup, arguments: argparse.Namespace) -> None:
    check(arguments.series % BATCH_ROWS == 0, f"--series must be a multiple of {BATCH_ROWS}")
    series = setup.pick(arguments.series, 500)
    with setup.cluster({"memory": arguments.memory, "shard.max_series_per_database": series, **setup.compaction(NEVER_MS)}) as cluster:
        measured = phases(setup, cluster, series)
        cells = ([name, f"{it.processor_seconds:.0f}", str(it.bytes // MIB), f"{cluster.size() / 1e9:.1f}"] for name, it in measured)
        print_table(["phase", "CPU, s", "highest anonymous memory, MiB", "shard, GB"], cells)
