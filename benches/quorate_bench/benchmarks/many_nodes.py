"""Measures what idling, agents and large batches cost clusters of 3, 12 and 48 real nodes with three copies.

All nodes share this machine, so the figures are CPU time and not rates. The first node has the only gateway.

Invariant: the run fails unless a read at quorum counts every row that was sent.
"""

import argparse
import statistics
import sys
import time
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from ..harness.launcher import Cluster
from ..harness.meter import processor_seconds
from ..harness.process import check, execute, retry
from ..harness.setup import Setup, positive
from ..loads import fleet
from ..tables import number, print_table

SUMMARY = "what idling, agents and large batches cost 3, 12 and 48 nodes"
HOSTS = 4_000
AGENT_LINES = 50


@dataclass(frozen=True)
class Load:
    title: str
    lines: int
    requests: int
    # The options of `http_load`.
    options: str


LOADS = {
    "paced": Load("agents, 100 requests a second", AGENT_LINES, 2_000, "--connections 10 --every 100"),
    "agents": Load("agents, 64 requests in flight", AGENT_LINES, 12_000, "--connections 64"),
    "batches": Load("batches of 5,000 lines, 4 in flight", fleet.BATCH_ROWS, 200, "--connections 4"),
}
TINY_LOADS = {"agents": Load("agents", AGENT_LINES, 4, "--connections 2")}


@dataclass(frozen=True)
class Cost:
    """The CPU seconds that each node has spent, beginning with the node that has the gateway."""

    seconds: list[float]

    @staticmethod
    def so_far(cluster: Cluster) -> "Cost":
        return Cost([processor_seconds([pid]) for pid in cluster.pids])

    def since(self, before: "Cost") -> "Cost":
        return Cost([now - earlier for now, earlier in zip(self.seconds, before.seconds, strict=True)])

    def cells(self, factor: float) -> list[str]:
        """The cost of all nodes, of the node with the gateway, and of the median other node."""
        costs = [sum(self.seconds), self.seconds[0], statistics.median(self.seconds[1:])]
        return [number(factor * cost) for cost in costs]


def create_database(cluster: Cluster, name: str) -> None:
    retry(partial(cluster.gateway.query, "", f"CREATE DATABASE {name} WITH REPLICATION 3"), pause=0.1)


def send(setup: Setup, cluster: Cluster, database: str, requests: Path, options: str) -> None:
    address = f"{cluster.gateway.address}:{cluster.gateway.port}"
    words = [f"/write?db={database}&precision=ns", *options.split(), "--seconds", "600"]
    report = execute(setup.tool("http_load"), requests, address, *words, seconds=720)
    check("errors=0" in report.split(), f"some requests have failed: {report}")


def measure_idling(setup: Setup, cluster: Cluster) -> list[str]:
    """The percent of a core while each node has a shard of the present, and no request arrives."""
    create_database(cluster, "idle")
    lines = "".join(f"cpu,host=h{host} usage=1\n" for host in range(setup.pick(1_000, 10)))
    retry(partial(cluster.gateway.write, "idle", lines))

    seconds = setup.pick(20.0, 0.1)
    time.sleep(seconds)
    before = Cost.so_far(cluster)
    time.sleep(seconds)
    return Cost.so_far(cluster).since(before).cells(100 / seconds)


def measure_load(setup: Setup, cluster: Cluster, name: str, load: Load) -> list[str]:
    """The microseconds for each request, including what the nodes would have spent idling meanwhile."""
    create_database(cluster, name)
    rows = load.lines * load.requests
    shape = ["--hosts", str(HOSTS), "--values", "decimal", "--framed", str(load.lines)]

    # The first rows are sent twice, so that the measured requests make no groups, fields or series.
    first_reports = fleet.save(setup, cluster.home / "first", min(rows, HOSTS), *shape)
    retry(partial(send, setup, cluster, name, first_reports, "--connections 1"))
    requests = fleet.save(setup, cluster.home / "requests", rows, *shape)

    before = Cost.so_far(cluster)
    send(setup, cluster, name, requests, load.options)
    cost = Cost.so_far(cluster).since(before)

    counted = cluster.gateway.query(name, "SELECT count(usage_user) FROM cpu")[0][1]
    check(counted == rows, f"{rows} rows were sent, and {counted} are stored")
    # The folds of these rows must not count for the next load.
    cluster.gateway.query("", f"DROP DATABASE {name}")
    time.sleep(setup.pick(3, 0))
    return cost.cells(1e6 / load.requests)


def measure(setup: Setup, size: int, parts: list[str]) -> dict[str, list[str]]:
    """The cells of each load, by its title."""
    with setup.home() as home, Cluster(setup.quorate, home, {}) as cluster:
        for position in range(size):
            cluster.add(has_gateway=position == 0)
        cluster.wait_healthy(timeout="5m")
        print(f"{size} nodes are healthy", file=sys.stderr)

        cells = {"idle, % of a core": measure_idling(setup, cluster)} if "idle" in parts else {}
        for name, load in setup.pick(LOADS, TINY_LOADS).items():
            if name in parts:
                cells[f"{load.title}, µs for a request"] = measure_load(setup, cluster, name, load)
        return cells


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parts = ["idle", *LOADS]
    parser.add_argument("--nodes", type=positive, nargs="+", default=[3, 12, 48], help="the sizes of the clusters (default: 3 12 48)")
    parser.add_argument("--parts", choices=parts, nargs="+", default=parts, help="what to measure (default: all)")


def run(setup: Setup, arguments: argparse.Namespace) -> None:
    sizes: list[int] = setup.pick(arguments.nodes, [2])
    check(min(sizes) >= 2, "a cluster of this benchmark has at least two nodes")
    measured = {size: measure(setup, size, arguments.parts) for size in sizes}

    head = ["load", "nodes", "all nodes", "the node with the gateway", "another node"]
    titles = measured[sizes[0]]
    print_table(head, [[title, str(size), *measured[size][title]] for title in titles for size in sizes])
