"""The command line of all benchmarks.

Invariant: tables go to standard output, and progress to standard error. The exit code never depends on a measured time.
"""

import argparse
import os
import signal
import sys
from pathlib import Path
from typing import Protocol

from .benchmarks import (
    always_on,
    backups,
    calls,
    cold,
    dashboard,
    influx_import,
    latest,
    live,
    long_links,
    many_nodes,
    many_series,
    native,
    panels,
    queries,
    remote_write,
    shapes,
    sick_node,
    small_machine,
    subscriptions,
    sweep,
    writes,
    years,
)
from .harness.process import FailedError
from .harness.setup import FLAGS, Setup, program


class Benchmark(Protocol):
    """What the module of a benchmark defines."""

    SUMMARY: str

    def add_arguments(self, parser: argparse.ArgumentParser) -> None:
        """Adds the benchmark's own flags."""

    def run(self, setup: Setup, arguments: argparse.Namespace) -> None:
        """Prints the figures, and raises `FailedError` if one of the benchmark's checks fails."""


BENCHMARKS: dict[str, Benchmark] = {
    "writes": writes,
    "remote-write": remote_write,
    "native": native,
    "calls": calls,
    "queries": queries,
    "panels": panels,
    "latest": latest,
    "dashboard": dashboard,
    "live": live,
    "shapes": shapes,
    "years": years,
    "backups": backups,
    "sick-node": sick_node,
    "import": influx_import,
    "small-machine": small_machine,
    "always-on": always_on,
    "many-nodes": many_nodes,
    "many-series": many_series,
    "long-links": long_links,
    "subscriptions": subscriptions,
    "cold": cold,
    "sweep": sweep,
}
RELEASE_BUILD = Path(__file__).resolve().parents[2] / "target/release/quorate"


def directory(text: str) -> Path:
    return Path(text).resolve()


def add_common_arguments(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument_group("options of all benchmarks").add_argument
    build = os.environ.get("QUORATE", str(RELEASE_BUILD))
    add("--quorate", type=program, default=build, metavar="FILE", help="the program to measure (default: $QUORATE, or the release build)")
    add("--tools", type=directory, metavar="DIR", help="the directory of fleet and http_load (default: that of the program)")
    add(FLAGS["influx"], dest="influx", type=program, metavar="FILE", help="in a comparison, also measure this InfluxDB 1.x")
    add(FLAGS["vm"], dest="vm", type=program, metavar="FILE", help="in a comparison, also measure this VictoriaMetrics")
    add("--dir", type=directory, default="/var/tmp", help="where the servers keep their data during the run (default: /var/tmp)")
    add("--logs", type=directory, metavar="DIR", help="keep the logs of the servers in this directory")
    add("--tiny", action="store_true", help="only show that the benchmark runs; its figures mean nothing")


def main() -> int:
    parser = argparse.ArgumentParser(prog="benches/run", description="Runs a benchmark of real processes.")
    names = parser.add_subparsers(dest="name", title="benchmarks", metavar="NAME")
    for name, benchmark in BENCHMARKS.items():
        flags = names.add_parser(name, help=benchmark.SUMMARY, description=benchmark.SUMMARY)
        benchmark.add_arguments(flags)
        add_common_arguments(flags)
    arguments = parser.parse_args()
    if arguments.name is None:
        for name, benchmark in BENCHMARKS.items():
            print(f"{name:<15}{benchmark.SUMMARY}")
        return 0
    peers = {name: path for name in FLAGS if (path := getattr(arguments, name))}
    setup = Setup(arguments.quorate, arguments.tools or arguments.quorate.parent, arguments.dir, peers, arguments.tiny, arguments.logs)
    # SIGTERM must stop the servers and remove their data too.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        BENCHMARKS[arguments.name].run(setup, arguments)
    except FailedError as failure:
        print(f"{arguments.name}: {failure}", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        return 130
    return 0
