"""Reaches the limit of subscriptions and continuous queries on three nodes, and measures what they cost small writes.

Invariant: the run fails unless every point is forwarded or counted as dropped, and every query counts every point. At its full size,
it also fails after a refused write, a failed query or a notice.
"""

import argparse
import statistics
import time
from functools import partial

from ..harness.gateway import Connection
from ..harness.launcher import Cluster
from ..harness.meter import MIB, memory_bytes, processor_seconds, seconds_of
from ..harness.process import check, wait_until
from ..harness.setup import Setup, positive
from ..loads.destination import Destination
from ..tables import number, print_table

SUMMARY = "what 2,000 subscriptions or continuous queries over 500 databases cost three nodes"
WINDOW_SECONDS = 60


class Databases:
    def __init__(self, cluster: Cluster, count: int) -> None:
        self.cluster, self.count, self.connection = cluster, count, Connection(cluster.gateway)
        for database in range(count):
            cluster.create_database(f"d{database}")
            self.write(database)

    def write(self, database: int, line: str = "m v=1") -> None:
        self.connection.deliver(line.encode(), f"/write?db=d{database}")

    def write_all(self, line: str = "m v=1") -> None:
        for database in range(self.count):
            self.write(database, line)

    def costs(self, setup: Setup, title: str) -> list[str]:
        """The idle cost, and the median time of small writes into one database and into all in turn."""
        pids, (seconds, writes) = self.cluster.pids, setup.pick((10, 1_000), (0.05, 5))
        time.sleep(seconds)
        before = processor_seconds(pids)
        time.sleep(seconds)
        idle = [100 * (processor_seconds(pids) - before) / seconds, max(map(memory_bytes, pids)) / MIB]
        times = ([1000 * seconds_of(partial(self.write, n % count)) for n in range(writes)] for count in (1, self.count))
        return [title, *map(number, [*idle, *map(statistics.median, times)])]


def define(databases: Databases, destination: Destination, subscriptions: int, queries: int) -> None:
    ask = partial(databases.cluster.gateway.query, "")
    for n in range(subscriptions):
        ask(f"CREATE SUBSCRIPTION s{n} ON d{n % databases.count}.autogen DESTINATIONS ANY '{destination.url}/s{n}'")
    for n in range(queries):
        select = f"SELECT count(v) INTO result{n} FROM load GROUP BY time({WINDOW_SECONDS}s)"
        ask(f"CREATE CONTINUOUS QUERY q{n} ON d{n % databases.count} BEGIN {select} END")

    def have_begun() -> bool:
        databases.write_all()
        return bool(destination.senders.value == subscriptions)

    wait_until("all subscriptions to begin", have_begun, 120, pause=0.5)


def check_load(databases: Databases, destination: Destination, subscriptions: int, queries: int, seconds: int) -> None:
    cluster, rounds, end = databases.cluster, 0, time.monotonic() + seconds
    while time.monotonic() < end or rounds < 3:
        rounds += 1
        databases.write_all(f"load v={rounds}")
    wanted, dropped = rounds * subscriptions, partial(cluster.nodes[0].metric, "gateway_subscription_dropped_total")
    wait_until(f"{wanted} points to be forwarded or counted", lambda: destination.points.value + dropped() >= wanted, 60)
    print(f"\nOf {wanted} points, {destination.points.value} were forwarded and {dropped():.0f} were counted as dropped.", flush=True)

    def has_counted(n: int) -> bool:
        return [row[1] for row in cluster.gateway.query(f"d{n % databases.count}", f"SELECT sum(count) FROM result{n}")] == [rounds]

    for n in range(queries):
        wait_until(f"the query q{n} to count every point", partial(has_counted, n), 3 * WINDOW_SECONDS, pause=0.5)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--subscriptions", type=int, default=2_000, help="how many (default: 2,000)")
    parser.add_argument("--queries", type=int, default=0, help="how many continuous queries, which share that limit (default: 0)")
    parser.add_argument("--databases", type=positive, default=500, help="how many (default: 500)")
    parser.add_argument("--seconds", type=positive, default=20, help="how long the last load lasts (default: 20)")


def run(setup: Setup, arguments: argparse.Namespace) -> None:
    subscriptions, destination = setup.pick(arguments.subscriptions, 4), Destination()
    with setup.cluster({}, setup.pick(3, 1)) as cluster:
        databases = Databases(cluster, setup.pick(arguments.databases, 2))
        without = databases.costs(setup, "without definitions")
        define(databases, destination, subscriptions, arguments.queries)
        head = ["nodes", "idle, % of a core", "most memory of a node, MiB", "a write into one database, ms", "into all in turn, ms"]
        print_table(head, [without, databases.costs(setup, "with definitions")])
        check_load(databases, destination, subscriptions, arguments.queries, setup.pick(arguments.seconds, 0))
        if not setup.is_tiny:
            check(not databases.connection.repetitions, f"{databases.connection.repetitions} writes were refused")
            check(not cluster.nodes[0].metric("gateway_continuous_runs_failed_total"), "some runs of continuous queries have failed")
            status = cluster.command("status")
            check("subscription" not in status and "continuous quer" not in status, f"the cluster has a notice:\n{status}")
