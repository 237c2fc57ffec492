"""Measures years of a small home on one node and on three: the CPU time of a long panel, and the disk.

The same lines arrive live under a stepped clock, by the import, and from a file, because each way chooses its own shard groups.
Invariants: every cluster gives the answers of InfluxDB. Its panel is measured under the real clock, in turn with InfluxDB's.
"""

import argparse
import json
import lzma
import math
import shlex
import statistics
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from datetime import datetime
from itertools import groupby
from pathlib import Path
from random import Random
from urllib.parse import urlencode

from ..harness.gateway import Connection
from ..harness.launcher import Cluster, System
from ..harness.meter import processor_seconds, rest
from ..harness.peers import Peer
from ..harness.process import check
from ..harness.setup import Setup
from ..loads import stages
from ..loads.shape_data import START, WEEK, home, lines
from ..tables import number, print_table

SUMMARY = "the CPU time and the disk for years of a small home, by the way in which its data has arrived"
NS, DAY = 10**9, 86_400
END = START + WEEK
ARRIVALS = ["live", "import", "file"]
PARTS = ["home", "daily", "recording"]


@dataclass(frozen=True)
class Case:
    name: str
    # Line protocol with times in nanoseconds, in their order.
    lines: list[str]
    arrivals: list[str]
    nodes: list[int]
    clause: str = ""
    panel: str | None = None


def time_of(line: str) -> int:
    return int(line.rpartition(" ")[2])


def home_case(name: str, size: float, days: int, arrivals: list[str], nodes: list[int], clause: str = "") -> Case:
    """The last days of the shape `home`, with a panel of one sensor."""
    text = (line for request in home(Random(1), size).requests if isinstance(request, str) for line in request.splitlines())
    start = END - days * DAY
    times = f"time >= {start}s AND time < {END}s"
    panel = f"SELECT mean(value) FROM W WHERE entity_id = 'room_6_sensor' AND {times} GROUP BY time(4d)"
    return Case(name, [line for line in text if time_of(line) >= start * NS], arrivals, nodes, clause, panel)


