"""Sends the same requests to one node and to its peers, and measures their rates, their costs and their disks.

Invariant: the requests are in memory before the clock starts, and none may fail. CPU time counts until the server is idle,
so it includes all compaction that the load has caused.
"""

import argparse
import json
import os
import sys
import time
from functools import partial
from pathlib import Path
from urllib.parse import urlencode

from .. import tables
from ..harness.gateway import REMOTE_WRITE
from ..harness.launcher import Cluster, System
from ..harness.meter import MIB, Usage, processor_seconds, rest
from ..harness.peers import InfluxDb, VictoriaMetrics
from ..harness.process import check, execute
from ..harness.setup import PEERS, Setup, positive
from ..harness.turns import HandOver, in_turn
from ..loads import fleet
from ..tables import Run

SUMMARY = "the rate and the cost of remote write and of line protocol, and the disk for a fleet of hosts"
# The next system begins when a server has been idle for so long. A dense pass begins at most six seconds after the last fold.
QUIET_SECONDS = 7
LINES = "/write?db=bench&precision=ns"
HEADERS = [word for name, value in REMOTE_WRITE.items() for word in ("--header", f"{name}: {value}")]
# For each part: its rows, the options of `fleet`, and the path and the options of `http_load`.
PARTS = {
    "prometheus": (2_000_000, "--framed 200 --remote-write --queues 4", ["/api/v1/write?db=bench", "--connections", "16", *HEADERS]),
    # These are 500 reports of each host, 10 s apart, so each further pass over the file is 5,000 s later.
    "lines": (2_000_000, "--hosts 4000 --framed 5000", [LINES, "--again", "5000"]),
    "disk": (1_000_000, "--hosts 100 --framed 5000", [LINES]),
}


def count_rows(system: System) -> int:
    if not isinstance(system, VictoriaMetrics):
        return int(system.gateway.query("bench", "SELECT count(usage_user) FROM cpu")[0][1])
    query = urlencode({"query": "sum(count_over_time(cpu_usage_user[60d]))", "time": "2016-02-01T00:00:00Z"})
    return sum(int(it["value"][1]) for it in json.loads(system.gateway.request("GET", f"/api/v1/query?{query}"))["data"]["result"])


def post(setup: Setup, system: System, part: str, requests: Path, hand_over: HandOver) -> dict[str, float]:
    def tell(quiet_seconds: int) -> None:
        if quiet_seconds >= QUIET_SECONDS:
            hand_over()

    seconds, idle = setup.pick(30, 1) if part == "lines" else 3_600, setup.pick(12, 0)
    address = f"{system.gateway.address}:{system.gateway.port}"
    with Usage(system.servers[0]) as usage:
        before = processor_seconds(system.pids)
        report = execute(setup.tool("http_load"), requests, address, *PARTS[part][2], "--seconds", seconds, seconds=seconds + 120)
        found = {key: float(value) for key, value in (word.split("=") for word in report.split())}
        check(found["errors"] == 0, f"some requests have failed: {report}")
        loaded = processor_seconds(system.pids)
        if part == "disk":
            # This part publishes no rate, which the compaction of another server could lower.
            hand_over()
            if isinstance(system, VictoriaMetrics):
                for step in (system.flush, system.compact):
                    step()
                    time.sleep(3)
            if isinstance(system, Cluster):
                system.wait_finished()
            rest(system.pids, idle)
            found["disk_bytes"], idle = system.size(), 0
        found |= {"load_cpu_s": loaded - before, "server_cpu_s": rest(system.pids, idle, tell=tell) - before}
    if part == "disk":
        check(count_rows(system) == found["rows"], f"{system.program.name} does not have all {found['rows']:.0f} rows")
    return found | {"server_anon_mib": usage.bytes // MIB}


def measure(setup: Setup, part: str, rounds: int) -> list[Run]:
    rows, options, _ = PARTS[part]
    names = ["http", *(peer for peer in PEERS if peer in setup.peers and (peer, part) != ("influx", "prometheus"))]
    influx = {InfluxDb.SNAPSHOT: "3s", InfluxDb.COMPACTION: "6s"} if part == "disk" else {}

    def one(name: str, requests: Path, hand_over: HandOver) -> dict[str, float]:
        print(f"{part}: {name}", file=sys.stderr)
        # The dense pass begins before the node counts as idle.
        with setup.system(name, setup.compaction(4_000, 2_000), influx) as system:
            return post(setup, system, part, requests, hand_over)

    with setup.home() as home:
        requests = fleet.save(setup, home / "requests", setup.pick(rows, 400), "--values", "decimal", *options.split())
        if not setup.is_tiny:
            # The kernel would otherwise write that file out during a measurement.
            os.sync()
        found = iter(in_turn(partial(one, name, requests) for name in names * rounds))
    return [{name: next(found) for name in names} for _ in range(rounds)]


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=list(PARTS), help="measure only these parts")
    parser.add_argument("--runs", type=positive, default=1, help="the runs, whose median counts (default: 1)")


def run(setup: Setup, arguments: argparse.Namespace) -> None:
    for part in arguments.parts:
        print(tables.writes(part, measure(setup, part, arguments.runs), tables.TITLES), end="\n\n", flush=True)
