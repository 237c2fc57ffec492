"""Moves shards back and forth between two nodes that share one disk.

Invariant: a time runs from the beginning of the first copy to the end of the last, as the receiving node logs them.
"""

import argparse
import os
import re
import statistics
from datetime import datetime

from ..harness.launcher import Cluster, Node
from ..harness.meter import rest
from ..harness.process import check
from ..harness.setup import Setup, positive
from ..loads import transfers
from ..tables import number, print_table

SUMMARY = "the rates at which finished and unfinished shards move between nodes"
FILLED = re.compile(r"^(\S+) .*has filled up.* bytes=(\d+) .*ms=(\d+)", re.MULTILINE)


def move(setup: Setup, cluster: Cluster, source: Node, target: Node) -> float:
    """Moves everything, and returns the rate in MB/s."""
    # The nodes must have deleted and compacted what the last move has left.
    rest(cluster.pids, setup.pick(1, 0))
    if not setup.is_tiny:
        os.sync()
    earlier = len(target.log.read_text())
    cluster.command("node-ctl", "drain", source.name)
    cluster.command("node-ctl", "moves", "--watch")
    cluster.command("node-ctl", "drain", source.name, "--stop")
    logged = FILLED.findall(target.log.read_text()[earlier:])
    copies = [(datetime.fromisoformat(at).timestamp(), int(ms) / 1000, int(size)) for at, size, ms in logged]
    check(copies, f"{target.name} has logged no new copy")
    seconds = max(end for end, _, _ in copies) - min(end - took for end, took, _ in copies)
    return sum(size for _, _, size in copies) / 1e6 / max(seconds, 0.001)


def measure(setup: Setup, kind: str, rows: int, count: int) -> list[str]:
    with setup.cluster(transfers.settings(setup)) as cluster:
        transfers.fill(setup, cluster, kind, rows)
        cluster.add()
        cluster.wait_healthy()
        rates = [move(setup, cluster, cluster.nodes[turn % 2], cluster.nodes[1 - turn % 2]) for turn in range(count)]
    return [kind, str(count), *(number(of(rates)) for of in (statistics.median, min, max))]


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--rows", type=positive, default=8_000_000, help="the rows of the finished shards, of 66 bytes each")
    parser.add_argument("--runs", type=positive, default=12, help="how often the finished shards move (default: 12)")


def run(setup: Setup, arguments: argparse.Namespace) -> None:
    cases = setup.pick([("finished", arguments.rows, arguments.runs), ("unfinished", arguments.rows // 2, 1)], [("finished", 0, 1)])
    print_table(["shards", "runs", "median, MB/s", "slowest", "fastest"], (measure(setup, *case) for case in cases))
