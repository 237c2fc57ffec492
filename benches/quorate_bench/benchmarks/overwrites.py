"""Writes the same rows into one shard again and again, and compares that shard with one that got them once.

Invariant: the values do not compress. The flood rests during each read, so a time does not depend on the processor that it leaves.
"""

import argparse
import signal
import statistics
import time
from contextlib import suppress
from functools import partial

from ..harness.launcher import Cluster
from ..harness.meter import seconds_of
from ..harness.process import FailedError, Process, check, wait_until
from ..harness.setup import Setup, positive
from ..loads.fleet import BATCH_ROWS
from ..tables import number, print_table

SUMMARY = "the size of a shard and the time of a read of all series, beside a flood of overwrites"
ROW_BYTES, READ_EVERY_SECONDS = 80, 15


def load(cluster: Cluster, rows: int, options: str) -> Process:
    return cluster.spawn("load", cluster.client(*f"bench write --values full --timeout 5m --rows {rows} {options}".split()))


def read_seconds(cluster: Cluster) -> float:
    """The time for the mean of every field by host and hour, which decodes all rows."""
    check(shards := cluster.shards(), "the load has no shard")
    return seconds_of(partial(cluster.command, "query", shards[0]["database"], "cpu", "--every", "1h", "--agg", "mean", "--format", "lp"))


def written_once(setup: Setup, cluster: Cluster, rows: int) -> tuple[int, list[float]]:
    """The size of the shard after its merges, and the time of a read."""
    seen: list[object] = []

    def has_rested() -> bool:
        writer.check(writer.is_running(), "has failed")
        seen.append(cluster.shards())
        return seen[-5:].count(seen[-1]) >= setup.pick(5, 1) and cluster.is_folded() and cluster.nodes[0].metric("shard_run_bytes") > 0

    # The load keeps its database until it has read the rows back, which this benchmark does not wait for.
    with load(cluster, rows, "--read-after 10h") as writer:
        wait_until("the merges", has_rested, 3_600, setup.pick(2, 0.2))
        return cluster.size(), [statistics.median(read_seconds(cluster) for _ in range(3))]


def overwritten(setup: Setup, cluster: Cluster, rows: int, rounds: int) -> tuple[int, list[float]]:
    """The largest size of the shard, and the time of each read."""
    largest, times, due = 0, [], time.monotonic() + setup.pick(READ_EVERY_SECONDS, 0)
    with load(cluster, rows * rounds, f"--distinct {rows}") as writer:
        while writer.is_running():
            time.sleep(setup.pick(2, 0.2))
            largest = max(largest, cluster.size())
            if time.monotonic() > due:
                writer.process.send_signal(signal.SIGSTOP)
                # The load has no database when it begins and when it ends.
                with suppress(FailedError):
                    times.append(read_seconds(cluster))
                    due = time.monotonic() + READ_EVERY_SECONDS
                writer.process.send_signal(signal.SIGCONT)
        writer.result()
    return largest, times


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--gigabytes", type=float, default=0.6, help="the size of the distinct rows (default: 0.6)")
    parser.add_argument("--rounds", type=positive, default=4, help="how often the rows are written (default: 4)")


def run(setup: Setup, arguments: argparse.Namespace) -> None:
    rows = setup.pick(max(1, round(arguments.gigabytes * 1e9 / ROW_BYTES / BATCH_ROWS)), 1) * BATCH_ROWS

    def row(name: str, rounds: int) -> list[str]:
        with setup.cluster(setup.pick({}, setup.compaction(60_000))) as cluster:
            size, times = overwritten(setup, cluster, rows, rounds) if rounds else written_once(setup, cluster, rows)
        return [name, number(size / 1e9), ", ".join(map(number, times)) or "-"]

    print_table(
        ["shard", "largest size, GB", "reads of all series, s"],
        map(row, ["written once", "overwritten"], [0, setup.pick(arguments.rounds, 2)]),
    )