def faketime() -> Path | None:
    return next(Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1"), None)


class SteppedClock:
    """A script that runs the program with another wall clock. The certificates that it makes last until the real present."""

    def __init__(self, program: Path, directory: Path, seconds: int) -> None:
        self.program, self.script, self.file = shlex.quote(str(program)), directory / "quorate", directory / "clock"
        self.set(seconds)
        days = (int(time.time()) - seconds) // DAY + 365
        variables = [f"LD_PRELOAD={faketime()}", f"FAKETIME_TIMESTAMP_FILE={self.file}", "FAKETIME_NO_CACHE=1"]
        lasting = f'[ "$1" = certs ] && set -- "$@" --days {days}'
        self.write(f'{lasting}\nexec env {shlex.join(variables)} FAKETIME_DONT_FAKE_MONOTONIC=1 {self.program} "$@"')

    def write(self, commands: str) -> None:
        self.script.write_text(f"#!/bin/sh\n{commands}\n")
        self.script.chmod(0o755)

    def set(self, seconds: int) -> None:
        new = self.file.with_suffix(".new")
        new.write_text(f"{seconds - int(time.time()):+d}\n")
        new.replace(self.file)

    def release(self) -> None:
        """Gives the programs that start from now on the real clock."""
        self.write(f'exec {self.program} "$@"')


def deliver(system: System, some: list[str]) -> None:
    with closing(Connection(system.gateway)) as connection:
        for request in lines(some, 5_000):
            connection.deliver(request.encode())


def monday_of(line: str) -> int:
    return (time_of(line) // NS - 4 * DAY) // WEEK * WEEK + 4 * DAY


def write_live(cluster: Cluster, clock: SteppedClock, case: Case) -> None:
    """Writes each week an hour before its end."""
    end = -math.inf
    for monday, week in groupby(case.lines, monday_of):
        needs_group = monday >= end
        if needs_group:
            # In a real week, the leader would have learnt the size of the last group.
            time.sleep(1.2)
        clock.set(monday + WEEK - 3_600)
        deliver(cluster, list(week))
        if needs_group:
            end = max(datetime.fromisoformat(row[4]).timestamp() for row in cluster.gateway.query("", "SHOW SHARD GROUPS"))


@contextmanager
def loaded(setup: Setup, case: Case, arrival: str, nodes: int, influx: Peer | None) -> Iterator[Cluster]:
    """A cluster that has the lines of a case, and has run no dense pass."""
    with setup.home() as directory:
        clock = SteppedClock(setup.quorate, directory, monday_of(case.lines[0])) if arrival == "live" else None
        settings = {**stages.open_settings(setup), **({"housekeeping_s": 1, "shard.fold_age_ms": 100} if clock else {})}
        with Cluster(clock.script if clock else setup.quorate, directory, settings) as cluster:
            for count in range(nodes):
                cluster.add(has_gateway=count == 0)
            cluster.wait_healthy()
            cluster.create_database("bench", case.clause)
            if clock:
                write_live(cluster, clock, case)
                clock.release()
                cluster.settings = stages.open_settings(setup)
            elif arrival == "import" and influx:
                cluster.command("import", "influx", f"http://{influx.listen}", "--state", directory / "state")
            else:
                (directory / "lines").write_text("\n".join(case.lines) + "\n")
                cluster.command("write", "bench", directory / "lines")
            yield cluster


def cells(system: System, statement: str) -> list[float]:
    return [cell for row in system.gateway.query("bench", statement) for cell in row[1:] if cell is not None]


def panel_ms(setup: Setup, systems: list[System], panel: str) -> list[float]:
    """The median CPU time of each system, over rounds in which they take turns."""
    target, repeats = "/query?" + urlencode({"db": "bench", "epoch": "ms", "q": panel}), setup.pick(8, 1)
    rounds: list[list[float]] = [[] for _ in systems]
    for _ in range(setup.pick(7, 1)):
        for system, costs in zip(systems, rounds, strict=True):
            with closing(Connection(system.gateway)) as connection:
                check("series" in json.loads(connection.request("GET", target))["results"][0], "the panel is empty")
                before = processor_seconds(system.pids)
                for _ in range(repeats):
                    connection.request("GET", target)
                costs.append(1e3 * (processor_seconds(system.pids) - before) / repeats)
    return [statistics.median(costs) for costs in rounds]


def beside(figures: list[float]) -> str:
    """A figure, and its ratio to InfluxDB's if that follows."""
    return number(figures[0]) + "".join(f" ({figures[0] / theirs:.2f})" for theirs in figures[1:])


def line_bytes(setup: Setup, system: System, case: Case) -> list[float]:
    """The allocated bytes for a line while the system is open and once it is finished, and then the lengths of its files."""
    system.flush()
    return [size / len(case.lines) for size in (stages.settle(setup, system), stages.finish(setup, system).bytes, system.length())]


def rows(setup: Setup, case: Case) -> Iterator[list[str]]:
    # The home has text, which VictoriaMetrics does not keep.
    if "vm" in setup.peers and case.name == "recording":
        with setup.peer("vm", {}) as victoria:
            deliver(victoria, case.lines)
            yield [case.name, "VictoriaMetrics", "-", *map(number, line_bytes(setup, victoria, case)), "-", "-"]
    with ExitStack() as stack:
        influx = None
        theirs: list[list[float]] = [[], [], []]
        if "influx" in setup.peers:
            influx = stack.enter_context(setup.peer("influx", stages.OPEN_INFLUX))
            influx.gateway.query("", "DROP DATABASE bench")
            influx.create_database("bench", case.clause)
            deliver(influx, case.lines)
            theirs = [[size] for size in line_bytes(setup, influx, case)]
            groups = len(influx.gateway.query("", "SHOW SHARD GROUPS"))
            yield [case.name, "InfluxDB", str(groups), *map(beside, theirs), "-", "-"]
        peers: list[System] = [influx] if influx else []
        for arrival, nodes in ((arrival, nodes) for arrival in case.arrivals for nodes in case.nodes):
            with loaded(setup, case, arrival, nodes, influx) as cluster:
                sizes = line_bytes(setup, cluster, case)
                cluster.wait_healthy()
                for statement in filter(None, ["SELECT count(*) FROM /.*/", case.panel]):
                    ours = cells(cluster, statement)
                    for other in (cells(peer, statement) for peer in peers):
                        check(len(ours) == len(other) and all(map(math.isclose, ours, other)), f"the answers differ: {statement}")
                rest([*cluster.pids, *(influx.pids if influx else [])], setup.pick(2, 0), share=0.1, patience=60)
                costs = panel_ms(setup, [cluster, *peers], case.panel) if case.panel else []
                disk = [beside([size, *other]) for size, other in zip(sizes, theirs, strict=True)]
                groups = len(cluster.gateway.query("", "SHOW SHARD GROUPS"))
                system = f"{arrival}, {'one node' if nodes == 1 else 'three nodes'}"
                yield [case.name, system, str(groups), *disk, beside(costs) if costs else "-", number(costs[1]) if costs[1:] else "-"]


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--part", action="append", choices=PARTS, help="measure only this data; may repeat")
    parser.add_argument("--arrival", action="append", choices=ARRIVALS, help="measure only this way; may repeat")
    parser.add_argument("--recording", type=Path, metavar="FILE", help="line protocol in nanoseconds, compressed with xz")
    parser.epilog = "The import and the ratios need --influxd, and live data needs libfaketime."


def run(setup: Setup, arguments: argparse.Namespace) -> None:
    can_arrive = {"live": faketime(), "import": "influx" in setup.peers, "file": True}
    arrivals = arguments.arrival or [arrival for arrival in ARRIVALS if can_arrive[arrival]]
    check(all(can_arrive[arrival] for arrival in arrivals), "the import needs --influxd, and live data needs libfaketime")
    parts = arguments.part or setup.pick(PARTS if arguments.recording else PARTS[:2], PARTS[:1])
    check(arguments.recording or "recording" not in parts, "name the recording with --recording")
    size, days = setup.pick((1.0, 728), (0.02, 14))

    def case(part: str) -> Case:
        if part == "home":
            return home_case("two years", size, days, arrivals, setup.pick([1, 3], [1]))
        if part == "daily":
            return home_case("500 daily shards", size, min(days, 500), ["file"], [1], "SHARD DURATION 1d")
        recorded = lzma.decompress(arguments.recording.read_bytes()).decode().splitlines()
        return Case("recording", sorted(recorded, key=time_of), arrivals, [1])

    print("The ratios to InfluxDB are in brackets. The disk is that of one node.\n")
    head = ["data", "system", "groups", "bytes for a line, open", "finished", "file lengths", "panel, CPU ms", "InfluxDB beside it"]
    print_table(head, (row for part in parts for row in rows(setup, case(part))))
