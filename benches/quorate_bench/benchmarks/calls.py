"""Makes concurrent small calls to three nodes at quorum, and to other stores that acknowledge after a majority of three has synced.

Invariant: only one system runs at a time, and the CPU time is that of its client and its three servers. A load fails unless every
server has stored every acknowledged row.
"""

import argparse
import json
import math
import os
import signal
import statistics
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from .. import tables
from ..harness.meter import Machine, hardware, processor_seconds
from ..harness.process import check, execute, wait_until
from ..harness.replicated_peers import POLL_SECONDS, REPLICATED_PEERS, START_SECONDS, LoadGenerator, ReplicatedPeer
from ..harness.setup import Setup, positive, program

SUMMARY = "the cost, the rate and the latency of concurrent small calls, beside other stores that sync on a majority"
QUORATE = "Quorate"
# The measured time of each load.
SECONDS = 1.2
# A peer is measured once its callers have made so many calls on average, so that connecting costs it nothing.
WARM_UP_CALLS = 4
# A row like those of `quorate bench write`, in line protocol. The peers store it without parsing it.
ROW = (
    "cpu,hostname=host_512,region=eu-west-1,datacenter=eu-west-1b,rack=67,os=Ubuntu16.10,arch=x64,team=NYC,service=7,"
    "service_version=0,service_environment=production usage_user=58.13,usage_system=2.62,usage_idle=24.97,usage_nice=61.58,"
    "usage_iowait=22.94,usage_irq=63.65,usage_softirq=6.44,usage_steal=44.88,usage_guest=80.51,usage_guest_nice=38.24 1451606400000000000"
)


@dataclass(frozen=True)
class Load:
    name: str
    callers: int
    rows: int
    # `quorate bench write` needs a number of calls. After the first round, that number follows from the measured rate.
    first_calls: int


LOADS = [
    Load("256 callers of one row", callers=256, rows=1, first_calls=50_000),
    Load("16 callers of one row", callers=16, rows=1, first_calls=10_000),
    Load("one caller of one row", callers=1, rows=1, first_calls=1_500),
    Load("16 callers of 100 rows", callers=16, rows=100, first_calls=3_000),
]
TINY_LOADS = [Load("4 callers of 2 rows", callers=4, rows=2, first_calls=40)]


@dataclass(frozen=True)
class Figures:
    # The CPU time for a call, of the client and the servers together, and of the client alone.
    cpu_us: float
    client_cpu_us: float
    calls_per_s: float
    p50_ms: float
    p99_ms: float


@dataclass(frozen=True)
class LoggedCall:
    ended_at: float
    latency_ms: float


# The figures of one system in one round.
Round = dict[Load, Figures]


def measure_quorate(setup: Setup, load: Load, calls: int) -> Figures:
    """`quorate bench write` starts and measures its own nodes, and reads every row back from all of them."""
    rows = calls * load.rows
    options = f"--nodes 3 --values decimal --tasks {load.callers} --batch {load.rows} --rows {rows} --json"
    with setup.home() as home:
        report = json.loads(execute(setup.quorate, "bench", "write", *options.split(), "--dir", home, seconds=600))
    check(report["verified_rows"] == rows, f"Quorate has {report['verified_rows']} of {rows} rows")

    return Figures(
        cpu_us=1e6 * (report["client_cpu_s"] + sum(report["node_cpu_s"])) / calls,
        client_cpu_us=1e6 * report["client_cpu_s"] / calls,
        calls_per_s=calls / report["seconds"],
        p50_ms=report["ack_p50_ms"],
        p99_ms=report["ack_p99_ms"],
    )


def cpu_by_process(pids: list[int]) -> dict[int, float]:
    """The CPU time so far of each process that still exists."""
    seconds = {}
    for pid in pids:
        with suppress(OSError):
            seconds[pid] = processor_seconds([pid])
    return seconds


def warm_up(generator: LoadGenerator, load: Load) -> None:
    def is_warm() -> bool:
        return generator.call_log.exists() and generator.call_log.read_bytes().count(b"\n") >= WARM_UP_CALLS * load.callers

    wait_until("the first calls", lambda: is_warm() or not generator.process.is_running(), START_SECONDS, POLL_SECONDS)
    generator.process.check(generator.process.is_running(), "has ended early")


def read_calls(log: Path) -> Iterator[LoggedCall]:
    for line in log.read_text().splitlines():
        _caller, _number, latency_us, _script, seconds, microseconds = line.split()
        yield LoggedCall(ended_at=int(seconds) + int(microseconds) / 1e6, latency_ms=int(latency_us) / 1e3)


