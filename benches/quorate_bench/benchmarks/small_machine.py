"""Runs one node with a gateway in 256 MiB, and measures its highest memory in each phase.

The node loads a week of 1,000 rows a second into one shard. During that shard's dense pass it takes 1,000 further rows a second, and
each of ten dashboards reads them and the week every ten seconds.
Invariant: the run fails if a request of that phase fails, or if a row of the week is missing.
"""

import argparse
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from ..harness.launcher import Cluster
from ..harness.meter import MIB, Call, Usage, timed
from ..harness.process import check, retry, wait_until
from ..harness.setup import Setup, positive
from ..loads.fleet import REPORT_SECONDS, START
from ..tables import print_table

SUMMARY = "the memory of a node in 256 MiB that loads a week of rows, compacts them and answers dashboards"


def find_week(cluster: Cluster) -> str:
    """The database that `quorate bench write` has made."""
    names = [str(name) for (name,) in cluster.gateway.query("", "SHOW DATABASES") if name.startswith("bench_")]
    check(names, "the load has not made its database")
    return names[0]


def panel(cluster: Cluster, database: str, statement: str) -> None:
    check(cluster.gateway.query(database, statement), f"{statement} has no rows")


def dashboard(cluster: Cluster, week: str, host: int) -> None:
    panel(cluster, "bench", f"SELECT mean(v) FROM cpu WHERE host = 'h{host}' AND time > now() - 1h GROUP BY time(10s)")
    panel(cluster, "bench", "SELECT last(v) FROM cpu WHERE time > now() - 5m GROUP BY rack")
    span = "time >= '2016-01-01' AND time < '2016-01-08'"
    panel(cluster, week, f"SELECT mean(usage_user) FROM cpu WHERE hostname = 'host_{host}' AND {span} GROUP BY time(10m)")


def serve_during_dense_pass(setup: Setup, cluster: Cluster, week: str) -> None:
    passes = partial(cluster.nodes[0].metric, "shard_dense_passes_total")
    # A tiny shard may have had its pass already.
    before = setup.pick(passes(), 0)
    with ThreadPoolExecutor(100) as threads:
        dashboards = []
        for second in range(86_400):
            first = second % 10 * 1_000
            cluster.gateway.write("bench", "".join(f"cpu,host=h{n},rack=r{n % 100} v={n}\n" for n in range(first, first + 1_000)))
            dashboards.append(threads.submit(dashboard, cluster, week, second % 10))
            if passes() > before:
                break
            time.sleep(1)
    for drawn in dashboards:
        drawn.result()


def phases(setup: Setup, cluster: Cluster, hosts: int, rows: int) -> Iterator[tuple[str, Usage]]:
    measured = partial(Usage, cluster.nodes[0], period=0.01)
    with measured() as usage:
        time.sleep(setup.pick(2, 0))
    yield "idle after the start", usage
    # The load keeps its database until it has read the rows back, which this benchmark does not wait for.
    options = f"bench write --hosts {hosts} --rows {rows} --timeout 5m --shard-duration 70d --read-after 10h"
    with cluster.spawn("load", cluster.client(*options.split())) as load:
        with measured() as usage:
            week = retry(partial(find_week, cluster))
            end = START + (rows // hosts - 1) * REPORT_SECONDS
            last = f"SELECT usage_user FROM cpu WHERE hostname = 'host_{hosts - 1}' AND time >= {end}s"
            # Beside the load, a query may be refused.
            probe = Call("the last row", partial(panel, cluster, week, last))
            wait_until(probe.name, lambda: not (load.is_running() and timed(probe).error), 86_400, setup.pick(2, 0.2))
            load.check(load.is_running(), "has failed")
        yield f"loading {rows:,} rows", usage
        with measured() as usage:
            serve_during_dense_pass(setup, cluster, week)
        yield "the dense pass, with writes and dashboards", usage
        wait_until("all rows", lambda: cluster.gateway.query(week, "SELECT count(usage_user) FROM cpu")[0][1] == rows, 60)
        time.sleep(setup.pick(150, 0))
        with measured() as usage:
            time.sleep(setup.pick(2, 0))
        yield "idle again, 150 seconds later", usage


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--reports", type=positive, default=60_480, help="the rows of each of the 10,000 hosts (default: those of a week)")


def run(setup: Setup, arguments: argparse.Namespace) -> None:
    hosts, reports = setup.pick((10_000, arguments.reports), (100, 10))
    with setup.cluster({"memory": "256MiB", **setup.compaction(10_000)}) as cluster:
        measured = phases(setup, cluster, hosts, hosts * reports)
        cells = ([name, f"{it.seconds:.0f}", f"{it.processor_seconds:.0f}", str(it.bytes // MIB)] for name, it in measured)
        print_table(["phase", "elapsed, s", "CPU, s", "highest anonymous memory, MiB"], cells)