def measure_peer(peer: ReplicatedPeer, load: Load, seconds: float) -> Figures:
    """Measures a window of time in the middle of a load."""
    rows_before = peer.stored_rows(peer.leader)
    generator = peer.start_load(load.callers, load.rows, ROW)

    with generator.process as client:
        warm_up(generator, load)
        pids = [*peer.pids(), client.pid]

        before = cpu_by_process(pids)
        began_at = time.time()
        time.sleep(seconds)
        after = cpu_by_process(pids)
        ended_at = time.time()

        client.process.send_signal(signal.SIGALRM)
        client.result(START_SECONDS)

    calls = list(read_calls(generator.call_log))
    peer.wait_stored(rows_before + len(calls) * load.rows)

    latencies = sorted(call.latency_ms for call in calls if began_at <= call.ended_at < ended_at)
    check(latencies, f"{peer.name} has answered no call in {seconds} s")
    spent = {pid: after[pid] - before[pid] for pid in after}
    return Figures(
        cpu_us=1e6 * sum(spent.values()) / len(latencies),
        client_cpu_us=1e6 * spent[client.pid] / len(latencies),
        calls_per_s=len(latencies) / (ended_at - began_at),
        p50_ms=statistics.median(latencies),
        p99_ms=latencies[math.ceil(0.99 * len(latencies)) - 1],
    )


def quorate_round(setup: Setup, loads: list[Load], earlier: list[Round], seconds: float) -> Round:
    def calls(load: Load) -> int:
        if not earlier:
            return load.first_calls
        return max(load.callers, round(seconds * earlier[-1][load].calls_per_s))

    return {load: measure_quorate(setup, load, calls(load)) for load in loads}


def peer_round(setup: Setup, loads: list[Load], kind: type[ReplicatedPeer], server: Path, seconds: float) -> Round:
    with setup.home() as home, kind(server, home) as peer:
        peer.start()
        if not setup.is_tiny:
            # The kernel would otherwise write the new files out during a measurement.
            os.sync()
        return {load: measure_peer(peer, load, seconds) for load in loads}


def table_rows(loads: list[Load], rounds: dict[str, list[Round]]) -> Iterator[list[str]]:
    def medians(system: str, load: Load) -> Figures:
        each = [vars(measured[load]) for measured in rounds[system]]
        return Figures(**{name: tables.median(each, name) for name in each[0]})

    for load in loads:
        own_cpu_us = medians(QUORATE, load).cpu_us
        for system in rounds:
            figures = medians(system, load)
            cells = map(tables.number, [figures.cpu_us, figures.client_cpu_us, figures.calls_per_s, figures.p50_ms, figures.p99_ms])
            if system == QUORATE:
                yield [f"**{load.name}**", system, *cells, ""]
            else:
                yield ["", system, *cells, tables.number(own_cpu_us / figures.cpu_us)]


def add_arguments(parser: argparse.ArgumentParser) -> None:
    for kind in REPLICATED_PEERS:
        parser.add_argument(f"--{kind.command}", dest=kind.command, type=program, metavar="FILE", help=f"also measure this {kind.name}")
    parser.add_argument("--runs", type=positive, help="the rounds, whose median counts (default: 3, or 1 with --tiny)")


def run(setup: Setup, arguments: argparse.Namespace) -> None:
    machine = Machine()
    loads = setup.pick(LOADS, TINY_LOADS)
    seconds = setup.pick(SECONDS, 0.5)
    runs = arguments.runs or setup.pick(3, 1)

    servers = {kind: server for kind in REPLICATED_PEERS if (server := getattr(arguments, kind.command))}
    titles = {kind: kind.title(server) for kind, server in servers.items()}
    rounds: dict[str, list[Round]] = {system: [] for system in (QUORATE, *titles.values())}

    for number in range(1, runs + 1):
        print(f"round {number} of {runs}: {QUORATE}", file=sys.stderr)
        rounds[QUORATE].append(quorate_round(setup, loads, rounds[QUORATE], seconds))

        for kind, server in servers.items():
            print(f"round {number} of {runs}: {titles[kind]}", file=sys.stderr)
            rounds[titles[kind]].append(peer_round(setup, loads, kind, server, seconds))

    head = ["load", "system", "CPU, µs for a call", "of that, the client", "calls/s", "p50, ms", "p99, ms", "Quorate's CPU, as a ratio"]
    print(tables.table(head, table_rows(loads, rounds)))
    print(f"\nThe machine has {hardware()}. {machine.describe()}")
